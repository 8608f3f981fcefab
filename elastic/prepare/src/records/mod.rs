//! Reads records (JSON objects or table rows): selected fields with [`read`], for pretraining text,
//! or all fields with [`read_objects`], for fine-tuning.

mod columnar;
mod csv;
mod json;
mod json_scanner;
mod nested;
mod spaced;

use std::{fmt, path::Path};

use anyhow::{Result, bail};
use serde_json::Value;

pub(super) use self::{
    csv::is_csv,
    json::parse_value,
    nested::{BINARY, UNSUPPORTED},
};
use super::{Error, Reader, content::Content};

/// The largest record. A few copies of it are in memory at once.
pub const MAX_RECORD_BYTES: usize = 64 << 20;

/// A record with one of these is probably meant for fine-tuning.
const EXAMPLE_FIELDS: [&str; 5] =
    ["messages", "conversations", "instruction", "prompt", "question"];

/// A format with records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Table {
    Json,
    Csv,
    Parquet,
    ArrowFile,
    ArrowStream,
}

/// Where a record is, counting from 1.
#[derive(Clone, Copy)]
pub(super) enum Place {
    Line(u64),
    Row(u64),
}

impl Place {
    pub(super) fn error(self, path: &Path, what: impl Into<String>) -> Error {
        Error::Record { path: path.to_owned(), place: self.to_string(), what: what.into() }
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        match self {
            Self::Line(number) => write!(f, "line {number}"),
            Self::Row(number) => write!(f, "row {number}"),
        }
    }
}

/// Receives a record's value for each requested field, null where it has none, and the text of a
/// JSON record, which is empty in other formats.
pub(super) type Sink<'a> = &'a mut dyn FnMut(Place, Vec<Value>, &[u8]) -> Result<(), Error>;

/// Reads all records in order. The file must have at least one of `fields`.
pub(super) fn read(
    table: Table,
    content: Content,
    fields: &[&str],
    reader: Reader,
    sink: Sink,
) -> Result<(), Error> {
    match table {
        Table::Json => json::read(content, fields, reader > Reader::Seventh, sink),
        Table::Csv => csv::read(content, fields, reader > Reader::Seventh, sink),
        _ => columnar::read(table, content, fields, sink),
    }
}

/// A record's fields, with the keys of objects in the file's order.
pub(super) type Object = Vec<(String, minijinja::Value)>;

/// Receives a record, and about how many bytes it has.
pub(super) type ObjectSink<'a> = &'a mut dyn FnMut(Place, Object, usize) -> Result<(), Error>;

/// Reads all records in order, with all their fields. Parquet and Arrow decode only `fields` and,
/// after [`Reader::Fourth`], columns of text. They give [`BINARY`] or `true` for other columns.
pub(super) fn read_objects(
    table: Table,
    content: Content,
    fields: &[&str],
    reader: Reader,
    sink: ObjectSink,
) -> Result<(), Error> {
    match table {
        Table::Json => json::read_objects(content, sink),
        Table::Csv => csv::read_objects(content, fields, reader > Reader::Third, sink),
        _ => columnar::read_objects(table, content, fields, reader > Reader::Fourth, sink),
    }
}

pub(super) fn is_named(name: &str, field: &str) -> bool {
    name.trim().eq_ignore_ascii_case(field)
}

/// The index of a field in `names`. The exact spelling wins over another letter case.
pub(super) fn position(names: &[String], field: &str) -> Option<usize> {
    let exact = names.iter().position(|name| name == field);
    exact.or_else(|| names.iter().position(|name| is_named(name, field)))
}

/// The index of each field in `names`.
fn select(names: &[String], fields: &[&str]) -> Result<Vec<Option<usize>>> {
    let indexes: Vec<_> = fields.iter().map(|field| position(names, field)).collect();
    if indexes.iter().any(Option::is_some) {
        return Ok(indexes);
    }
    let names: Vec<_> = names.iter().take(20).map(|name| format!("{name:.40}")).collect();
    let is_example = |name: &String| EXAMPLE_FIELDS.iter().any(|field| is_named(name, field));
    match fields {
        [field] if names.iter().any(is_example) => bail!(
            "has no {field:?}, only {names:?}: to fine-tune on such records, set sft.enable in a job. \
             To pretrain on one field, select it with --text-key or training.dataset_text_key"
        ),
        [field] => bail!(
            "has no {field:?}, only {names:?}: select one with --text-key or training.dataset_text_key"
        ),
        _ => bail!(
            "has none of the fields {fields:?}, only {names:?}: name yours with sft.columns, such as \
             \"instruction=question,output=answer\""
        ),
    }
}

fn too_large() -> String {
    format!("is larger than the limit of {} MiB for a record: split it", MAX_RECORD_BYTES >> 20)
}

const NOT_UTF8: &str = "is not UTF-8: convert the file to UTF-8";
