//! Rate limiting for log messages about persistent conditions, and about frequent events.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Minimum interval between log messages with the same subject.
pub const LOG_REPEAT_INTERVAL: Duration = Duration::from_secs(300);
/// Maximum number of tracked subjects. Unidentified peers can influence subjects, so new ones are
/// suppressed beyond this limit until older ones expire.
const SUBJECTS_MAX: usize = 64;

/// Records when each subject was last logged.
#[derive(Debug, Default)]
pub struct LogThrottle(Mutex<HashMap<String, Instant>>);

impl LogThrottle {
    /// Returns whether `subject` should be logged now. If so, it is recorded as logged.
    pub fn should_log(&self, subject: impl Into<String>) -> bool {
        self.should_log_at(subject.into(), Instant::now())
    }

    fn should_log_at(&self, subject: String, now: Instant) -> bool {
        let mut logged_at = self.0.lock();
        logged_at.retain(|_, at| now - *at < LOG_REPEAT_INTERVAL);
        if logged_at.contains_key(&subject) || logged_at.len() >= SUBJECTS_MAX {
            return false;
        }
        logged_at.insert(subject, now);
        true
    }
}

/// Allows a number of lines in each period, and counts the others.
#[derive(Debug)]
pub struct LineLimiter {
    lines_max: u32,
    period: Duration,
    window: Mutex<Window>,
}

#[derive(Debug, Default)]
struct Window {
    start: Option<std::time::Instant>,
    logged: u32,
    suppressed: u64,
}

impl LineLimiter {
    /// Returns a limit of `lines_max` in each `period`.
    pub fn new(lines_max: u32, period: Duration) -> Self {
        Self { lines_max, period, window: Mutex::default() }
    }

    /// Returns `None` to suppress a line, or else the number of lines suppressed since the last one.
    pub fn admit(&self, now: std::time::Instant) -> Option<u64> {
        let mut window = self.window.lock();
        if window.start.is_none_or(|start| now - start >= self.period) {
            (window.start, window.logged) = (Some(now), 0);
        }
        if window.logged == self.lines_max {
            window.suppressed += 1;
            return None;
        }
        window.logged += 1;
        Some(std::mem::take(&mut window.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suppressed_lines_are_counted_in_the_next_line() {
        let (period, now) = (Duration::from_secs(1), std::time::Instant::now());
        let limiter = LineLimiter::new(10, period);
        assert_eq!((0..25).filter_map(|_| limiter.admit(now)).collect::<Vec<_>>(), [0; 10]);
        assert_eq!(limiter.admit(now + period), Some(15));
        assert_eq!(limiter.admit(now + period), Some(0));
    }

    #[test]
    fn logs_each_subject_once_per_interval_up_to_limit() {
        let (throttle, start) = (LogThrottle::default(), Instant::now());
        let should_log = |subject: usize, seconds| {
            throttle.should_log_at(subject.to_string(), start + Duration::from_secs(seconds))
        };
        assert!(should_log(1, 0) && should_log(2, 10));
        assert!(!should_log(1, 0) && !should_log(1, 299) && should_log(1, 300));
        assert!((3..=SUBJECTS_MAX).all(|subject| should_log(subject, 301)));
        assert!(
            !should_log(SUBJECTS_MAX + 1, 302),
            "unidentified peers must not be able to flood the log"
        );
        assert!(should_log(SUBJECTS_MAX + 1, 601));
    }
}
