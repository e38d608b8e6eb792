//! Writes a time as text, from any form that the cast `::time` reads.

use std::fmt::Write;

use chrono::{DateTime, Datelike, Timelike};
use hearthdb_model::index::Timestamp;

/// Returns whether a valid time has no time of day. As an array, it then has two numbers.
pub(crate) fn is_date(text: &str) -> bool {
    !text.contains(':') && text.matches(',').count() <= 1
}

/// Returns text such as `2030-01-31T14:00:00.5Z` or `2030-01-31`, as PostgreSQL reads it, or `None`
/// unless `text` is a finite time.
pub(crate) fn format_utc(text: &str) -> Option<String> {
    let (seconds, nanoseconds) = Timestamp::parse(text)?.to_unix()?;
    let time = DateTime::from_timestamp(seconds, nanoseconds)?;
    let (is_common_era, year) = time.year_ce();
    let mut formatted = format!("{year:04}-{:02}-{:02}", time.month(), time.day());
    if !is_date(text) {
        // PostgreSQL has no leap seconds.
        let fraction = format!(".{:09}", nanoseconds.min(999_999_999));
        let fraction = fraction.trim_end_matches('0').trim_end_matches('.');
        let (hour, minute, second) = (time.hour(), time.minute(), time.second());
        write!(formatted, "T{hour:02}:{minute:02}:{second:02}{fraction}Z").ok()?;
    }
    Some(if is_common_era { formatted } else { formatted + " BC" })
}

/// Returns text with the same offset for a time that is stored as an array, such as
/// `2030-01-31T15:00:00+01:00`.
pub(crate) fn format_array_time(json: &str) -> Option<String> {
    let numbers = Timestamp::parse(json)?.to_array();
    let (local, &[hours, minutes, seconds]) = numbers.split_last_chunk()?;
    if [hours, minutes, seconds] == [0; 3] {
        return format_utc(json);
    }
    let sign = if hours < 0 || minutes < 0 || seconds < 0 { '-' } else { '+' };
    let offset = format!("{sign}{:02}:{:02}:{:02}", hours.abs(), minutes.abs(), seconds.abs());
    let local = format_utc(&serde_json::to_string(local).ok()?)?;
    Some(local.replace('Z', offset.trim_suffix(":00")))
}
