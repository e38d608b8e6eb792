//! Maps columns and cells to SQLite's types, and back.

use rusqlite::types::ValueRef;

use crate::commands::table::rows::ValueType::{
    Blob, Boolean, DecimalText, Float, InexactNumber, Integer, IntegerText, Nested, Text,
    WideInteger,
};
use crate::commands::table::rows::{Cell, Column, Number};

/// Returns the type whose affinity changes no value of `column`. With one, `id = '148'` finds the
/// integer, and `price / 2` is not an integer division in the rows that have a whole price.
pub(super) fn declared_type(column: &Column) -> &'static str {
    if column.has_only(&[Boolean, Integer, WideInteger]) {
        "INTEGER"
    } else if column.has_only(&[Integer, Float]) {
        "REAL"
    } else if column.has_only(&[IntegerText, DecimalText, Text, Nested]) {
        "TEXT"
    } else if column.has_only(&[Blob]) {
        "BLOB"
    } else {
        ""
    }
}

/// Returns the reason why a comparison or a sum of `column` may mislead, as the end of a sentence.
pub(super) fn warning(column: &Column) -> Option<&'static str> {
    if column.has_any(&[InexactNumber]) {
        Some(
            "has numbers that SQLite cannot represent. They are text: exact when printed, rounded in \
             arithmetic, and greater than any number. To compare them, use CAST(… AS REAL)",
        )
    } else if column.has_any(&[DecimalText]) || column.has_only(&[IntegerText]) {
        Some("has numbers in strings, which sort as text. To compare them, use CAST(… AS REAL)")
    } else if column.has_any(&[Integer, WideInteger, Float]) && column.has_any(&[IntegerText, Text])
    {
        Some("has both numbers and text. Any text is greater than any number, and equal to none")
    } else {
        None
    }
}

pub(super) fn to_sql<'a>(cell: &'a Cell<'_>) -> ValueRef<'a> {
    match cell {
        Cell::Null => ValueRef::Null,
        Cell::Boolean(value) => ValueRef::Integer((*value).into()),
        Cell::Number(text) => match Number::parse(text) {
            Number::Integer(integer) => ValueRef::Integer(integer),
            Number::Float(float) => ValueRef::Real(float),
            Number::Inexact => ValueRef::Text(text.as_bytes()),
        },
        Cell::Text(text) => ValueRef::Text(text.as_bytes()),
        Cell::Nested(json) => ValueRef::Text(json.as_bytes()),
        Cell::Blob(bytes) => ValueRef::Blob(bytes),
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
        ValueRef::Blob(bytes) => Cell::Blob(bytes),
    }
}
