//! Durations on the command line.

use std::time::Duration;

use hearthdb_api::text::quantity::parse_duration;

pub(crate) const DAY: Duration = Duration::from_secs(24 * 3600);

/// Parses a duration such as `500ms`, `10s`, `1h30m` or `7d`. A bare number means seconds. The
/// server rejects bare numbers, so durations are always sent with a unit. Rejects zero, and
/// anything over a year so that adding the duration to a clock cannot overflow.
pub(crate) fn parse(text: &str) -> Result<Duration, String> {
    match parse_long(text)? {
        duration if duration <= 365 * DAY => Ok(duration),
        _ => Err("must be at most one year".to_owned()),
    }
}

/// Like [`parse`], but accepts zero.
pub(crate) fn parse_or_zero(text: &str) -> Result<Duration, String> {
    if parse_any(text)?.is_zero() { Ok(Duration::ZERO) } else { parse(text) }
}

/// Like [`parse`], but accepts up to 100 years, the maximum TTL of a key.
pub(crate) fn parse_long(text: &str) -> Result<Duration, String> {
    match parse_any(text)? {
        Duration::ZERO => Err("must be greater than zero".to_owned()),
        duration if duration <= 100 * 366 * DAY => Ok(duration),
        _ => Err("must be at most 100 years".to_owned()),
    }
}

fn parse_any(text: &str) -> Result<Duration, String> {
    text.trim().parse().map(Duration::from_secs).or_else(|_| parse_duration(text))
}

#[cfg(test)]
mod tests {
    use super::{parse, parse_long};

    #[test]
    fn parses_durations_and_bare_seconds() {
        for (text, ms) in [
            ("500ms", Some(500)),
            ("10s", Some(10_000)),
            ("3", Some(3000)),
            ("2m", Some(120_000)),
            ("1h30m", Some(5_400_000)),
            ("1h 30min", Some(5_400_000)),
            ("365d", Some(31_536_000_000)),
            ("366d", None),
            ("0s", None),
            ("0", None),
            ("", None),
            ("s", None),
            ("-1s", None),
            ("soon", None),
            ("30M", None),
            ("99999999999999999999", None),
            ("9999999999h", None),
        ] {
            assert_eq!(parse(text).ok().map(|duration| duration.as_millis()), ms, "{text:?}");
        }
    }

    #[test]
    fn long_durations_are_limited_to_100_years() {
        assert_eq!(parse_long("36600d").unwrap().as_secs(), 36_600 * 24 * 3600);
        assert_eq!(parse_long("36601d").unwrap_err(), "must be at most 100 years");
        assert_eq!(parse("366d").unwrap_err(), "must be at most one year");
    }
}
