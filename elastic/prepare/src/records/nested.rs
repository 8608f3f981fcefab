//! Converts a cell of an Arrow array to the value that a JSON file would hold.

use anyhow::{Result, anyhow, bail};
use arrow_array::{Array, cast::AsArray, types::*};
use arrow_schema::{DataType, Field};
use minijinja::Value;

use super::{MAX_RECORD_BYTES, NOT_UTF8, json, too_large};

/// A value that JSON cannot hold becomes its type's name between two of these noncharacters. It is
/// an error only if it reaches an example, since datasets keep timestamps beside their messages.
pub(in super::super) const UNSUPPORTED: char = '\u{fdd2}';

/// Stands for the value of a binary column that is not decoded, such as an image.
pub(in super::super) const BINARY: &str = "\u{fdd2}Binary\u{fdd2}";

pub(super) fn has_binary(kind: &DataType) -> bool {
    matches!(kind, DataType::Binary | DataType::LargeBinary | DataType::BinaryView)
        || children(kind).is_some_and(|all| all.iter().any(|it| has_binary(it.data_type())))
}

pub(super) fn has_text(kind: &DataType) -> bool {
    matches!(
        kind,
        DataType::Utf8 | DataType::LargeUtf8 | DataType::Utf8View | DataType::Dictionary(..)
    ) || children(kind).is_some_and(|all| all.iter().any(|it| has_text(it.data_type())))
}

/// Adds for each leaf of `field`, in depth-first order, whether it has Arrow's JSON extension type.
pub(super) fn json_leaves(field: &Field, leaves: &mut Vec<bool>) {
    match children(field.data_type()) {
        Some(children) => children.iter().for_each(|child| json_leaves(child, leaves)),
        None => leaves.push(field.extension_type_name() == Some("arrow.json")),
    }
}

pub(super) fn count_leaves(field: &Field) -> usize {
    children(field.data_type()).map_or(1, |all| all.iter().map(|it| count_leaves(it)).sum())
}

fn children(kind: &DataType) -> Option<&[arrow_schema::FieldRef]> {
    match kind {
        DataType::Struct(fields) => Some(fields),
        DataType::List(item)
        | DataType::LargeList(item)
        | DataType::FixedSizeList(item, _)
        | DataType::Map(item, _) => Some(std::slice::from_ref(item)),
        _ => None,
    }
}

/// Converts a cell, and adds its size to `bytes`. `is_json` is [`json_leaves`] from this array on.
pub(super) fn value(
    array: &dyn Array,
    row: usize,
    is_json: &[bool],
    bytes: &mut usize,
) -> Result<Value> {
    macro_rules! number {
        ($kind:ty) => {
            array.as_primitive::<$kind>().value(row)
        };
    }
    add_size(bytes, 1)?;
    let real = |number: f64| Value::from(number.is_finite().then_some(number));
    let mut list = |items: &dyn Array| -> Result<Value> {
        (0..items.len()).map(|index| value(items, index, is_json, bytes)).collect()
    };
    Ok(match array.data_type() {
        kind if kind.is_null() || array.is_null(row) => Value::from(()),
        DataType::Boolean => array.as_boolean().value(row).into(),
        DataType::Int8 => number!(Int8Type).into(),
        DataType::Int16 => number!(Int16Type).into(),
        DataType::Int32 => number!(Int32Type).into(),
        DataType::Int64 => number!(Int64Type).into(),
        DataType::UInt8 => number!(UInt8Type).into(),
        DataType::UInt16 => number!(UInt16Type).into(),
        DataType::UInt32 => number!(UInt32Type).into(),
        DataType::UInt64 => number!(UInt64Type).into(),
        DataType::Float32 => real(number!(Float32Type).into()),
        DataType::Float64 => real(number!(Float64Type)),
        DataType::List(_) => list(&array.as_list::<i32>().value(row))?,
        DataType::LargeList(_) => list(&array.as_list::<i64>().value(row))?,
        DataType::FixedSizeList(..) => list(&array.as_fixed_size_list().value(row))?,
        DataType::Map(..) => {
            let entries = array.as_map().value(row);
            let entry = |index| {
                let key = value(entries.column(0), index, &[], bytes)?.to_string();
                let rest = is_json.get(1..).unwrap_or_default();
                Ok((key, value(entries.column(1), index, rest, bytes)?))
            };
            Value::from_pairs((0..entries.len()).map(entry).collect::<Result<Vec<_>>>()?)
        }
        DataType::Struct(fields) => {
            let (mut members, mut is_json) = (Vec::new(), is_json);
            for (field, column) in fields.iter().zip(array.as_struct().columns()) {
                // The hub's tables keep an image's file in this member.
                let is_file = field.name() == "bytes" && has_binary(field.data_type());
                let member = match text(column, row).filter(|_| is_file && !column.is_null(row)) {
                    Some(file) => {
                        add_size(bytes, file.len()).map(|()| Value::from_bytes(file.to_vec()))?
                    }
                    None => value(column, row, is_json, bytes)?,
                };
                // A column has the fields of all its rows, and null for those that one lacks.
                members.extend((!member.is_none()).then(|| (field.name().as_str(), member)));
                is_json = is_json.get(count_leaves(field)..).unwrap_or_default();
            }
            Value::from_pairs(members)
        }
        DataType::Dictionary(..) => {
            let cell = array.slice(row, 1);
            let dictionary = cell.as_any_dictionary();
            value(dictionary.values(), dictionary.normalized_keys()[0], is_json, bytes)?
        }
        other => {
            let Some(text) = text(array, row) else {
                return Ok(format!("{UNSUPPORTED}{other}{UNSUPPORTED}").into());
            };
            add_size(bytes, text.len())?;
            let text = std::str::from_utf8(text).map_err(|_| anyhow!(NOT_UTF8))?;
            let parsed = (is_json.first() == Some(&true)).then(|| json::parse_value(text));
            parsed.flatten().unwrap_or_else(|| text.into())
        }
    })
}

/// The bytes of a string or binary cell.
pub(super) fn text(array: &dyn Array, row: usize) -> Option<&[u8]> {
    Some(match array.data_type() {
        DataType::Utf8 => array.as_string::<i32>().value(row).as_bytes(),
        DataType::LargeUtf8 => array.as_string::<i64>().value(row).as_bytes(),
        DataType::Utf8View => array.as_string_view().value(row).as_bytes(),
        DataType::Binary => array.as_binary::<i32>().value(row),
        DataType::LargeBinary => array.as_binary::<i64>().value(row),
        _ => return None,
    })
}

fn add_size(bytes: &mut usize, more: usize) -> Result<()> {
    *bytes += more;
    if *bytes > MAX_RECORD_BYTES { bail!(too_large()) } else { Ok(()) }
}
