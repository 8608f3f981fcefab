//! transformers' `tojson` filter, which is Python's `json.dumps`. Jinja's own one escapes HTML.

use minijinja::{
    Error,
    value::{Kwargs, Value, ValueKind},
};

struct Style {
    indent: Option<usize>,
    comma: String,
    colon: String,
    sort_keys: bool,
}

pub(super) fn tojson(value: &Value, options: Kwargs) -> Result<String, Error> {
    let flag = |name| options.get::<Option<bool>>(name).map(Option::unwrap_or_default);
    let indent: Option<usize> = options.get("indent")?;
    let (comma, colon) = match options.get::<Option<Value>>("separators")? {
        Some(pair) => {
            (pair.get_item_by_index(0)?.to_string(), pair.get_item_by_index(1)?.to_string())
        }
        None => (if indent.is_some() { "," } else { ", " }.into(), ": ".into()),
    };
    let mut json = Style { indent, comma, colon, sort_keys: flag("sort_keys")? }.dump(value, 0)?;
    if flag("ensure_ascii")? {
        let escape = |unit: u16| match unit {
            ..127 => char::from(unit as u8).to_string(),
            _ => format!("\\u{unit:04x}"),
        };
        json = json.encode_utf16().map(escape).collect();
    }
    options.assert_all_used().map(|()| json)
}

impl Style {
    fn dump(&self, value: &Value, depth: usize) -> Result<String, Error> {
        let (open, close) = match value.kind() {
            ValueKind::Map => ('{', '}'),
            ValueKind::Seq | ValueKind::Iterable => ('[', ']'),
            _ => return Ok(serde_json::to_string(value).unwrap_or_default()),
        };
        let (mut items, is_map) = (Vec::from_iter(value.try_iter()?), open == '{');
        if is_map && self.sort_keys {
            items.sort();
        }
        let line = |depth: usize| {
            let indent = self.indent.filter(|_| !items.is_empty());
            indent.map(|width| format!("\n{}", " ".repeat(width * depth))).unwrap_or_default()
        };
        let mut entries = Vec::new();
        for item in &items {
            let mut entry = line(depth + 1) + &self.dump(item, depth + 1)?;
            if is_map {
                entry = entry + &self.colon + &self.dump(&value.get_item(item)?, depth + 1)?;
            }
            entries.push(entry);
        }
        Ok(format!("{open}{}{}{close}", entries.join(&self.comma), line(depth)))
    }
}
