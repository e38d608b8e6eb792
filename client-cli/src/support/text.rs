//! Human-readable formatting of text, sizes and durations.

use std::time::Duration;

/// Formats a count with a noun that has a regular plural: `1 key`, `2 keys`.
pub(crate) fn format_count(count: u64, noun: &str) -> String {
    let suffix = if count == 1 { "" } else { "s" };
    format!("{count} {noun}{suffix}")
}

/// Ends `text` with an ellipsis if it has over `chars_max` characters.
pub(crate) fn shorten(text: &str, chars_max: usize) -> String {
    if text.chars().count() <= chars_max {
        return text.to_owned();
    }
    text.chars().take(chars_max - 1).chain(['…']).collect()
}

/// Formats a byte count in the largest binary unit that fits: `0 B`, `1.5 KiB`, `40.1 GiB`.
pub(crate) fn format_size(bytes: u64) -> String {
    bytesize::ByteSize(bytes).display().iec().to_string()
}

/// Formats a TTL in a suitable unit: `29.5 s`, `60 min`, `7 d`. Returns an empty string for `None`.
pub(crate) fn format_ttl(time: Option<Duration>) -> String {
    const MINUTE: f64 = 60.0;
    const HOUR: f64 = 60.0 * MINUTE;
    const DAY: f64 = 24.0 * HOUR;
    match time.map(|time| time.as_secs_f64()) {
        None => String::new(),
        Some(seconds) if seconds < 2.0 * MINUTE => format!("{seconds:.1} s"),
        Some(seconds) if seconds < 2.0 * HOUR => format!("{:.0} min", seconds / MINUTE),
        Some(seconds) if seconds < 2.0 * DAY => format!("{:.0} h", seconds / HOUR),
        Some(seconds) => format!("{:.0} d", seconds / DAY),
    }
}

/// Formats milliseconds since the Unix epoch in RFC 3339, unless that cannot express them.
pub fn format_time_ms(time_ms: u64) -> Option<String> {
    /// The start of the year 10000.
    const TIME_MS_END: u64 = 253_402_300_800_000;
    let time =
        (time_ms < TIME_MS_END).then(|| std::time::UNIX_EPOCH + Duration::from_millis(time_ms))?;
    Some(humantime::format_rfc3339_seconds(time).to_string())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{format_size, format_ttl, shorten};

    #[test]
    fn shortens_by_characters() {
        assert_eq!(["äöü", "äöüß"].map(|text| shorten(text, 3)), ["äöü", "äö…"]);
    }

    #[test]
    fn formats_ttl_in_suitable_unit() {
        for (ms, expected) in [
            (400, "0.4 s"),
            (29_512, "29.5 s"),
            (119_000, "119.0 s"),
            (120_000, "2 min"),
            (3_599_500, "60 min"),
            (86_399_900, "24 h"),
            (604_799_900, "7 d"),
        ] {
            assert_eq!(format_ttl(Some(Duration::from_millis(ms))), expected, "{ms}");
        }
        assert_eq!(format_ttl(None), "");
    }

    #[test]
    fn sizes_have_one_decimal() {
        for (bytes, expected) in [
            (0, "0 B"),
            (1023, "1023 B"),
            (1024, "1.0 KiB"),
            (1536, "1.5 KiB"),
            ((1 << 20) - 1, "1.0 MiB"),
            (1 << 20, "1.0 MiB"),
            (43_056_000_000, "40.1 GiB"),
            (u64::MAX, "16.0 EiB"),
        ] {
            assert_eq!(format_size(bytes), expected, "{bytes}");
        }
    }
}
