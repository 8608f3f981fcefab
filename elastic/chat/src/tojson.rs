//! transformers' `tojson` filter, which is Python's `json.dumps`. Jinja's own one escapes HTML.

use minijinja::{
    Error, State,
    value::{Kwargs, Value, ValueKind},
};

use super::{
    limits::check_depth,
    python::{float_repr, invalid},
};

/// minijinja counts a filter as one instruction, so this filter consumes fuel for its work.
const FUEL_PER_VALUE: u64 = 4;
const BYTES_PER_FUEL: u64 = 16;

struct Style {
    indent: Option<usize>,
    comma: String,
    colon: String,
    sort_keys: bool,
    /// Writes scalars and keys as serde does, so that jobs of earlier releases keep their tokens.
    legacy: bool,
}

pub(super) fn tojson(
    state: &State,
    value: &Value,
    ensure_ascii: Option<Value>,
    options: &Kwargs,
    legacy: bool,
) -> Result<String, Error> {
    let flag = |name| options.get::<Option<bool>>(name).map(Option::unwrap_or_default);
    let indent: Option<usize> = options.get("indent")?;
    let (comma, colon) = match options.get::<Option<Value>>("separators")? {
        Some(pair) => {
            (pair.get_item_by_index(0)?.to_string(), pair.get_item_by_index(1)?.to_string())
        }
        None => (if indent.is_some() { "," } else { ", " }.into(), ": ".into()),
    };
    let style = Style { indent, comma, colon, sort_keys: flag("sort_keys")?, legacy };
    let mut json = String::new();
    style.dump(state, value, 0, &mut json)?;
    if flag("ensure_ascii")? || ensure_ascii.is_some_and(|it| it.is_true()) {
        let escape = |unit: u16| match unit {
            ..127 => char::from(unit as u8).to_string(),
            _ => format!("\\u{unit:04x}"),
        };
        json = json.encode_utf16().map(escape).collect();
    }
    options.assert_all_used().map(|()| json)
}

impl Style {
    fn dump(
        &self,
        state: &State,
        value: &Value,
        depth: usize,
        out: &mut String,
    ) -> Result<(), Error> {
        check_depth(depth)?;
        let bytes = value.as_str().map_or(0, str::len) + self.comma.len() + self.colon.len();
        state.consume_fuel(FUEL_PER_VALUE + bytes as u64 / BYTES_PER_FUEL)?;
        let (open, close) = match value.kind() {
            ValueKind::Map => ('{', '}'),
            ValueKind::Seq | ValueKind::Iterable => ('[', ']'),
            _ => return self.scalar(value).map(|text| *out += &text),
        };
        let items = value.try_iter()?.map(|item| state.consume_fuel(1).map(|()| item));
        let mut items = items.collect::<Result<Vec<_>, _>>()?;
        let is_map = value.kind() == ValueKind::Map;
        if is_map && self.sort_keys {
            items.sort();
        }
        out.push(open);
        for (index, item) in items.iter().enumerate() {
            *out += if index == 0 { "" } else { &self.comma };
            self.break_line(state, depth + 1, out)?;
            let is_quoted = is_map && item.as_str().is_none() && !self.legacy;
            out.extend(is_quoted.then_some('"'));
            self.dump(state, item, depth + 1, out)?;
            out.extend(is_quoted.then_some('"'));
            if is_map {
                *out += &self.colon;
                self.dump(state, &value.get_item(item)?, depth + 1, out)?;
            }
        }
        if !items.is_empty() {
            self.break_line(state, depth, out)?;
        }
        out.push(close);
        Ok(())
    }

    fn break_line(&self, state: &State, depth: usize, out: &mut String) -> Result<(), Error> {
        let Some(spaces) = self.indent.map(|it| it.saturating_mul(depth)) else { return Ok(()) };
        state.consume_fuel(spaces as u64 / BYTES_PER_FUEL)?;
        out.extend(["\n", &" ".repeat(spaces)]);
        Ok(())
    }

    fn scalar(&self, value: &Value) -> Result<String, Error> {
        match float_repr(value) {
            Some(text) if !self.legacy => Ok(text.replace("nan", "NaN").replace("inf", "Infinity")),
            None if value.is_undefined() && !self.legacy => {
                Err(invalid("tojson is given an undefined value"))
            }
            _ => Ok(serde_json::to_string(value).unwrap_or_default()),
        }
    }
}
