//! Reads records from CSV, and detects its header row and delimiter (comma, tab, semicolon or bar).

use std::io::Read;

use anyhow::{Result, anyhow};
use common::error::describe;
use csv::{ByteRecord, Reader, ReaderBuilder};
use serde_json::Value;

use super::{
    Content, Error, MAX_RECORD_BYTES, NOT_UTF8, ObjectSink, Place, Sink, select, spaced::Unspaced,
    too_large,
};

const DELIMITERS: [u8; 4] = *b",\t;|";
/// The header may follow a title, or Excel's `sep=` line.
const MAX_TITLE_ROWS: usize = 10;
/// An extra last row that reveals an unclosed quote: the parser then reads it as part of a field.
const SENTINEL: &[u8] = b"\n\0\xff";

/// For `skips_spaces`, see [`read_objects`].
pub(super) fn read(
    content: Content,
    fields: &[&str],
    skips_spaces: bool,
    sink: Sink,
) -> Result<(), Error> {
    let path = content.path;
    for_each_row(content, fields, skips_spaces, |place, layout, row| {
        let value = |column: &Option<usize>| match column.and_then(|column| row.get(column)) {
            Some(cell) => std::str::from_utf8(cell).map(Value::from),
            None => Ok(Value::Null),
        };
        let values = layout.columns.iter().map(value).collect::<Result<_, _>>();
        sink(place, values.map_err(|_| place.error(path, NOT_UTF8))?, &[])
    })
}

/// With `skips_spaces`, rows of whitespace are left out, and so is a space after each delimiter if
/// the header has those.
pub(super) fn read_objects(
    content: Content,
    fields: &[&str],
    skips_spaces: bool,
    sink: ObjectSink,
) -> Result<(), Error> {
    let path = content.path;
    for_each_row(content, fields, skips_spaces, |place, layout, row| {
        if skips_spaces && row.as_slice().trim_ascii().is_empty() {
            return Ok(());
        }
        let mut object = Vec::new();
        for (index, name) in layout.names.iter().enumerate() {
            let cell = row.get(index).unwrap_or_default();
            let text = String::from_utf8_lossy(cell);
            if text.as_bytes() != cell && layout.columns.contains(&Some(index)) {
                return Err(place.error(path, NOT_UTF8));
            }
            object.push((name.clone(), text.into()));
        }
        sink(place, object, row.as_slice().len())
    })
}

fn for_each_row(
    content: Content,
    fields: &[&str],
    skips_spaces: bool,
    mut visit: impl FnMut(Place, &Layout, &ByteRecord) -> Result<(), Error>,
) -> Result<(), Error> {
    let path = content.path;
    let detect = |head: &[u8]| {
        Layout::detect(head, fields).map_err(|error| Error::input(path, describe(error)))
    };
    let mut layout = detect(&content.head)?;
    if layout.is_spaced() && !skips_spaces {
        crate::note(&format!(
            "{} has a space after each delimiter: those, and any quotes that follow them, are read \
             as part of the text, so remove them",
            path.display()
        ));
    }
    let bytes: Box<dyn Read> = match skips_spaces && layout.is_spaced() {
        true => {
            let mut head = Vec::new();
            let mut unspaced = Unspaced::new(&content.head[..], layout.delimiter);
            unspaced.read_to_end(&mut head).map_err(Error::read(path))?;
            layout = detect(&head)?;
            Box::new(Unspaced::new(content.reader, layout.delimiter))
        }
        false => Box::new(content.reader),
    };
    let mut reader = parser(bytes.chain(SENTINEL).take(0), layout.delimiter);
    let mut row = ByteRecord::new();
    for number in 1u64.. {
        let place = Place::Row(number);
        // Each row gets a new allowance of bytes, so that an unclosed quote cannot fill the memory.
        reader.get_mut().set_limit(MAX_RECORD_BYTES as u64);
        let has_row =
            reader.read_byte_record(&mut row).map_err(|error| Error::read(path)(error.into()))?;
        if reader.get_ref().limit() == 0 {
            return Err(place.error(path, too_large() + ", or close its quote"));
        }
        if !has_row {
            break;
        }
        if row.as_slice().ends_with(SENTINEL) {
            return Err(place.error(path, "has a quote that is never closed"));
        }
        if number <= layout.title_rows as u64 + 1 || row.as_slice() == &SENTINEL[1..] {
            continue;
        }
        if row.iter().skip(layout.names.len()).any(|cell| !cell.is_empty()) {
            let what = format!(
                "has {} fields, but the header has {}: quote text that contains {:?}",
                row.len(),
                layout.names.len(),
                char::from(layout.delimiter)
            );
            return Err(place.error(path, what));
        }
        visit(place, &layout, &row)?;
    }
    Ok(())
}

/// Whether a file starts like a table: with `field` or only identifiers in its first row, and with
/// the same number of fields, at least two, in the following rows.
pub(in super::super) fn is_csv(head: &[u8], field: &str) -> bool {
    DELIMITERS.into_iter().any(|delimiter| {
        let mut rows = first_rows(head, delimiter);
        // The last row may be incomplete.
        if rows.len() > 2 || head.len() == super::super::content::HEAD_BYTES {
            rows.pop();
        }
        let Some(header) = rows.first() else { return false };
        let is_identifier = |name: &String| {
            name.starts_with(char::is_alphabetic)
                && name.chars().all(|c| c.is_alphanumeric() || c == '_')
        };
        let is_header =
            select(header, &[field]).is_ok() || rows.len() > 2 && header.iter().all(is_identifier);
        is_header && header.len() > 1 && rows.iter().all(|row| row.len() == header.len())
    })
}

struct Layout {
    delimiter: u8,
    title_rows: usize,
    names: Vec<String>,
    /// The column index of each requested field.
    columns: Vec<Option<usize>>,
}

impl Layout {
    /// Whether a space follows each delimiter of the header.
    fn is_spaced(&self) -> bool {
        self.names.iter().skip(1).all(|name| name.starts_with(' ')) && self.names.len() > 1
    }

    /// Finds the earliest row that names one of `fields`, preferring the delimiter with most cells.
    fn detect(head: &[u8], fields: &[&str]) -> Result<Self> {
        let mut candidates = Vec::new();
        for delimiter in DELIMITERS {
            for (title_rows, names) in first_rows(head, delimiter).into_iter().enumerate() {
                candidates.push(Self { delimiter, title_rows, names, columns: Vec::new() });
            }
        }
        let filled = |names: &[String]| names.iter().filter(|name| !name.is_empty()).count();
        candidates.sort_by_key(|row| (row.title_rows, std::cmp::Reverse(row.names.len())));
        let mut first_error = None;
        for header in &candidates {
            // A row is not the header if an earlier row has as many filled cells.
            let rows = candidates.iter().filter(|row| row.delimiter == header.delimiter);
            let mut above = rows.filter(|row| row.title_rows < header.title_rows);
            if above.any(|row| filled(&row.names) >= filled(&header.names)) {
                continue;
            }
            match select(&header.names, fields) {
                Ok(columns) => return Ok(Self { names: header.names.clone(), columns, ..*header }),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        Err(first_error.unwrap_or_else(|| anyhow!("has no header row")))
    }
}

fn first_rows(head: &[u8], delimiter: u8) -> Vec<Vec<String>> {
    let rows = parser(head, delimiter).into_byte_records().take(MAX_TITLE_ROWS + 1).flatten();
    rows.map(|row| row.iter().map(|cell| String::from_utf8_lossy(cell).into()).collect()).collect()
}

fn parser<R: Read>(reader: R, delimiter: u8) -> Reader<R> {
    ReaderBuilder::new().delimiter(delimiter).has_headers(false).flexible(true).from_reader(reader)
}
