//! An in-memory buffer of recent log lines that clients can query.
//!
//! It is a ring buffer in which new lines evict the oldest. Lines are numbered, so that a client
//! that streams the log can detect how many it missed. The lock is held only to insert a line or to
//! clone the line pointers, never to copy or search text.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};
use std::time::{SystemTime, UNIX_EPOCH};

use parking_lot::{Mutex, MutexGuard};
use prometheus::{IntCounter, Registry};
use serde_json::Value;
use tracing::Level;

/// The text that precedes the timestamp in every line.
const LINE_PREFIX: &str = "{\"timestamp\":\"";
/// Length of a timestamp such as `2026-01-31T12:34:56.789012Z`, which sorts chronologically as
/// text.
const TIMESTAMP_BYTES: usize = 27;

/// Limits of the in-memory log buffer.
#[derive(Debug, Clone, Copy)]
pub struct RecentLogLimits {
    /// `log.recent_lines_max`: maximum number of lines.
    pub lines_max: usize,
    /// Maximum total size of the lines. Their shareable forms take about as much again.
    pub bytes_max: usize,
}

/// The most recent lines of this process's log, as JSON.
///
/// Invariant: the buffer never exceeds its limits on lines or bytes.
#[derive(Debug)]
pub struct RecentLogs {
    limits: RecentLogLimits,
    /// The time at which this process started logging, in µs since the Unix epoch. Distinguishes
    /// its lines from those of an earlier process.
    process_started_us: u64,
    /// Never held across a blocking operation.
    ring: Mutex<Ring>,
    /// Counter of evicted lines. Counting starts once it is registered.
    evicted_lines: OnceLock<IntCounter>,
}

#[derive(Debug, Default)]
struct Ring {
    lines: VecDeque<Arc<Entry>>,
    bytes: usize,
    /// The number of the next line, starting at 0.
    next_line: u64,
}

#[derive(Debug)]
struct Entry {
    level: Level,
    /// The line, including its trailing newline.
    json: Box<str>,
    /// The same line without users' data.
    shareable: Box<str>,
}

/// A position between two lines of one process's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogPosition {
    /// The time at which the process started logging, in µs since the Unix epoch, which identifies
    /// it.
    pub process_started_us: u64,
    /// The number of the first line after this position.
    pub next_line: u64,
}

/// A query for log lines.
#[derive(Debug, Clone, Copy)]
pub struct LogQuery<'a> {
    /// If set, selects the oldest lines after this position. Otherwise, selects the newest lines.
    pub after: Option<LogPosition>,
    /// The minimum severity.
    pub level: Level,
    /// Selects only lines at or after this time, given in the lines' timestamp format.
    pub since: Option<&'a str>,
    /// Selects only lines with this `request_id`.
    pub request_id: Option<&'a str>,
    /// Maximum number of lines.
    pub lines_max: usize,
    /// Maximum total size in bytes. The first line is returned even if it is larger.
    pub bytes_max: usize,
}

/// The result of a query: lines in the order in which they were logged.
#[derive(Debug, PartialEq, Eq)]
pub struct LogSelection {
    /// JSON lines, each with a trailing newline.
    pub lines: String,
    /// The position after the last line that was scanned.
    pub position: LogPosition,
    /// Number of lines after [`LogQuery::after`] that were evicted. They may or may not have
    /// matched the query.
    pub missed: u64,
}

impl RecentLogs {
    /// Returns an empty buffer.
    pub fn new(limits: RecentLogLimits) -> Self {
        let process = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros();
        let process = u64::try_from(process).unwrap_or(u64::MAX);
        Self {
            limits,
            process_started_us: process,
            ring: Mutex::default(),
            evicted_lines: OnceLock::new(),
        }
    }

    /// Registers `hearth_log_recent_dropped_total`.
    pub(super) fn register(&self, registry: &Registry) -> Result<(), prometheus::Error> {
        let help = "Number of log lines evicted from the in-memory buffer by newer lines.";
        let dropped = IntCounter::new("hearth_log_recent_dropped_total", help)?;
        registry.register(Box::new(self.evicted_lines.get_or_init(|| dropped).clone()))
    }

    fn ring(&self) -> MutexGuard<'_, Ring> {
        self.ring.lock()
    }

    /// Appends one line and its shareable form, each including its trailing newline.
    pub(super) fn push(&self, level: Level, json: &str, shareable: &str) {
        let entry = Arc::new(Entry { level, json: json.into(), shareable: shareable.into() });
        let mut evicted = Vec::new();
        let mut ring = self.ring();
        ring.bytes += entry.json.len();
        ring.next_line += 1;
        ring.lines.push_back(entry);
        while ring.lines.len() > self.limits.lines_max || ring.bytes > self.limits.bytes_max {
            let Some(oldest) = ring.lines.pop_front() else {
                break;
            };
            ring.bytes -= oldest.json.len();
            evicted.push(oldest);
        }
        drop(ring);
        if let Some(dropped) = self.evicted_lines.get() {
            dropped.inc_by(evicted.len() as u64);
        }
    }

    /// Returns all buffered lines, without any text that could be a key, a value or a secret. That
    /// includes the messages and fields of the application.
    pub fn shareable(&self) -> String {
        let lines = Vec::from_iter(self.ring().lines.iter().cloned());
        lines.iter().map(|entry| &*entry.shareable).collect()
    }

    /// Returns the buffered lines that match `query`.
    pub fn select(&self, query: &LogQuery<'_>) -> LogSelection {
        let (lines, next) = {
            let ring = self.ring();
            (ring.lines.iter().cloned().collect::<Vec<_>>(), ring.next_line)
        };
        let first = next - lines.len() as u64;
        // If the position is from another process, all lines are new.
        let after = query.after.map(|after| {
            if after.process_started_us == self.process_started_us { after.next_line } else { 0 }
        });
        let begin = after.unwrap_or(first).clamp(first, next);
        let missed = after.map_or(0, |after| begin.saturating_sub(after));
        let request_id_field =
            query.request_id.map(|id| format!(",\"request_id\":{}", Value::from(id)));
        let is_match = |entry: &Entry| {
            entry.level <= query.level
                && query.since.is_none_or(|since| timestamp(&entry.json) >= since)
                // Quotes inside a value are escaped, so this can only match the field itself.
                && request_id_field.as_ref().is_none_or(|request_id_field| entry.json.contains(request_id_field))
        };
        let numbered = lines.iter().enumerate().map(|(index, entry)| (first + index as u64, entry));
        let numbered = numbered.filter(|(number, _)| *number >= begin);
        let found = numbered
            .filter(|(_, entry)| is_match(entry))
            .map(|(number, entry)| (number, &*entry.json));
        let mut position =
            LogPosition { process_started_us: self.process_started_us, next_line: next };
        let lines = if after.is_some() {
            let (lines, rest) = query.take_within_limits(found);
            // The next query returns the rest.
            position.next_line = rest.unwrap_or(next);
            lines.concat()
        } else {
            let (mut lines, _) = query.take_within_limits(found.rev());
            lines.reverse();
            lines.concat()
        };
        LogSelection { lines, position, missed }
    }
}

impl LogQuery<'_> {
    /// Returns the leading `lines` that fit within the limits, and the number of the first line
    /// that does not.
    fn take_within_limits<'a>(
        &self,
        lines: impl Iterator<Item = (u64, &'a str)>,
    ) -> (Vec<&'a str>, Option<u64>) {
        let (mut taken, mut bytes) = (Vec::new(), 0);
        for (number, line) in lines {
            bytes += line.len();
            if taken.len() == self.lines_max || (bytes > self.bytes_max && !taken.is_empty()) {
                return (taken, Some(number));
            }
            taken.push(line);
        }
        (taken, None)
    }
}

/// Returns the timestamp of a JSON line, which sorts chronologically as text, or an empty string if
/// `line` is not a log line.
pub fn timestamp(line: &str) -> &str {
    line.strip_prefix(LINE_PREFIX).and_then(|rest| rest.get(..TIMESTAMP_BYTES)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn recent(lines_max: usize, bytes_max: usize) -> RecentLogs {
        RecentLogs::new(RecentLogLimits { lines_max, bytes_max })
    }

    /// Returns a line whose timestamp has the given seconds value.
    fn line(second: u64, rest: &str) -> String {
        format!("{LINE_PREFIX}2026-01-31T12:34:{second:02}.000000Z\"{rest}}}\n")
    }

    const ALL: LogQuery<'_> = LogQuery {
        after: None,
        level: Level::TRACE,
        since: None,
        request_id: None,
        lines_max: usize::MAX,
        bytes_max: usize::MAX,
    };

    /// Returns the seconds values of the selected lines.
    fn seconds(selected: &LogSelection) -> Vec<u64> {
        selected.lines.lines().map(|line| timestamp(line)[17..19].parse().unwrap()).collect()
    }

    #[test]
    fn evicts_and_counts_oldest_lines() {
        let registry = Registry::new();
        let by_count = recent(3, usize::MAX);
        by_count.register(&registry).unwrap();
        (0..5).for_each(|second| by_count.push(Level::INFO, &line(second, ""), ""));
        assert_eq!(seconds(&by_count.select(&ALL)), [2, 3, 4]);
        let metrics = crate::registry::encode(&registry).unwrap();
        assert!(metrics.contains("hearth_log_recent_dropped_total 2\n"), "{metrics}");

        let by_bytes = recent(usize::MAX, 2 * line(0, "").len());
        (0..5).for_each(|second| by_bytes.push(Level::INFO, &line(second, ""), ""));
        assert_eq!(seconds(&by_bytes.select(&ALL)), [3, 4]);
        by_bytes.push(Level::INFO, &line(5, &"x".repeat(1000)), "");
        assert_eq!(
            seconds(&by_bytes.select(&ALL)),
            [0; 0],
            "a line larger than the buffer is evicted too"
        );
    }

    #[test]
    fn filters_by_level_time_and_request_id() {
        let recent = recent(10, usize::MAX);
        recent.push(Level::DEBUG, &line(0, ",\"request_id\":\"a\""), "");
        recent.push(Level::WARN, &line(1, ",\"request_id\":\"a\""), "");
        recent.push(Level::INFO, &line(2, ",\"message\":\",\\\"request_id\\\":\\\"a\\\"\""), "");
        recent.push(Level::ERROR, &line(3, ",\"request_id\":\"ab\""), "");
        for (query, expected) in [
            (LogQuery { level: Level::INFO, ..ALL }, &[1, 2, 3][..]),
            (LogQuery { level: Level::ERROR, ..ALL }, &[3]),
            (LogQuery { since: Some("2026-01-31T12:34:02"), ..ALL }, &[2, 3]),
            (LogQuery { request_id: Some("a"), ..ALL }, &[0, 1]),
            // The newest lines are selected, and at least one.
            (LogQuery { lines_max: 2, ..ALL }, &[2, 3]),
            (LogQuery { bytes_max: 1, ..ALL }, &[3]),
        ] {
            assert_eq!(seconds(&recent.select(&query)), expected, "{query:?}");
        }
    }

    #[test]
    fn resuming_returns_each_line_once_and_counts_missed() {
        let recent = recent(4, usize::MAX);
        (0..3).for_each(|second| recent.push(Level::INFO, &line(second, ""), ""));
        let first = recent.select(&ALL);
        let resume =
            |after, lines_max| recent.select(&LogQuery { after: Some(after), lines_max, ..ALL });
        assert_eq!(seconds(&resume(first.position, 9)), [0; 0]);
        (3..6).for_each(|second| recent.push(Level::INFO, &line(second, ""), ""));
        let second = resume(first.position, 2);
        assert_eq!(
            (seconds(&second), second.missed),
            (vec![3, 4], 0),
            "the oldest lines come first"
        );
        assert_eq!(seconds(&resume(second.position, 2)), [5]);
        (6..12).for_each(|second| recent.push(Level::INFO, &line(second, ""), ""));
        let late = resume(second.position, 9);
        assert_eq!((seconds(&late), late.missed), (vec![8, 9, 10, 11], 3));
        let other = resume(LogPosition { process_started_us: 0, next_line: 99 }, 9);
        assert_eq!(
            (seconds(&other), other.missed),
            (vec![8, 9, 10, 11], 8),
            "a position from another process restarts at the beginning"
        );
    }
}
