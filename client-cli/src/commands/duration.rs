//! Durations on the command line.

use std::time::Duration;

pub(super) const DAY: Duration = Duration::from_secs(24 * 3600);

/// Reads durations such as `500ms`, `10s`, `1h30m` and `7d`. A number alone is seconds here. The server refuses one, and
/// is sent every duration with its unit. Zero is refused, and what is more than a year: what is added to a clock must not
/// overflow it.
pub(crate) fn parse(text: &str) -> Result<Duration, String> {
    match parse_long(text)? {
        duration if duration <= 365 * DAY => Ok(duration),
        _ => Err("must be at most a year".to_owned()),
    }
}

/// Like [`parse`], but accepts zero.
pub(crate) fn parse_or_zero(text: &str) -> Result<Duration, String> {
    let is_zero = text.trim().parse() == Ok(0_u64) || humantime::parse_duration(text) == Ok(Duration::ZERO);
    if is_zero { Ok(Duration::ZERO) } else { parse(text) }
}

/// Like [`parse`], but up to a hundred years, which is as long as a key may live.
pub(crate) fn parse_long(text: &str) -> Result<Duration, String> {
    let seconds = || text.trim().parse().ok().map(Duration::from_secs);
    match humantime::parse_duration(text).ok().or_else(seconds) {
        None => Err("expected a duration such as 500ms, 10s or 1h30m".to_owned()),
        Some(Duration::ZERO) => Err("must be more than zero".to_owned()),
        Some(duration) if duration <= 100 * 366 * DAY => Ok(duration),
        Some(_) => Err("must be at most 100 years".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::{parse, parse_long};

    #[test]
    fn durations_are_those_of_the_server_or_seconds() {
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
            ("99999999999999999999", None),
            ("9999999999h", None),
        ] {
            assert_eq!(parse(text).ok().map(|duration| duration.as_millis()), ms, "{text:?}");
        }
    }

    #[test]
    fn a_key_may_live_a_hundred_years() {
        assert_eq!(parse_long("36600d").unwrap().as_secs(), 36_600 * 24 * 3600);
        assert_eq!(parse_long("36601d").unwrap_err(), "must be at most 100 years");
        assert_eq!(parse("366d").unwrap_err(), "must be at most a year");
    }
}
