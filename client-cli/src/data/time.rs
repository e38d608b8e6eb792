//! Writes a time in UTC, from any form that the cast `::time` reads.

use std::fmt::Write;

use chrono::{DateTime, Datelike, Timelike};
use hearthdb_model::index::Timestamp;

/// The text of a time. In each, a date stays `2030-01-31`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TimeStyle {
    /// `2030-01-31T14:00:00.5Z`, as PostgreSQL reads it.
    Rfc3339,
    /// `2030-01-31 14:00:00.5`, like SQLite's `datetime()`. This text sorts like its instant.
    Sqlite,
}

/// Returns whether a valid time has no time of day. As an array, it then has two numbers.
pub(super) fn is_date(text: &str) -> bool {
    !text.contains(':') && text.matches(',').count() <= 1
}

/// Returns `None` unless `text` is a finite time.
pub(crate) fn format_utc(text: &str, style: TimeStyle) -> Option<String> {
    let (seconds, nanoseconds) = Timestamp::parse(text)?.to_unix()?;
    let time = DateTime::from_timestamp(seconds, nanoseconds)?;
    let (is_common_era, year) = time.year_ce();
    let mut formatted = format!("{year:04}-{:02}-{:02}", time.month(), time.day());
    if !is_date(text) {
        let (separator, zone) = if style == TimeStyle::Rfc3339 { ('T', "Z") } else { (' ', "") };
        // Neither SQLite nor PostgreSQL has leap seconds.
        let fraction = format!(".{:09}", nanoseconds.min(999_999_999));
        let fraction = fraction.trim_end_matches('0').trim_end_matches('.');
        let (hour, minute, second) = (time.hour(), time.minute(), time.second());
        write!(formatted, "{separator}{hour:02}:{minute:02}:{second:02}{fraction}{zone}").ok()?;
    }
    Some(if is_common_era { formatted } else { formatted + " BC" })
}
