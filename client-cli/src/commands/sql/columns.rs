//! Maps columns and cells to SQLite's types, and back.

use hearth_client::tables::ColumnType;
use hearthdb_model::terminal::escape_line;
use rusqlite::types::{Value, ValueRef};

use super::functions::INSTANT;
use crate::data::rows::ValueType::{Blob, Boolean, Float, InexactNumber, Integer, WideInteger};
use crate::data::rows::{Cell, Column, Number, to_exact_float};
use crate::data::time::TimeStyle;

/// The program that is to read a table's definition.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reader {
    Hearth,
    /// It lacks our collation. Times in UTC still sort correctly as text.
    OtherProgram,
}

/// Returns the statement that creates a table. Comments give the catalog's types.
pub(super) fn definition(table: &str, columns: &[Column], reader: Reader) -> String {
    let mut definition = format!("CREATE TABLE {} (\n", quote_name(table));
    for (position, column) in columns.iter().enumerate() {
        let mut line = format!("  {} {}", quote_name(&column.name), affinity(column));
        if column.info.r#type == ColumnType::Time && reader == Reader::Hearth {
            line += &format!(" COLLATE {INSTANT}");
        }
        let comma = if position + 1 < columns.len() { "," } else { "" };
        definition += &format!("{}{comma} -- {}", line.trim_end(), column.info.r#type);
        if let Some(default) = column.info.default.as_ref().filter(|json| *json != "null") {
            definition += &format!(", default {}", escape_line(default));
        }
        definition.push('\n');
    }
    definition + ")"
}

pub(super) fn quote_name(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\"").replace('\0', r"\0"))
}

/// Returns the type whose affinity changes no value of `column`. With one, `id = '148'` finds the
/// integer, and `price / 2` is not an integer division in the rows that have a whole price.
fn affinity(column: &Column) -> &'static str {
    match column.info.r#type {
        ColumnType::Time | ColumnType::Json => "TEXT",
        ColumnType::Bytes => "BLOB",
        _ if column.has_any(&[InexactNumber]) => "",
        ColumnType::Decimal | ColumnType::Float => "REAL",
        ColumnType::Integer | ColumnType::Unsigned | ColumnType::Boolean if column.values == 0 => {
            "INTEGER"
        }
        _ if column.has_only(&[Boolean, Integer, WideInteger]) => "INTEGER",
        _ if column.has_only(&[Integer, Float]) => "REAL",
        _ if column.has_only(&[Blob]) => "BLOB",
        _ if column.has_any(&[Boolean, Integer, WideInteger, Float, Blob]) => "",
        _ => "TEXT",
    }
}

pub(super) fn to_sql(column: &Column, cell: &Cell<'_>) -> Value {
    match (column.info.r#type, &*column.decode(cell, TimeStyle::Sqlite)) {
        (_, Cell::Null | Cell::Absent) => Value::Null,
        (ColumnType::Json, cell) => Value::Text(cell.to_json()),
        (ColumnType::Decimal | ColumnType::Float, Cell::Number(text) | Cell::Text(text)) => {
            match &**text {
                "Infinity" => Value::Real(f64::INFINITY),
                "-Infinity" => Value::Real(f64::NEG_INFINITY),
                _ => {
                    to_exact_float(text).map_or_else(|| Value::Text(text.to_string()), Value::Real)
                }
            }
        }
        (_, Cell::Boolean(value)) => Value::Integer((*value).into()),
        (_, Cell::Number(text)) => match Number::parse(text) {
            Number::Integer(integer) => Value::Integer(integer),
            Number::Float(float) => Value::Real(float),
            Number::Inexact => Value::Text(text.to_string()),
        },
        (_, Cell::Text(text)) => Value::Text(text.to_string()),
        (_, Cell::Nested(json)) => Value::Text((*json).to_owned()),
        (_, Cell::Blob(bytes)) => Value::Blob(bytes.to_vec()),
    }
}

pub(super) fn from_sql(value: ValueRef<'_>) -> Cell<'_> {
    match value {
        ValueRef::Null => Cell::Null,
        ValueRef::Integer(integer) => Cell::Number(integer.to_string().into()),
        // The shortest text that is this float. SQLite's own has too few or too many digits.
        ValueRef::Real(float) if float.is_finite() => Cell::Number(format!("{float:?}").into()),
        // JSON has no such number.
        ValueRef::Real(float) => {
            Cell::Text(if float > 0.0 { "Infinity" } else { "-Infinity" }.into())
        }
        ValueRef::Text(bytes) => Cell::from_bytes(bytes),
        ValueRef::Blob(bytes) => Cell::Blob(bytes.into()),
    }
}
