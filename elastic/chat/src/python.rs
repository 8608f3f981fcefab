//! Makes minijinja's filters, tests and methods behave like Jinja's and Python's, as chat templates
//! expect. Each consumes fuel, minijinja's measure of work, according to the size of its input.

use std::borrow::Cow;

use minijinja::{
    Environment, Error, ErrorKind, State, Value, filters,
    value::{Kwargs, Rest, Tuple, ValueKind, ValueOrKwargs, from_args},
};
use minijinja_contrib::pycompat::unknown_method_callback;

use super::limits::{charge, check_depth, subscripted};

/// Converts the value that a filter is applied to, or its result.
type Conversion = fn(&State, Value) -> Result<Value, Error>;

pub(super) fn install(environment: &mut Environment<'static>) {
    environment.set_formatter(|out, state, value| Ok(out.write_str(&text(state, value)?)?));
    environment.set_unknown_method_callback(method);
    // Jinja has no such global and no lazy filters like these, and its `pprint` differs.
    environment.remove_global("debug");
    for name in ["chain", "zip", "pprint"] {
        environment.remove_filter(name);
    }
    let is_text = |it: &Value| it.as_str().is_some() || it.is_undefined();
    environment.add_test("iterable", move |it: &Value| {
        is_text(it) || !it.is_none() && it.try_iter().is_ok()
    });
    environment.add_test("sequence", move |it: &Value| is_text(it) || it.len().is_some());
    let comparisons = "eq equalto == ne != lt lessthan < le <= gt greaterthan > ge >= in sameas";
    for name in comparisons.split(' ').chain(["lower", "upper", "startingwith", "endingwith"]) {
        let original = Environment::new();
        environment.add_test(name, move |state: &State, arguments: Rest<Value>| {
            charge(state, &arguments)?;
            original.empty_state().perform_test(name, &arguments)
        });
    }
    environment.add_filter("iterable", iterable);
    environment.add_filter("string", string);
    environment.add_filter("trim", |state: &mut State, value: &Value, characters: Option<&str>| {
        let text = string(state, value.clone())?;
        method(state, &text, "strip", &[characters.into()])
    });
    let numbers = [
        ("int", Value::from_function(filters::int), Value::from(0)),
        ("float", Value::from_function(filters::float), Value::from(0.0)),
    ];
    for (name, filter, zero) in numbers {
        let or_zero = move |state: &mut State, value: Value, rest: Rest<ValueOrKwargs>| {
            let default = if rest.is_empty() { vec![zero.clone()] } else { rest.into_values() };
            filter.call(state, &[vec![value], default].concat())
        };
        environment.add_filter(name, or_zero);
    }

    let unchanged: Conversion = |_, value| Ok(value);
    let lazy: Conversion = |_, list| Ok(generator(list.try_iter()?.collect()));
    let strings: Conversion = |state, items| {
        // With `attribute`, the items are dicts.
        let item =
            |item: Value| if item.as_object().is_some() { Ok(item) } else { string(state, item) };
        let items = iterable(state, items)?.try_iter()?;
        items.map(|it| state.consume_fuel(1).and_then(|()| item(it))).collect()
    };
    // Installs `filter` with its fuel charges. `before` converts its input, and `after` its result.
    let mut adapt = |name, before: Conversion, filter: Value, after: Conversion| {
        let adapter = move |state: &mut State, value: Value, rest: Rest<ValueOrKwargs>| {
            let arguments = [vec![before(state, value)?], rest.into_values()].concat();
            charge(state, &arguments[..1])?;
            // The other arguments may be read again for each item.
            let items = arguments[0].as_object().and_then(|it| it.try_iter()).into_iter().flatten();
            let each = charge(state, &arguments[1..])?;
            state.consume_fuel(each.saturating_mul(items.count() as u64) / 64)?;
            let result = filter.call(state, &arguments)?;
            state.consume_fuel(result.as_object().and(result.len()).unwrap_or(0) as u64)?;
            after(state, result)
        };
        environment.add_filter(name, adapter);
    };
    let groups: [(_, Conversion, _); 5] = [
        ("capitalize e escape format indent lower replace safe title upper", string, unchanged),
        ("list sort sum", iterable, unchanged),
        ("attr dictsort groupby max min", unchanged, unchanged),
        ("unique", iterable, lazy),
        ("items", unchanged, lazy),
    ];
    for (names, before, after) in groups {
        names.split(' ').for_each(|name| adapt(name, before, minijinja_filter(name), after));
    }
    // These use the filters, tests or escaping of our environment.
    adapt("join", strings, Value::from_function(filters::join), unchanged);
    adapt("map", unchanged, Value::from_function(filters::map), lazy);
    adapt("reject", unchanged, Value::from_function(filters::reject), lazy);
    adapt("rejectattr", unchanged, Value::from_function(filters::rejectattr), lazy);
    adapt("select", unchanged, Value::from_function(filters::select), lazy);
    adapt("selectattr", unchanged, Value::from_function(filters::selectattr), lazy);
}

fn minijinja_filter(name: &'static str) -> Value {
    Value::from_function(move |state: &State, arguments: Rest<ValueOrKwargs>| {
        let mut original = Environment::new();
        original.set_fuel(state.fuel_levels().map(|(_, left)| left));
        original.empty_state().apply_filter(name, &arguments.into_values())
    })
}

pub(super) fn invalid(why: impl Into<Cow<'static, str>>) -> Error {
    Error::new(ErrorKind::InvalidOperation, why)
}

/// An iterable like Python's generators: it has no length, and is true even if it is empty.
pub(super) fn generator(items: Vec<Value>) -> Value {
    Value::make_object_iterable(items, |items| {
        let mut items = items.iter().cloned();
        Box::new(std::iter::from_fn(move || items.next()))
    })
}

/// Python's `repr` of a float, and `None` for other values.
pub(super) fn float_repr(value: &Value) -> Option<String> {
    let number = f64::try_from(value.clone()).ok().filter(|_| minijinja::tests::is_float(value))?;
    // Rust switches to an exponent at the same magnitudes.
    let text = format!("{number:?}").to_lowercase();
    Some(match text.split_once('e').map(|(digits, exponent)| (digits, exponent.parse::<i32>())) {
        Some((digits, Ok(exponent))) => format!("{digits}e{exponent:+03}"),
        _ => text,
    })
}

fn iterable(_: &State, value: Value) -> Result<Value, Error> {
    if value.is_none() { Err(invalid("None is not iterable")) } else { Ok(value) }
}

fn string(state: &State, value: Value) -> Result<Value, Error> {
    Ok(if value.as_str().is_some() { value } else { text(state, &value)?.as_ref().into() })
}

/// Python's `str`.
pub(super) fn text<'a>(state: &State, value: &'a Value) -> Result<Cow<'a, str>, Error> {
    let mut text = String::new();
    match value.as_str() {
        Some(text) => return Ok(text.into()),
        None if value.is_undefined() => {}
        None => repr(state, value, 0, &mut text)?,
    }
    Ok(text.into())
}

fn repr(state: &State, value: &Value, depth: usize, out: &mut String) -> Result<(), Error> {
    check_depth(depth)?;
    state.consume_fuel(4 + value.as_str().map_or(0, str::len) as u64 / 4)?;
    let (open, close) = match value.kind() {
        ValueKind::Map => ("{", "}"),
        ValueKind::Seq if value.is_tuple() => {
            ("(", if value.len() == Some(1) { ",)" } else { ")" })
        }
        ValueKind::Seq | ValueKind::Iterable => ("[", "]"),
        kind => {
            match kind {
                ValueKind::String => quote(value, out),
                ValueKind::Undefined => *out += "Undefined",
                _ => *out += &float_repr(value).unwrap_or_else(|| value.to_string()),
            }
            return Ok(());
        }
    };
    *out += open;
    for (index, item) in value.try_iter()?.enumerate() {
        *out += if index == 0 { "" } else { ", " };
        repr(state, &item, depth + 1, out)?;
        if open == "{" {
            *out += ": ";
            repr(state, &value.get_item(&item)?, depth + 1, out)?;
        }
    }
    *out += close;
    Ok(())
}

/// Python's `repr` of a string. It escapes what Rust deems unprintable, which minijinja does not.
fn quote(string: &Value, out: &mut String) {
    for character in format!("{string:?}").chars() {
        match u32::from(character) {
            // It is printable if Rust leaves it as is. A combining mark needs the space for that.
            code if code < 0x80 || format!(" {character}").escape_debug().count() == 2 => {
                out.push(character);
            }
            code @ ..0x100 => *out += &format!("\\x{code:02x}"),
            code @ ..0x1_0000 => *out += &format!("\\u{code:04x}"),
            code => *out += &format!("\\U{code:08x}"),
        }
    }
}

/// Matches the characters that Python's `strip(characters)` removes.
fn stripped(characters: Option<&str>) -> impl Fn(char) -> bool + Copy {
    move |it| match characters {
        Some(characters) => characters.contains(it),
        None => it.is_whitespace() || matches!(it, '\x1c'..='\x1f'),
    }
}

fn method(state: &mut State, value: &Value, name: &str, args: &[Value]) -> Result<Value, Error> {
    match name {
        // The `rewrite` module inserts these calls before a template's slices and indexes.
        "__sliced__" | "__indexed__" => return subscripted(state, value, name == "__sliced__"),
        "count" | "index" => _ = charge(state, std::slice::from_ref(value))?,
        _ => {}
    }
    let Some(text) = value.as_str() else {
        if name != "index" || value.kind() == ValueKind::Map {
            return unknown_method_callback(state, value, name, args);
        }
        let (wanted,): (&Value,) = from_args(args)?;
        let found = value.try_iter()?.position(|item| item == *wanted);
        return found.map(Value::from).ok_or_else(|| invalid("the item is not in the list"));
    };
    let length = text.len() as u64;
    let argument_bytes = charge(state, args)?;
    let work = match name {
        "startswith" | "endswith" => argument_bytes,
        "strip" | "lstrip" | "rstrip" => length.saturating_mul(1 + argument_bytes / 16),
        "format" => text.split('{').skip(1).map(|field| argument_bytes + width(field)).sum(),
        _ => length,
    };
    state.consume_fuel(work / 64)?;
    let optional = || from_args::<(Option<&str>,)>(args).map(|(it,)| it);
    let required = || from_args::<(&str,)>(args).map(|(it,)| it);
    Ok(match name {
        "strip" => text.trim_matches(stripped(optional()?)).into(),
        "lstrip" => text.trim_start_matches(stripped(optional()?)).into(),
        "rstrip" => text.trim_end_matches(stripped(optional()?)).into(),
        "removeprefix" => text.strip_prefix(required()?).unwrap_or(text).into(),
        "removesuffix" => text.strip_suffix(required()?).unwrap_or(text).into(),
        "split" | "rsplit" => split(state, text, name == "rsplit", args)?,
        "partition" | "rpartition" => {
            let separator = required()?;
            let (found, otherwise) = match name {
                "partition" => (text.split_once(separator), [text, "", ""]),
                _ => (text.rsplit_once(separator), ["", "", text]),
            };
            let parts = found.map_or(otherwise, |(before, after)| [before, separator, after]);
            Tuple::from(parts.map(Value::from)).into()
        }
        "index" => {
            let at = text.find(required()?).ok_or_else(|| invalid("substring not found"))?;
            text[..at].chars().count().into()
        }
        _ => unknown_method_callback(state, value, name, args)?,
    })
}

/// An upper bound on the width plus precision of the format field at the start of `text`.
fn width(text: &str) -> u64 {
    let field = text.split_once('}').unwrap_or_default().0;
    let numbers = field.split(|it: char| !it.is_ascii_digit()).filter(|it| !it.is_empty());
    numbers.map(|number| u64::from(number.parse().unwrap_or(u32::MAX))).sum()
}

fn split(state: &State, text: &str, from_end: bool, args: &[Value]) -> Result<Value, Error> {
    let (separator, limit, named): (Option<&str>, Option<i64>, Kwargs) = from_args(args)?;
    let separator = separator.or(named.get("sep")?);
    let limit = limit.or(named.get("maxsplit")?).and_then(|it| usize::try_from(it).ok());
    named.assert_all_used()?;
    let (is_space, mut rest, mut parts) = (stripped(None), text, Vec::new());
    loop {
        state.consume_fuel(1)?;
        if separator.is_none() {
            rest = if from_end {
                rest.trim_end_matches(is_space)
            } else {
                rest.trim_start_matches(is_space)
            };
        }
        let found = match (separator, from_end) {
            (Some(""), _) => return Err(invalid("empty separator")),
            _ if Some(parts.len()) == limit => None,
            (Some(separator), false) => rest.split_once(separator),
            (Some(separator), true) => rest.rsplit_once(separator),
            (None, false) => rest.split_once(is_space),
            (None, true) => rest.rsplit_once(is_space),
        };
        let Some((before, after)) = found else { break };
        parts.push(if from_end { after } else { before });
        rest = if from_end { before } else { after };
    }
    parts.extend((separator.is_some() || !rest.is_empty()).then_some(rest));
    if from_end {
        parts.reverse();
    }
    Ok(parts.into_iter().collect())
}
