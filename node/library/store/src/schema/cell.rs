//! The value of one column in one row, as JSON text.

use std::borrow::Cow;
use std::cmp::Ordering;

use hearthdb_api::columns::{ColumnInfo, ColumnType, Notation};
use hearthdb_model::index::Cast;
use serde_json::json;

use crate::Blob;

/// Maximum number of characters of a name or value that an error shows.
const SHOWN_CHARS_MAX: usize = 100;

/// Returns whether `json` is null, or a value of the type in any of its notations.
pub fn has_type(r#type: ColumnType, json: &str) -> bool {
    let is_digits = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    match r#type {
        _ if json == "null" => true,
        ColumnType::Integer => is_digits(json.trim_prefix('-')),
        ColumnType::Unsigned => is_digits(json),
        // PostgreSQL writes the floats that JSON lacks as strings.
        ColumnType::Float => {
            is_number(json) || matches!(json, r#""NaN""# | r#""Infinity""# | r#""-Infinity""#)
        }
        ColumnType::Decimal => is_number(json) || term(Cast::Number, json).is_some(),
        ColumnType::Time => term(Cast::Time, json).is_some(),
        ColumnType::Text => json.starts_with('"'),
        ColumnType::Bytes => serde_json::from_str::<Blob>(json).is_ok(),
        ColumnType::Boolean => matches!(json, "true" | "false"),
        _ => true,
    }
}

/// Fails with the end of a sentence about the column, if the value does not have its type.
pub(super) fn check(column: &ColumnInfo, json: &str) -> Result<(), String> {
    if has_type(column.r#type, json) && !(json == "null" && column.is_not_null) {
        return Ok(());
    }
    if json == "null" {
        return Err("cannot be null. Give it a value".to_owned());
    }
    Err(format!("must be {}, not {}", describe_type(column), abbreviate(json)))
}

/// Returns the words that follow "must be".
pub(super) fn describe_type(column: &ColumnInfo) -> &'static str {
    match column.r#type {
        ColumnType::Integer => "an integer",
        ColumnType::Unsigned => "an integer of at least 0",
        ColumnType::Float | ColumnType::Decimal => "a number",
        ColumnType::Time => "a time such as 2030-01-31T14:00:00Z",
        ColumnType::Text if column.notation == Some(Notation::Uuid) => "a UUID",
        ColumnType::Text => "a string",
        ColumnType::Bytes => r"bytes, in Base64 or as in \x00ff",
        ColumnType::Boolean => "true or false",
        _ => "JSON, whose strings have double quotes",
    }
}

/// Compares a stored value with one that a person has typed. Returns `None` if either is not of the type.
pub fn compare_to_text(r#type: ColumnType, json: &str, text: &str) -> Option<Ordering> {
    let typed = || json!(text).to_string();
    let compare_terms = |cast| Some(term(cast, json)?.cmp(&term(cast, &typed())?));
    match r#type {
        _ if json == "null" => None,
        ColumnType::Integer | ColumnType::Unsigned | ColumnType::Float | ColumnType::Decimal => {
            compare_terms(Cast::Number)
        }
        ColumnType::Time => compare_terms(Cast::Time),
        ColumnType::Bytes => {
            Some(serde_json::from_str::<Blob>(json).ok()?.cmp(&Blob::from_text(text)?))
        }
        ColumnType::Boolean => Some(json.parse::<bool>().ok()?.cmp(&text.parse().ok()?)),
        _ if is_number(json) => compare_terms(Cast::Number),
        _ => Some((*to_text(json)).cmp(text)),
    }
}

/// Returns a string without its quotes, and any other JSON as it is.
pub(super) fn to_text(json: &str) -> Cow<'_, str> {
    serde_json::from_str::<String>(json).map_or(json.into(), Cow::Owned)
}

pub(super) fn is_number(json: &str) -> bool {
    json.starts_with(|first: char| first == '-' || first.is_ascii_digit())
}

/// Returns text that sorts like the value.
pub(super) fn term(cast: Cast, json: &str) -> Option<String> {
    let mut term = String::new();
    cast.append_part(&mut term, json.as_bytes()).ok().map(|()| term)
}

pub(super) fn abbreviate(text: &str) -> Cow<'_, str> {
    match text.char_indices().nth(SHOWN_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]).into(),
        None => text.into(),
    }
}
