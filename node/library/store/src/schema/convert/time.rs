//! Dates and times. Other spellings are rewritten as ISO 8601, which the cast `::time` then reads, so
//! that an index can read every converted value.

use std::borrow::Cow;

use hearthdb_api::columns::Notation;
use hearthdb_model::index::Timestamp;
use serde_json::json;

use super::{Ambiguity, Problem, Source, to_string};

const MONTHS: [&str; 12] = [
    "january",
    "february",
    "march",
    "april",
    "may",
    "june",
    "july",
    "august",
    "september",
    "october",
    "november",
    "december",
];

/// The meaning of a time that is not ISO 8601.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TimeFormat {
    /// `02/01/2027` is in January.
    DayFirst,
    /// `02/01/2027` is in February.
    MonthFirst,
    /// A number counts the seconds since 1970.
    UnixSeconds,
    /// A number counts the milliseconds since 1970.
    UnixMilliseconds,
}

pub(super) fn to_time(
    notation: Option<Notation>,
    source: Source<'_>,
    format: Option<TimeFormat>,
) -> Result<String, Problem> {
    let text = source.text()?;
    let mut text = Cow::from(text.trim());
    if matches!(&*text, "infinity" | "-infinity") {
        return Ok(to_string(&text));
    }
    let timestamp = match Timestamp::parse(&text) {
        Some(timestamp) => timestamp,
        None => {
            text = to_iso(&text, format)?.into();
            Timestamp::parse(&text).ok_or(Problem::WrongType)?
        }
    };
    let numbers = timestamp.to_array();
    let (clock, offset) = numbers[2..].split_at(4);
    let length = match notation {
        Some(Notation::DateText | Notation::DateArray) if clock != [0; 4] => {
            return Err(Problem::Invalid(
                "has a time of day, but the column holds dates. Remove it",
            ));
        }
        Some(Notation::DateTimeText | Notation::DateTimeSpaced | Notation::DateTimeArray)
            if offset != [0; 3] =>
        {
            return Err(Problem::Invalid(
                "has an offset, but the column holds times without one. Remove it",
            ));
        }
        Some(Notation::DateArray) => 2,
        Some(Notation::DateTimeArray) => 6,
        Some(Notation::OffsetDateTimeArray) => 9,
        _ => {
            return Ok(match notation.and_then(|it| format_text(it, timestamp, &text)) {
                Some(formatted) => to_string(&formatted),
                None if text.starts_with('[') => String::from_iter(text.split_ascii_whitespace()),
                None => to_string(&text),
            });
        }
    };
    Ok(json!(numbers[..length]).to_string())
}

/// Returns `None` if the notation is unknown, or RFC 3339 cannot hold the time.
fn format_text(notation: Notation, timestamp: Timestamp, original: &str) -> Option<String> {
    let [year @ 1..=9999, _, hour, minute, second, nanosecond, offset_hours, offset_minutes, 0] =
        timestamp.to_array()[..]
    else {
        return None;
    };
    let (month, day) = timestamp.month_and_day()?;
    let date = format!("{year:04}-{month:02}-{day:02}");
    let sign = if offset_hours < 0 || offset_minutes < 0 { '-' } else { '+' };
    let offset = || format!("{sign}{:02}:{:02}", offset_hours.abs(), offset_minutes.abs());
    let (separator, zone, digits_min) = match notation {
        Notation::DateText => return Some(date),
        Notation::DateTimeText => ('T', String::new(), 0),
        Notation::OffsetDateTimeText if [offset_hours, offset_minutes] == [0, 0] => {
            ('T', "Z".to_owned(), 0)
        }
        Notation::OffsetDateTimeText => ('T', offset(), 0),
        Notation::DateTimeSpaced => (' ', String::new(), 1),
        Notation::OffsetDateTimeSpaced => (' ', format!(" {}:00", offset()), 1),
        _ => return None,
    };
    let fraction = format!("{nanosecond:09}");
    let with_digits = |digits: usize| {
        let (point, fraction) = (if digits > 0 { "." } else { "" }, &fraction[..digits]);
        format!("{date}{separator}{hour:02}:{minute:02}:{second:02}{point}{fraction}{zone}")
    };
    // jiff and time write the fewest digits, and chrono a multiple of three. Both stay unchanged.
    let digits = fraction.trim_end_matches('0').len();
    let by_chrono = digits.next_multiple_of(3);
    let is_by_chrono = by_chrono > digits && original == with_digits(by_chrono);
    Some(with_digits(if is_by_chrono { by_chrono } else { digits.max(digits_min) }))
}

/// Rewrites a Unix time, or a time as spreadsheets show it, such as `31/1/2030 2:00 PM`.
fn to_iso(text: &str, format: Option<TimeFormat>) -> Result<String, Problem> {
    let (integer, fraction) = text.split_once('.').unwrap_or((text, "0"));
    if integer.parse::<i64>().is_ok() && is_digits(fraction) {
        return from_unix(integer, fraction, format);
    }
    let Some((before_colon, after_colon)) = text.split_once(':') else {
        return to_iso_date(text, format);
    };
    let date = before_colon.trim_end_matches(|it: char| it.is_ascii_digit());
    let hour = two_digits(&before_colon[date.len()..]).ok_or(Problem::WrongType)?;
    let rest = after_colon.to_ascii_uppercase();
    let (hour, rest) = match (rest.strip_suffix("AM"), rest.strip_suffix("PM")) {
        (None, None) => (hour, &*rest),
        (Some(rest), _) if (1..=12).contains(&hour) => (hour % 12, rest),
        (_, Some(rest)) if (1..=12).contains(&hour) => (hour % 12 + 12, rest),
        _ => return Err(Problem::WrongType),
    };
    Ok(format!("{}T{hour:02}:{}", to_iso_date(date, format)?, rest.trim_end()))
}

fn to_iso_date(text: &str, format: Option<TimeFormat>) -> Result<String, Problem> {
    let parts = text.split(|it: char| it.is_whitespace() || "/-.,".contains(it));
    let [first, second, third] = Vec::from_iter(parts.filter(|part| !part.is_empty()))[..] else {
        return Err(Problem::WrongType);
    };
    let is_year = |text: &str| text.len() == 4 && is_digits(text);
    let (year, month, day) = match (two_digits(first), two_digits(second)) {
        (_, month) if is_year(first) => (first, month.or(month_of(second)), two_digits(third)),
        _ if two_digits(third).is_some() => {
            return Err(Problem::Invalid("has no century. Write the year with four digits"));
        }
        _ if !is_year(third) => return Err(Problem::WrongType),
        (None, day) => (third, month_of(first), day),
        (day, None) => (third, month_of(second), day),
        (Some(first), Some(second)) => {
            let is_day_first = match format {
                Some(TimeFormat::DayFirst) => true,
                Some(TimeFormat::MonthFirst) => false,
                _ if first == second || first.max(second) > 12 => first > second,
                _ => return Err(Problem::Ambiguous(Ambiguity::DateOrder)),
            };
            let (month, day) = if is_day_first { (second, first) } else { (first, second) };
            (third, Some(month), Some(day))
        }
    };
    let (month, day) = month.zip(day).ok_or(Problem::WrongType)?;
    Ok(format!("{year}-{month:02}-{day:02}"))
}

fn from_unix(integer: &str, fraction: &str, format: Option<TimeFormat>) -> Result<String, Problem> {
    let digits = match format {
        Some(TimeFormat::UnixSeconds) => 9,
        Some(TimeFormat::UnixMilliseconds) => 6,
        _ => return Err(Problem::Ambiguous(Ambiguity::TimeUnit)),
    };
    let nanoseconds = format!("{integer}{fraction:0<digits$.digits$}").parse().ok();
    let time = nanoseconds.and_then(|it| jiff::Timestamp::from_nanosecond(it).ok());
    time.map(|time| time.to_string())
        .ok_or(Problem::Invalid("is after the year 9999. Check its unit"))
}

/// Reads a month's English name, or at least its first three letters.
fn month_of(name: &str) -> Option<u8> {
    let name = name.to_ascii_lowercase();
    let mut months = (1..).zip(MONTHS);
    months.find(|(_, month)| name.len() >= 3 && month.starts_with(&name)).map(|(number, _)| number)
}

/// Reads one or two digits.
fn two_digits(text: &str) -> Option<u8> {
    text.parse().ok().filter(|_| text.len() <= 2 && is_digits(text))
}

fn is_digits(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_digit())
}
