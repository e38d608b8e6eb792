//! The count of denied requests, and the rate limit on their audit lines.

use std::time::Duration;

use hearthdb_monitoring::log_throttle::LineLimiter;
use hearthdb_monitoring::metrics::counter_vec;
use prometheus::{IntCounterVec, Registry};

use crate::request::problem::Code;

/// The detail of the 401 for an anonymous client.
pub const NO_CREDENTIALS: &str = "no credentials were provided. Send a token as \
    Authorization: Bearer hearth_…, or a user and password";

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

/// Returns the limit on the audit lines of denied requests, so that unauthenticated clients cannot
/// flood the log.
pub(super) fn denial_limiter() -> LineLimiter {
    LineLimiter::new(10, Duration::from_secs(1))
}
