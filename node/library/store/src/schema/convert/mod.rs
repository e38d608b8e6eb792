//! Converts a value, as a person or another program has written it, to the JSON that an application
//! writes for its column. `hearth table import` and `hearth table set` use it.
//!
//! A spelling with one meaning is accepted, such as `3.0` for an integer. One with several, such as
//! `02/01/2027`, is refused unless the [`Spelling`] settles it. The result depends on no other row.

mod bytes;
mod number;
#[cfg(test)]
mod tests;
mod time;

use std::borrow::Cow;

use hearthdb_api::columns::{ColumnInfo, ColumnType, Notation};
use serde::de::IgnoredAny;
use serde_json::Deserializer;
use uuid::Uuid;

pub use self::bytes::BytesFormat;
pub use self::number::DecimalMark;
pub use self::time::TimeFormat;
use super::cell::{abbreviate, check, describe_type, is_number};

/// A value to convert.
#[derive(Debug, Clone, Copy)]
pub enum Source<'a> {
    /// Valid JSON, without surrounding whitespace.
    Json(&'a str),
    /// Text that has no type of its own, such as a cell of CSV. It never means null.
    Text(&'a str),
}

/// The notations of a file's values, where they are known.
#[derive(Debug, Clone, Copy, Default)]
pub struct Spelling {
    /// The decimal mark of the numbers in text. A JSON number always has a point.
    pub decimal_mark: DecimalMark,
    /// The format of the times that are not ISO 8601.
    pub times: Option<TimeFormat>,
    /// The notation of bytes.
    pub bytes: Option<BytesFormat>,
}

/// The part of a [`Spelling`] that would settle the meaning of a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ambiguity {
    /// `1,234` may have a decimal comma, or a separator of thousands.
    DecimalMark,
    /// `02/01/2027` may begin with the day or the month.
    DateOrder,
    /// A number may count seconds, milliseconds or a spreadsheet's days.
    TimeUnit,
    /// `cafe` may be hexadecimal, Base64, or those four letters.
    Bytes,
}

/// The reason why a value was refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConversionError {
    /// The end of a sentence about the column, such as `must be an integer, not 1.5`.
    pub reason: String,
    /// Present if the value has several meanings. The reason then ends with a way to rewrite it.
    pub ambiguity: Option<Ambiguity>,
}

/// A [`ConversionError`] without its column and value.
enum Problem {
    WrongType,
    /// The clause that follows "which".
    Invalid(&'static str),
    Ambiguous(Ambiguity),
}

/// Returns the JSON that an application writes for `source` in this column.
///
/// # Errors
/// Fails if the value is not of the column's type, is ambiguous, or would lose a part.
pub fn convert<'a>(
    column: &ColumnInfo,
    source: Source<'a>,
    spelling: &Spelling,
) -> Result<Cow<'a, str>, ConversionError> {
    if let Source::Json(null @ "null") = source {
        let checked = check(column, null).map(|()| null.into());
        return checked.map_err(|reason| ConversionError { reason, ambiguity: None });
    }
    let converted = match (column.r#type, source) {
        (ColumnType::Integer | ColumnType::Unsigned, _) => {
            number::to_integer(column.r#type, source, spelling.decimal_mark)
        }
        (ColumnType::Float, _) => number::to_float(source, spelling.decimal_mark).map(Cow::Owned),
        (ColumnType::Decimal, _) => {
            number::to_decimal(column.notation, source, spelling.decimal_mark).map(Cow::Owned)
        }
        (ColumnType::Time, _) => {
            time::to_time(column.notation, source, spelling.times).map(Cow::Owned)
        }
        (ColumnType::Bytes, _) => {
            bytes::to_bytes(column.notation, source, spelling.bytes).map(Cow::Owned)
        }
        (ColumnType::Boolean, _) => to_boolean(source).map(Cow::Borrowed),
        (ColumnType::Text, _) if column.notation == Some(Notation::Uuid) => {
            to_uuid(source).map(Cow::Owned)
        }
        (ColumnType::Text, Source::Json(json)) if !json.starts_with('"') => Err(Problem::WrongType),
        (ColumnType::Json, Source::Text(text)) if is_json(text) => to_compact(text.trim()),
        (ColumnType::Json, Source::Text(_)) => Err(Problem::WrongType),
        (_, Source::Text(text)) => Ok(to_string(text).into()),
        (_, Source::Json(json)) => to_compact(json),
    };
    converted.map_err(|problem| problem.describe(column, source))
}

/// Returns the JSON for a value that a person has typed, which is to replace `stored`.
///
/// `null` and a string in double quotes are JSON in any column. Other text needs no quotes.
pub(super) fn convert_typed(
    column: &ColumnInfo,
    stored: Option<&str>,
    text: &str,
) -> Result<String, String> {
    // The tools print null so.
    if text == "NULL" {
        let reason =
            r#"cannot be NULL. Write null for no value, or "NULL" with its quotes for text"#;
        return Err(reason.to_owned());
    }
    let is_json = text.trim() == text && is_json(text);
    let stored = stored.filter(|json| *json != "null");
    let holds_string = stored.is_some_and(|json| json.starts_with('"'));
    let source = match column.r#type {
        _ if is_json && (text == "null" || text.starts_with('"')) => Source::Json(text),
        ColumnType::Time | ColumnType::Bytes if is_json && text.starts_with('[') => {
            Source::Json(text)
        }
        ColumnType::Unknown if holds_string => Source::Text(text),
        ColumnType::Unknown if is_json => Source::Json(text),
        ColumnType::Unknown if let Some(json) = stored => {
            let (json, text) = (abbreviate(json), abbreviate(text));
            return Err(format!(
                "holds {json}, and {text} is not JSON. To store a string, write it in double quotes"
            ));
        }
        _ => Source::Text(text),
    };
    // A person who types bytes means Base64, unless they have pasted a hash.
    let digits = text.trim_matches('"').trim_prefix("0x");
    let is_hexadecimal = digits.bytes().all(|byte| byte.is_ascii_hexdigit());
    let bytes = (!is_hexadecimal).then_some(BytesFormat::Base64);
    let converted = convert(column, source, &Spelling { bytes, ..Spelling::default() });
    converted.map(Cow::into_owned).map_err(|error| error.reason)
}

impl<'a> Source<'a> {
    /// Returns the text of a string, and any other JSON as it is.
    fn text(self) -> Result<Cow<'a, str>, Problem> {
        match self {
            Self::Json(json) if json.starts_with('"') && json.contains('\\') => {
                serde_json::from_str(json).map_err(|_| Problem::WrongType)
            }
            Self::Json(json) => Ok(json.strip_circumfix('"', '"').unwrap_or(json).into()),
            Self::Text(text) => Ok(text.into()),
        }
    }
}

impl Problem {
    fn describe(self, column: &ColumnInfo, source: Source<'_>) -> ConversionError {
        let value = match source {
            Source::Json(json) => json.to_owned(),
            Source::Text(text) if is_number(text) && is_json(text) => text.to_owned(),
            Source::Text(text) => to_string(text),
        };
        let value = abbreviate(&value);
        let (clause, ambiguity) = match self {
            Self::WrongType => {
                let reason = format!("must be {}, not {value}", describe_type(column));
                return ConversionError { reason, ambiguity: None };
            }
            Self::Ambiguous(ambiguity @ Ambiguity::TimeUnit) => {
                let (expected, clause) = (describe_type(column), ambiguity.describe());
                let reason = format!("must be {expected}, not {value}, which {clause}");
                return ConversionError { reason, ambiguity: Some(ambiguity) };
            }
            Self::Invalid(clause) => (clause, None),
            Self::Ambiguous(ambiguity) => (ambiguity.describe(), Some(ambiguity)),
        };
        ConversionError { reason: format!("is {value}, which {clause}"), ambiguity }
    }
}

impl Ambiguity {
    fn describe(self) -> &'static str {
        match self {
            Self::DecimalMark => {
                "may have a decimal comma or separators of thousands. Write it as in 1234.5"
            }
            Self::DateOrder => "may begin with the day or the month. Write it as in 2030-01-31",
            Self::TimeUnit => "has an unknown unit. Rewrite it",
            Self::Bytes => r"has bytes in an unknown notation. Write them as in \x00ff",
        }
    }
}

fn to_boolean(source: Source<'_>) -> Result<&'static str, Problem> {
    let text = source.text()?;
    let is_any = |words: [&str; 7]| words.iter().any(|it| text.trim().eq_ignore_ascii_case(it));
    if is_any(["true", "t", "1", "1.0", "yes", "y", "on"]) {
        Ok("true")
    } else if is_any(["false", "f", "0", "0.0", "no", "n", "off"]) {
        Ok("false")
    } else {
        Err(Problem::WrongType)
    }
}

fn to_uuid(source: Source<'_>) -> Result<String, Problem> {
    let uuid = Uuid::try_parse(source.text()?.trim()).map_err(|_| Problem::WrongType)?;
    Ok(format!("\"{uuid}\""))
}

/// Removes the whitespace and the needless escapes of valid JSON. Numbers keep their digits.
fn to_compact(json: &str) -> Result<Cow<'_, str>, Problem> {
    let has_whitespace = !json.starts_with('"') && json.bytes().any(|it| it.is_ascii_whitespace());
    if !has_whitespace && !json.contains('\\') {
        return Ok(json.into());
    }
    let mut compact = String::with_capacity(json.len());
    let mut rest = json;
    while let Some(start) = rest.find('"') {
        compact.extend(rest[..start].split_ascii_whitespace());
        let mut strings = Deserializer::from_str(&rest[start..]).into_iter::<String>();
        let Some(Ok(text)) = strings.next() else {
            return Err(Problem::Invalid(
                r"has half of a surrogate pair, such as \ud83d, and so is not Unicode. Remove it",
            ));
        };
        compact += &to_string(&text);
        rest = &rest[start + strings.byte_offset()..];
    }
    compact.extend(rest.split_ascii_whitespace());
    Ok(compact.into())
}

fn is_json(text: &str) -> bool {
    serde_json::from_str::<IgnoredAny>(text).is_ok()
}

/// Returns `text` as a JSON string.
fn to_string(text: &str) -> String {
    match text.bytes().any(|byte| byte < b' ' || byte == b'"' || byte == b'\\') {
        true => serde_json::Value::from(text).to_string(),
        false => ["\"", text, "\""].concat(),
    }
}
