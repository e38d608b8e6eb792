//! Durations and revisions in query parameters, request bodies and headers.

use std::time::Duration;

/// Formats a duration for the server, such as `1500ms`, rounding up to a whole millisecond.
pub fn format_ms(duration: Duration) -> String {
    format!("{}ms", duration.as_nanos().div_ceil(1_000_000))
}

/// Parses a duration such as `1500ms` from a header value.
pub(crate) fn parse_ms(text: &str) -> Option<Duration> {
    text.strip_suffix("ms")?.parse().ok().map(Duration::from_millis)
}

/// Returns the store revision reported in the response headers, if any.
#[doc(hidden)]
pub fn store_revision(headers: &hyper::HeaderMap) -> Option<u64> {
    headers.get(hearthdb_api::headers::HEARTH_REVISION)?.to_str().ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{format_ms, parse_ms};

    #[test]
    fn durations_are_milliseconds() {
        assert_eq!(format_ms(Duration::from_micros(1500)), "2ms");
        assert_eq!(parse_ms("1500ms"), Some(Duration::from_millis(1500)));
        assert_eq!((parse_ms("1500"), parse_ms("xms"), parse_ms("")), (None, None, None));
    }
}
