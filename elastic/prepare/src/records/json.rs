//! Reads records from JSON Lines and JSON arrays. Accepts Python's `NaN` and lone surrogates.

use std::{fmt, io::BufReader};

use anyhow::{Result, anyhow, ensure};
use common::error::describe;
use minijinja::value::ValueKind;
use serde::de::{Deserializer, IgnoredAny, MapAccess, Visitor};
use serde_json::Value;

use super::{
    Content, Error, MAX_RECORD_BYTES, NOT_UTF8, ObjectSink, Place, Sink, is_named,
    json_scanner::Scanner, select, too_large,
};

/// A file is refused if it starts with more than this many records without a requested field.
const SCHEMA_RECORDS: usize = 1000;

/// If `is_strict`, refuses a record that has prose, but none of the `fields`.
pub(super) fn read(
    content: Content,
    fields: &[&str],
    is_strict: bool,
    sink: Sink,
) -> Result<(), Error> {
    let path = content.path;
    let mut scanner = Scanner::new(BufReader::with_capacity(1 << 16, content.reader));
    let mut bytes = Vec::new();
    let mut has_field = false;
    let mut misses = Vec::new();
    while let Some(line) = scanner.next(&mut bytes).map_err(Error::read(path))? {
        let place = Place::Line(line);
        let visitor = Fields { fields, allows_string: scanner.in_array() };
        let mut record = vec![Value::Null; fields.len()];
        let (names, mut values) =
            visitor.parse(&bytes).map_err(|error| place.error(path, describe(error)))?;
        match select(&names, fields) {
            Ok(indexes) => {
                has_field = true;
                let take = |index: Option<usize>| index.map_or(Value::Null, |it| values[it].take());
                record = indexes.into_iter().map(take).collect();
            }
            Err(error) if is_strict && has_prose(&bytes) => {
                let advice =
                    "if only some records lack it, rename their key, or give them it as null";
                return Err(place.error(path, format!("{}; {advice}", describe(error))));
            }
            Err(_) if has_field || names.is_empty() => {}
            Err(_) if misses.len() == SCHEMA_RECORDS => break,
            Err(error) => misses.push(place.error(path, describe(error))),
        }
        sink(place, record, &bytes)?;
    }
    if has_field { Ok(()) } else { misses.into_iter().next().map_or(Ok(()), Err) }
}

fn has_prose(record: &[u8]) -> bool {
    let record = parse_value(&String::from_utf8_lossy(record));
    record.is_some_and(|record| crate::examples::has_prose(&record))
}

pub(super) fn read_objects(content: Content, sink: ObjectSink) -> Result<(), Error> {
    let (path, mut bytes) = (content.path, Vec::new());
    let mut scanner = Scanner::new(BufReader::with_capacity(1 << 16, content.reader));
    while let Some(line) = scanner.next(&mut bytes).map_err(Error::read(path))? {
        let place = Place::Line(line);
        let record: Result<minijinja::Value, _> = parse(&bytes, |it| serde_json::from_slice(it));
        let record = record.map_err(|error| place.error(path, describe(error)))?;
        if !matches!(record.kind(), ValueKind::Map | ValueKind::None) {
            return Err(place.error(path, "is not a JSON object, such as {\"messages\": […]}"));
        }
        let pairs = record.as_object().and_then(|it| it.try_iter_pairs()).into_iter().flatten();
        sink(place, pairs.map(|(name, value)| (name.to_string(), value)).collect(), bytes.len())?;
    }
    Ok(())
}

/// JSON that is stored in a string.
pub(in super::super) fn parse_value(text: &str) -> Option<minijinja::Value> {
    parse(text.as_bytes(), |it| serde_json::from_slice(it)).ok()
}

/// An object's keys and values. The values of keys that were not requested are null.
type Object = (Vec<String>, Vec<Value>);

#[derive(Clone, Copy)]
struct Fields<'a> {
    fields: &'a [&'a str],
    /// A string in an array stands for a record with only the first field.
    allows_string: bool,
}

impl Fields<'_> {
    fn parse(self, bytes: &[u8]) -> Result<Object> {
        parse(bytes, |bytes| {
            let mut parser = serde_json::Deserializer::from_slice(bytes);
            let object = parser.deserialize_any(self)?;
            parser.end().map(|()| object)
        })
    }
}

fn parse<T>(bytes: &[u8], strict: impl Fn(&[u8]) -> serde_json::Result<T>) -> Result<T> {
    let parsed = match strict(bytes) {
        Err(error) if error.is_syntax() => strict(&standardized(bytes)),
        parsed => parsed,
    };
    let is_malformed = parsed.as_ref().is_err_and(|error| !error.is_eof());
    ensure!(bytes.len() <= MAX_RECORD_BYTES || is_malformed, too_large());
    parsed.map_err(|error| {
        if std::str::from_utf8(bytes).is_err_and(|error| error.error_len().is_some()) {
            anyhow!(NOT_UTF8)
        } else if error.is_data() {
            anyhow!("is not a JSON object: each record must be one, such as {{\"text\": \"…\"}}")
        } else if error.is_eof() && !bytes.is_empty() {
            anyhow!("starts a JSON record that does not end: the file is truncated")
        } else {
            anyhow!(
                "is not valid JSON ({error} of the record): repair it, or put text: before the \
                     path of a plain text"
            )
        }
    })
}

impl<'de> Visitor<'de> for Fields<'_> {
    type Value = Object;

    fn expecting(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_unit<E>(self) -> Result<Object, E> {
        Ok(Object::default())
    }

    fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<Object, E> {
        let field = if self.allows_string { self.fields.first() } else { None };
        let field = field.ok_or_else(|| E::custom("a string"))?;
        Ok((vec![(*field).into()], vec![text.into()]))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Object, A::Error> {
        let (mut names, mut values) = Object::default();
        while let Some(name) = map.next_key::<String>()? {
            let mut value = Value::Null;
            if self.fields.iter().any(|field| name == *field || is_named(&name, field)) {
                value = map.next_value()?;
                // The last of duplicate keys wins, as in Python.
                if let Some(earlier) = names.iter().position(|other| *other == name) {
                    values[earlier] = value;
                    continue;
                }
            } else {
                map.next_value::<IgnoredAny>()?;
            }
            names.push(name);
            values.push(value);
        }
        Ok((names, values))
    }
}

/// Replaces `NaN` and `Infinity` with null, and lone surrogates with U+FFFD.
fn standardized(mut rest: &[u8]) -> Vec<u8> {
    const NON_FINITE: [&[u8]; 3] = [b"NaN", b"Infinity", b"-Infinity"];
    let (mut json, mut in_string) = (Vec::with_capacity(rest.len()), false);
    while let Some(&byte) = rest.first() {
        let escaped_code_unit = |at: usize| {
            let digits = rest.get(at..at + 6)?.strip_prefix(b"\\u")?;
            u16::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok()
        };
        let (count, replacement) = if byte == b'\\' {
            match (escaped_code_unit(0), escaped_code_unit(6)) {
                (Some(0xd800..=0xdbff), Some(0xdc00..=0xdfff)) => (12, None),
                (Some(0xd800..=0xdfff), _) => (6, Some("\\ufffd")),
                _ => (rest.len().min(2), None),
            }
        } else if !in_string && let Some(word) = NON_FINITE.iter().find(|it| rest.starts_with(it)) {
            (word.len(), Some("null"))
        } else {
            in_string ^= byte == b'"';
            (1, None)
        };
        json.extend_from_slice(replacement.map_or(&rest[..count], str::as_bytes));
        rest = &rest[count..];
    }
    json
}
