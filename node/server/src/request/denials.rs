//! The count of denied requests, and the rate limit on their audit lines.

use std::time::{Duration, Instant};

use hearthdb_monitoring::metrics::counter_vec;
use parking_lot::Mutex;
use prometheus::{IntCounterVec, Registry};

use crate::request::problem::Code;

/// The detail of the 401 for an anonymous client.
pub const NO_CREDENTIALS: &str = "no credentials were provided. Send a token as \
    Authorization: Bearer hearth_…, or a user and password";

/// Maximum number of denied requests logged per [`DENIALS_PERIOD`], so that unauthenticated clients
/// cannot flood the log.
const DENIALS_MAX: u32 = 10;
const DENIALS_PERIOD: Duration = Duration::from_secs(1);

/// Counts denied requests by reason.
pub(crate) struct DenialCounter(IntCounterVec);

impl DenialCounter {
    pub(super) fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        let help = "Number of denied requests by reason: missing (no credentials), wrong (unknown or \
            expired credentials), too_many (rate limited after repeated failures) or \
            forbidden (insufficient role or key prefix).";
        let counter = counter_vec(registry, "hearth_http_denied_total", help, &["reason"])?;
        for reason in ["missing", "wrong", "too_many", "forbidden"] {
            counter.with_label_values(&[reason]);
        }
        Ok(Self(counter))
    }

    /// Counts an error if it is a denial.
    pub(super) fn record(&self, code: Option<Code>, detail: &str) {
        let reason = match code {
            Some(Code::Unauthenticated) if detail == NO_CREDENTIALS => "missing",
            Some(Code::Unauthenticated) => "wrong",
            Some(Code::TooManyAttempts) => "too_many",
            Some(Code::Forbidden) => "forbidden",
            _ => return,
        };
        self.0.with_label_values(&[reason]).inc();
    }
}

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
