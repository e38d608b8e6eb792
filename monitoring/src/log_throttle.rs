//! Rate limiting for log messages about persistent conditions.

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

#[cfg(test)]
mod tests {
    use super::*;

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
