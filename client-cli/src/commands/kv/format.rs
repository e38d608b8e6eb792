//! Output formatting for keys and values.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use hearthdb_api::text::time::parse_time;
use hearthdb_model::terminal::escape_line;
use jiff::tz::TimeZone;
use serde::Serialize;

use crate::support::text::{format_count, format_size};

/// Maximum number of characters of a value shown in a table.
const PREVIEW_CHARS_MAX: usize = 60;

/// A value in JSON output: text if it is valid UTF-8, otherwise base64. Both fields are omitted if
/// there is no value.
#[derive(Serialize)]
pub(super) struct ValueOutput<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_base64: Option<String>,
}

impl<'a> ValueOutput<'a> {
    pub(super) fn new(bytes: Option<&'a [u8]>) -> Self {
        let value = bytes.and_then(|bytes| std::str::from_utf8(bytes).ok());
        let binary = bytes.filter(|_| value.is_none());
        Self { value, value_base64: binary.map(|bytes| BASE64.encode(bytes)) }
    }
}

/// Formats a value for a table: truncated text, or the size of a binary value.
pub(super) fn preview_value(bytes: &[u8]) -> String {
    let Ok(text) = std::str::from_utf8(bytes) else {
        return format!("({}, binary)", format_size(bytes.len() as u64));
    };
    let mut truncated: String =
        escape_line(&text.chars().take(PREVIEW_CHARS_MAX).collect::<String>());
    if text.chars().nth(PREVIEW_CHARS_MAX).is_some() {
        truncated.push('…');
    }
    truncated
}

/// Formats a number of keys, such as `1 key` or `3 keys`.
pub(super) fn format_key_count(count: u64) -> String {
    format_count(count, "key")
}

/// Formats an RFC 3339 time in the local time zone.
pub(super) fn format_local_time(time: Option<&str>, format: &str) -> String {
    let time = time.unwrap_or("unknown");
    let local = parse_time(time, None).map(|time| time.to_zoned_datetime(TimeZone::system()));
    local.map_or_else(|_| time.to_owned(), |time| time.strftime(format).to_string())
}

/// Converts a duration to milliseconds for JSON output.
pub(super) fn to_millis(time: Option<Duration>) -> Option<u64> {
    time.map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::preview_value;

    #[test]
    fn abbreviates_long_and_binary_values() {
        assert_eq!(preview_value(b"text"), "text");
        assert_eq!(preview_value("é\n".as_bytes()), "é\\n");
        assert_eq!(preview_value("é".repeat(60).as_bytes()), "é".repeat(60));
        assert_eq!(preview_value("é".repeat(61).as_bytes()), format!("{}…", "é".repeat(60)));
        assert_eq!(preview_value(&[0xff; 2048]), "(2.0 KiB, binary)");
    }
}
