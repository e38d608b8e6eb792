//! The rate limit on audit lines for denied requests.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Maximum number of denied requests logged per [`DENIALS_PERIOD`], so that unauthenticated clients
/// cannot flood the log.
const DENIALS_MAX: u32 = 10;
const DENIALS_PERIOD: Duration = Duration::from_secs(1);

/// Limits the rate of audit lines for denied requests.
#[derive(Default)]
pub(crate) struct DenialLimiter(Mutex<DenialWindow>);

#[derive(Default)]
struct DenialWindow {
    start: Option<Instant>,
    logged: u32,
    suppressed: u64,
}

impl DenialLimiter {
    /// Returns `None` to suppress a line, or else the number of lines suppressed since the last
    /// one.
    pub(super) fn admit(&self, now: Instant) -> Option<u64> {
        let mut window = self.0.lock();
        if window.start.is_none_or(|start| now - start >= DENIALS_PERIOD) {
            (window.start, window.logged) = (Some(now), 0);
        }
        if window.logged == DENIALS_MAX {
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
    fn suppressed_denials_are_counted_in_the_next_line() {
        let (limiter, now) = (DenialLimiter::default(), Instant::now());
        assert_eq!((0..25).filter_map(|_| limiter.admit(now)).collect::<Vec<_>>(), [0; 10]);
        assert_eq!(limiter.admit(now + DENIALS_PERIOD), Some(15));
        assert_eq!(limiter.admit(now + DENIALS_PERIOD), Some(0));
    }
}
