//! Reads records from Parquet and Arrow files. The requested `fields` are always decoded. With
//! `with_texts`, other text columns are too, so that unread text can be reported.

use std::{fmt::Display, path::Path};

use anyhow::{Context, Result, anyhow, ensure};
use arrow_array::{Array, RecordBatch, RecordBatchReader, cast::AsArray};
use arrow_ipc::reader::{FileReader, StreamReader};
use arrow_schema::{DataType, Field, Schema, SchemaRef};
use common::error::describe;
use parquet::arrow::{
    ProjectionMask,
    arrow_reader::{ArrowReaderOptions, ParquetRecordBatchReaderBuilder},
};
use parquet::basic::ConvertedType;
use serde_json::Value;

use super::{
    Content, Error, MAX_RECORD_BYTES, NOT_UTF8, ObjectSink, Place, Sink, Table, nested, position,
    select, too_large,
};

/// The batch is small, because one row may hold a whole book.
const BATCH_ROWS: usize = 16;

pub(super) fn read(
    table: Table,
    content: Content,
    fields: &[&str],
    sink: Sink,
) -> Result<(), Error> {
    let path = content.path;
    let Opened { batches, .. } = open(table, content, fields, /* with_texts */ false)?;
    let columns = columns(&batches.schema(), fields, path)?;
    for_each_row(batches, path, |place, batch, row| {
        let cell = |column: &Option<usize>| {
            column.map_or(Ok(Value::Null), |column| value(batch.column(column), row))
        };
        let values = columns.iter().map(cell).collect::<Result<_, _>>();
        sink(place, values.map_err(|error| place.error(path, describe(error)))?, &[])
    })
}

pub(super) fn read_objects(
    table: Table,
    content: Content,
    fields: &[&str],
    with_texts: bool,
    sink: ObjectSink,
) -> Result<(), Error> {
    let path = content.path;
    let Opened { batches, schema, is_json } = open(table, content, fields, with_texts)?;
    let wanted = columns(&schema, fields, path)?;
    let decoded = names(&batches.schema());
    let (mut sources, mut is_json) = (Vec::new(), &is_json[..]);
    for (index, field) in schema.fields().iter().enumerate() {
        let is_wanted = wanted.contains(&Some(index));
        let is_decoded = is_wanted || with_texts && is_text(field);
        let column = if is_decoded { position(&decoded, field.name()) } else { None };
        sources.push((field, column, is_json, is_wanted));
        // The next field's flags follow those of this one's leaves (its primitive columns).
        is_json = is_json.get(nested::count_leaves(field)..).unwrap_or_default();
    }
    for_each_row(batches, path, |place, batch, row| {
        let (mut object, mut bytes) = (Vec::new(), 0);
        // Columns that were not requested must not make a record too large, or invalid.
        let mut other_bytes = 0;
        for &(field, column, is_json, is_wanted) in &sources {
            let size = if is_wanted { &mut bytes } else { &mut other_bytes };
            let value = match column.map(|it| nested::value(batch.column(it), row, is_json, size)) {
                Some(Ok(value)) => value,
                Some(Err(error)) if is_wanted => return Err(place.error(path, describe(error))),
                _ if nested::has_binary(field.data_type()) => nested::BINARY.into(),
                // A nonblank placeholder, so that the column is reported as ignored.
                _ => true.into(),
            };
            object.push((field.name().clone(), value));
        }
        sink(place, object, bytes + other_bytes)
    })
}

fn is_text(field: &Field) -> bool {
    nested::has_text(field.data_type()) && !nested::has_binary(field.data_type())
}

struct Opened<'a> {
    /// The batches have at least the requested columns.
    batches: Box<dyn RecordBatchReader + 'a>,
    /// All columns of the file.
    schema: SchemaRef,
    /// For each leaf of the schema, whether its strings hold JSON.
    is_json: Vec<bool>,
}

fn open<'a>(
    table: Table,
    content: Content<'a>,
    fields: &[&str],
    with_texts: bool,
) -> Result<Opened<'a>, Error> {
    let path = content.path;
    if table == Table::Parquet {
        let options = ArrowReaderOptions::new().with_skip_arrow_metadata(true);
        let builder =
            ParquetRecordBatchReaderBuilder::try_new_with_options(content.seekable()?, options)
                .map_err(damaged(path))?;
        let (schema, leaves) = (builder.schema().clone(), builder.parquet_schema());
        let is_json =
            leaves.columns().iter().map(|it| it.converted_type() == ConvertedType::JSON).collect();
        let texts =
            (0..schema.fields().len()).filter(|at| with_texts && is_text(schema.field(*at)));
        let wanted = columns(&schema, fields, path)?.into_iter().flatten();
        let mask = ProjectionMask::roots(leaves, wanted.chain(texts));
        let batches = builder.with_projection(mask).with_batch_size(BATCH_ROWS).build();
        return Ok(Opened { batches: Box::new(batches.map_err(damaged(path))?), schema, is_json });
    }
    let batches: Box<dyn RecordBatchReader> = if table == Table::ArrowFile {
        Box::new(FileReader::try_new_buffered(content.seekable()?, None).map_err(damaged(path))?)
    } else {
        Box::new(StreamReader::try_new_buffered(content.reader, None).map_err(damaged(path))?)
    };
    let (schema, mut is_json) = (batches.schema(), Vec::new());
    schema.fields().iter().for_each(|field| nested::json_leaves(field, &mut is_json));
    Ok(Opened { batches, schema, is_json })
}

fn for_each_row(
    batches: Box<dyn RecordBatchReader + '_>,
    path: &Path,
    mut visit: impl FnMut(Place, &RecordBatch, usize) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut number = 0;
    for batch in batches {
        let batch = batch.map_err(damaged(path))?;
        for row in 0..batch.num_rows() {
            number += 1;
            visit(Place::Row(number), &batch, row)?;
        }
    }
    Ok(())
}

fn columns(schema: &Schema, fields: &[&str], path: &Path) -> Result<Vec<Option<usize>>, Error> {
    select(&names(schema), fields).map_err(|error| Error::input(path, describe(error)))
}

fn names(schema: &Schema) -> Vec<String> {
    schema.fields().iter().map(|field| field.name().clone()).collect()
}

fn value(array: &dyn Array, row: usize) -> Result<Value> {
    let bytes = match array.data_type() {
        kind if kind.is_null() || array.is_null(row) => return Ok(Value::Null),
        DataType::Dictionary(..) => {
            let cell = array.slice(row, 1);
            let dictionary = cell.as_any_dictionary();
            return value(dictionary.values(), dictionary.normalized_keys()[0]);
        }
        DataType::List(_) => return list(&array.as_list::<i32>().value(row)),
        DataType::LargeList(_) => return list(&array.as_list::<i64>().value(row)),
        DataType::Struct(fields) => {
            // A column has the fields of all its rows, and null for those that one lacks.
            let members = fields.iter().zip(array.as_struct().columns());
            return members
                .filter(|(_, column)| !column.is_null(row))
                .map(|(field, column)| Ok((field.name().clone(), value(column, row)?)))
                .collect();
        }
        other => nested::text(array, row)
            .with_context(|| format!("has {other} in the selected column, not text"))?,
    };
    ensure!(bytes.len() <= MAX_RECORD_BYTES, too_large());
    std::str::from_utf8(bytes).map(Value::from).map_err(|_| anyhow!(NOT_UTF8))
}

fn list(items: &dyn Array) -> Result<Value> {
    (0..items.len()).map(|index| value(items, index)).collect()
}

fn damaged<E: Display>(path: &Path) -> impl Fn(E) -> Error {
    move |error| Error::input(path, format!("is truncated or damaged: {error}"))
}
