//! The value of one column in one row, as JSON text.

use std::borrow::Cow;
use std::cmp::Ordering;

use hearthdb_api::columns::{ColumnInfo, ColumnType, Notation};
use hearthdb_model::index::{Cast, Timestamp};
use serde::de::IgnoredAny;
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

/// Returns the value in the notation that the column's application reads.
///
/// # Errors
/// Returns the end of a sentence about the column, if the value does not have its type.
pub fn to_notation<'a>(column: &ColumnInfo, json: &'a str) -> Result<Cow<'a, str>, String> {
    check(column, json)?;
    let converted = match (column.r#type, column.notation) {
        _ if json == "null" => None,
        (ColumnType::Bytes, notation) => serde_json::from_str::<Blob>(json).ok().map(|blob| {
            if notation == Some(Notation::ByteArray) { json!(blob.0) } else { json!(blob) }
        }),
        (ColumnType::Decimal, Some(Notation::DecimalString)) => {
            is_number(json).then(|| json!(json))
        }
        (
            ColumnType::Time,
            Some(notation @ (Notation::OffsetDateTimeText | Notation::DateTimeText)),
        ) => to_time_text(notation, &to_text(json)),
        (ColumnType::Time, Some(notation)) => to_time_array(notation, json),
        _ => None,
    };
    Ok(converted.map_or(json.into(), |value| value.to_string().into()))
}

/// Returns `None` if the text already has the notation, or that cannot hold the value.
fn to_time_text(notation: Notation, text: &str) -> Option<serde_json::Value> {
    let timestamp = Timestamp::parse(text)?;
    let [year @ 1..=9999, _, hour, minute, second, nanosecond, ref offset @ ..] =
        timestamp.to_array()[..]
    else {
        return None;
    };
    let (month, day) = timestamp.month_and_day()?;
    let fraction = format!(".{nanosecond:09}");
    let fraction = fraction.trim_end_matches('0').trim_end_matches('.');
    let whole = format!("{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}");
    let zone = match (notation, offset) {
        (Notation::DateTimeText, [0, 0, 0]) => String::new(),
        (Notation::OffsetDateTimeText, [0, 0, 0]) => "Z".to_owned(),
        (Notation::OffsetDateTimeText, &[hours, minutes, 0]) => {
            let sign = if hours < 0 || minutes < 0 { '-' } else { '+' };
            format!("{sign}{:02}:{:02}", hours.abs(), minutes.abs())
        }
        _ => return None,
    };
    let suffix = text
        .strip_prefix(&whole)
        .map(|rest| rest.trim_start_matches(|it: char| it == '.' || it.is_ascii_digit()));
    let has_notation =
        suffix.is_some_and(|suffix| suffix == zone || (zone == "Z" && suffix == "+00:00"));
    (!has_notation).then(|| json!(format!("{whole}{fraction}{zone}")))
}

/// Returns `None` if the notation cannot hold the value. The application then refuses it.
fn to_time_array(notation: Notation, json: &str) -> Option<serde_json::Value> {
    let length = match notation {
        Notation::DateArray => 2,
        Notation::DateTimeArray => 6,
        Notation::OffsetDateTimeArray => 9,
        _ => return None,
    };
    let numbers = Timestamp::parse(&to_text(json))?.to_array();
    let (kept, omitted) = numbers.split_at_checked(length)?;
    omitted.iter().all(|number| *number == 0).then(|| json!(kept))
}

/// Fails with the end of a sentence about the column, if the value does not have its type.
pub(super) fn check(column: &ColumnInfo, json: &str) -> Result<(), String> {
    if has_type(column.r#type, json) && !(json == "null" && column.is_not_null) {
        return Ok(());
    }
    let expected = match column.r#type {
        _ if json == "null" => return Err("cannot be null. Give it a value".to_owned()),
        ColumnType::Integer => "an integer",
        ColumnType::Unsigned => "an integer of at least 0",
        ColumnType::Float | ColumnType::Decimal => "a number",
        ColumnType::Time => "a time such as 2030-01-31T14:00:00Z",
        ColumnType::Text => "a string",
        ColumnType::Bytes => r"bytes, in Base64 or as in \x00ff",
        ColumnType::Boolean => "true or false",
        _ => "a value",
    };
    Err(format!("must be {expected}, not {}", abbreviate(json)))
}

/// Returns the JSON for a value that a person has typed, which is to replace `stored`.
///
/// `null` and a string in double quotes are JSON in any column. Other text needs no quotes.
pub(super) fn from_text(
    column: &ColumnInfo,
    stored: Option<&str>,
    text: &str,
) -> Result<String, String> {
    let is_json = text.trim() == text && serde_json::from_str::<IgnoredAny>(text).is_ok();
    let stored = stored.filter(|json| *json != "null");
    // The tools print null so.
    if text == "NULL" {
        return Err(
            r#"cannot be NULL. Write null for no value, or "NULL" with its quotes for text"#
                .to_owned(),
        );
    }
    let is_string = match column.r#type {
        _ if is_json && (text == "null" || text.starts_with('"')) => false,
        ColumnType::Text => true,
        ColumnType::Time | ColumnType::Bytes => !(is_json && text.starts_with('[')),
        // The stored value shows the notation.
        ColumnType::Unknown | ColumnType::Decimal
            if stored.is_some_and(|json| json.starts_with('"')) =>
        {
            true
        }
        ColumnType::Unknown if !is_json && let Some(json) = stored => {
            let (json, text) = (abbreviate(json), abbreviate(text));
            return Err(format!(
                "holds {json}, and {text} is not JSON. To store a string, write it in double quotes"
            ));
        }
        ColumnType::Json if !is_json => {
            let text = abbreviate(text);
            return Err(format!("must be JSON, not {text}. Write a string in double quotes"));
        }
        _ => !is_json,
    };
    let json = if is_string { json!(text).to_string() } else { text.to_owned() };
    to_notation(column, &json).map(Cow::into_owned)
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
fn to_text(json: &str) -> Cow<'_, str> {
    serde_json::from_str::<String>(json).map_or(json.into(), Cow::Owned)
}

fn is_number(json: &str) -> bool {
    json.starts_with(|first: char| first == '-' || first.is_ascii_digit())
}

/// Returns text that sorts like the value.
fn term(cast: Cast, json: &str) -> Option<String> {
    let mut term = String::new();
    cast.append_part(&mut term, json.as_bytes()).ok().map(|()| term)
}

pub(super) fn abbreviate(text: &str) -> Cow<'_, str> {
    match text.char_indices().nth(SHOWN_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]).into(),
        None => text.into(),
    }
}
