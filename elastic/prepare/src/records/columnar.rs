//! Parquet, and Arrow's file and stream formats.

use std::{fmt::Display, path::Path};

use arrow_array::{Array, RecordBatchReader, cast::AsArray};
use arrow_ipc::reader::{FileReader, StreamReader};
use arrow_schema::{DataType, Schema};
use parquet::arrow::{
    ProjectionMask,
    arrow_reader::{ArrowReaderOptions, ParquetRecordBatchReaderBuilder},
};
use serde_json::Value;

use super::{Content, Error, MAX_RECORD_BYTES, NOT_UTF8, Place, Sink, select, too_large};

/// Few, because a row may be a book.
const BATCH_ROWS: usize = 16;

pub(super) fn read_parquet(content: Content, fields: &[&str], sink: Sink) -> Result<(), Error> {
    let path = content.path;
    let options = ArrowReaderOptions::new().with_skip_arrow_metadata(true);
    let builder =
        ParquetRecordBatchReaderBuilder::try_new_with_options(content.seekable()?, options)
            .map_err(damaged(path))?;
    let columns = columns(builder.schema(), fields, path)?;
    let mask = ProjectionMask::roots(builder.parquet_schema(), columns.into_iter().flatten());
    let batches = builder.with_projection(mask).with_batch_size(BATCH_ROWS).build();
    read(&mut batches.map_err(damaged(path))?, path, fields, sink)
}

pub(super) fn read_arrow_file(content: Content, fields: &[&str], sink: Sink) -> Result<(), Error> {
    let (path, batches) = (content.path, FileReader::try_new_buffered(content.seekable()?, None));
    read(&mut batches.map_err(damaged(path))?, path, fields, sink)
}

pub(super) fn read_arrow_stream(
    content: Content,
    fields: &[&str],
    sink: Sink,
) -> Result<(), Error> {
    let (path, batches) = (content.path, StreamReader::try_new_buffered(content.reader, None));
    read(&mut batches.map_err(damaged(path))?, path, fields, sink)
}

fn read(
    batches: &mut dyn RecordBatchReader,
    path: &Path,
    fields: &[&str],
    sink: Sink,
) -> Result<(), Error> {
    let columns = columns(&batches.schema(), fields, path)?;
    let mut number = 0;
    for batch in batches {
        let batch = batch.map_err(damaged(path))?;
        for row in 0..batch.num_rows() {
            number += 1;
            let cell = |column: &Option<usize>| {
                column.map_or(Ok(Value::Null), |column| value(batch.column(column), row))
            };
            let (place, values) =
                (Place::Row(number), columns.iter().map(cell).collect::<Result<_, _>>());
            sink(place, values.map_err(|what| place.error(path, what))?)?;
        }
    }
    Ok(())
}

fn columns(schema: &Schema, fields: &[&str], path: &Path) -> Result<Vec<Option<usize>>, Error> {
    let names: Vec<_> = schema.fields().iter().map(|field| field.name().clone()).collect();
    select(&names, fields).map_err(|what| Error::input(path, what))
}

fn value(array: &dyn Array, row: usize) -> Result<Value, String> {
    let bytes = match array.data_type() {
        kind if kind.is_null() || array.is_null(row) => return Ok(Value::Null),
        DataType::Utf8 => array.as_string::<i32>().value(row).as_bytes(),
        DataType::LargeUtf8 => array.as_string::<i64>().value(row).as_bytes(),
        DataType::Utf8View => array.as_string_view().value(row).as_bytes(),
        DataType::Binary => array.as_binary::<i32>().value(row),
        DataType::LargeBinary => array.as_binary::<i64>().value(row),
        DataType::Dictionary(..) => {
            let cell = array.slice(row, 1);
            let dictionary = cell.as_any_dictionary();
            return value(dictionary.values(), dictionary.normalized_keys()[0]);
        }
        DataType::List(_) => return list(&array.as_list::<i32>().value(row)),
        DataType::LargeList(_) => return list(&array.as_list::<i64>().value(row)),
        DataType::Struct(fields) => {
            // A column has the fields of all its rows, and null for those that one lacks.
            let members = fields
                .iter()
                .zip(array.as_struct().columns())
                .filter(|(_, column)| !column.is_null(row));
            return members
                .map(|(field, column)| Ok((field.name().clone(), value(column, row)?)))
                .collect();
        }
        other => return Err(format!("has {other} in the selected column, not text")),
    };
    if bytes.len() > MAX_RECORD_BYTES {
        return Err(too_large());
    }
    std::str::from_utf8(bytes).map(Value::from).map_err(|_| NOT_UTF8.into())
}

fn list(items: &dyn Array) -> Result<Value, String> {
    (0..items.len()).map(|index| value(items, index)).collect()
}

fn damaged<E: Display>(path: &Path) -> impl Fn(E) -> Error {
    move |error| Error::input(path, format!("is truncated or damaged: {error}"))
}
