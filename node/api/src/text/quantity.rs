//! Durations and sizes.

use std::time::Duration;

use bytesize::ByteSize;

/// Parses a duration such as `500ms`, `1.5h` or `1h 30min`. Only `0` needs no unit. A day has 24
/// hours, a month 30.44 days, and a year 365.25 days.
///
/// The units are humantime's, which also writes the durations in settings and stored schedules.
/// jiff gives months and years no fixed length, and refuses `1.5d` and `30s1m`.
///
/// # Errors
/// Returns the reason, with an example. It does not repeat `text`.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    const EXPECTED: &str = "expected a duration with a unit, such as 500ms, 10s, 1h30m or 7d";
    let mut rest = text.trim();
    if rest == "0" {
        return Ok(Duration::ZERO);
    }
    // One term at a time, because humantime reads `1 5s` as 15 seconds, and can panic in a sum.
    let mut total = Duration::ZERO;
    loop {
        let (number, tail) = rest.split_at(rest.find(char::is_alphabetic).ok_or(EXPECTED)?);
        let unit_end = tail.find(|c: char| !c.is_alphabetic()).unwrap_or(tail.len());
        let (unit, tail) = tail.split_at(unit_end);
        if number.trim().contains(char::is_whitespace) {
            return Err(EXPECTED.to_owned());
        }
        if unit == "M" {
            return Err("the unit M is ambiguous. Write m for minutes, or d for days".to_owned());
        }
        let term = humantime::parse_duration(&format!("{number}{unit}")).map_err(|_| EXPECTED)?;
        total = total.saturating_add(term);
        if total > Duration::from_millis(u64::MAX) {
            return Err("the duration is too long to count in milliseconds".to_owned());
        }
        rest = tail;
        if rest.is_empty() {
            return Ok(total);
        }
    }
}

/// Parses a size such as `64MiB`, `1.5 GB` or `4096` into bytes. `MB` and `M` are powers of 1,000,
/// and `MiB` and `Mi` of 1,024, in any letter case.
///
/// # Errors
/// Returns the reason, with an example. It does not repeat `text`.
pub fn parse_size(text: &str) -> Result<u64, String> {
    let text = text.trim();
    // bytesize reads `1.500` as one byte, and saturates instead of overflowing.
    let is_fraction_of_byte = text.contains('.') && !text.ends_with(char::is_alphabetic);
    match text.parse::<ByteSize>() {
        Ok(ByteSize(bytes)) if !is_fraction_of_byte && bytes < u64::MAX => Ok(bytes),
        _ => Err("expected a size such as 64MiB or 1.5GB, or a number of bytes".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_durations() {
        for (text, ms) in [
            ("0", 0),
            ("500ms", 500),
            (" 10 s\r", 10_000),
            ("30m", 1_800_000),
            ("1h30m", 5_400_000),
            ("1h 30min", 5_400_000),
            ("1.5 hours", 5_400_000),
            ("30s1m", 90_000),
            ("1.5d", 129_600_000),
            ("1w", 604_800_000),
            ("1month", 2_630_016_000),
            ("100y", 3_155_760_000_000),
        ] {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(ms)), "{text:?}");
        }
    }

    #[test]
    fn refuses_unclear_durations() {
        assert!(parse_duration("18446744073709551615s 1000ms").unwrap_err().contains("too long"));
        for text in ["", "s", "30", "1h30", "1H", "-1s", "1 5s", "1,5s", "5m ago"] {
            assert!(parse_duration(text).unwrap_err().starts_with("expected"), "{text:?}");
        }
        for text in ["30M", "30 M", "1h30M"] {
            assert!(parse_duration(text).unwrap_err().contains("m for minutes"), "{text:?}");
        }
    }

    #[test]
    fn parses_sizes() {
        for (text, bytes) in [
            ("4096", Some(4096)),
            ("64MiB\r", Some(64 << 20)),
            ("64 mi", Some(64 << 20)),
            ("1.5GB", Some(1_500_000_000)),
            ("2k", Some(2000)),
            ("1.500", None),
            ("1,5GB", None),
            ("-1", None),
            ("99EiB", None),
            ("", None),
        ] {
            assert_eq!(parse_size(text).ok(), bytes, "{text:?}");
        }
    }
}
