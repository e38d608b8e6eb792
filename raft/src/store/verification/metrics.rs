//! Metrics for state verification.

use std::time::Duration;

use hearthdb_monitoring::metrics::{counter_vec, gauge, histogram};
use prometheus::{Histogram, IntCounterVec, IntGauge, Registry};

use crate::store::verification::verdict::{Finding, Verification};

/// Metrics for the verifications run by this node, and for its own quarantine status.
#[derive(Clone)]
pub(in crate::store) struct VerifyMetrics {
    verifications: IntCounterVec,
    duration_seconds: Histogram,
    last_verified_unix_seconds: IntGauge,
    pub(crate) quarantined: IntGauge,
}

impl VerifyMetrics {
    pub(in crate::store) fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        let verifications = counter_vec(
            registry,
            "hearth_store_verifications_total",
            "Number of state verifications run by this node, by result: equal, different or \
             incomplete.",
            &["result"],
        )?;
        for result in ["equal", "different", "incomplete"] {
            // Initialize each series to zero. Otherwise, its first increment would not register as
            // an increase.
            verifications.with_label_values(&[result]);
        }
        Ok(Self {
            verifications,
            duration_seconds: histogram(
                registry,
                "hearth_store_verify_duration_seconds",
                "Time from writing the hash-check entry until every member was compared or timed \
                 out.",
                prometheus::exponential_buckets(0.01, 2.0, 16)?,
            )?,
            last_verified_unix_seconds: gauge(
                registry,
                "hearth_store_verified_timestamp_seconds",
                "Unix time at which this node last found the state of all members equal, or 0 if \
                 it never has.",
            )?,
            quarantined: gauge(
                registry,
                "hearth_store_quarantined",
                "1 if this node is permanently out of service because its data differs from the \
                 majority's, 0 otherwise.",
            )?,
        })
    }

    pub(crate) fn observe(&self, verification: &Verification, elapsed: Duration) {
        let findings = || verification.members.iter().map(|member| &member.finding);
        let result = if findings().any(Finding::may_be_corrupt) {
            "different"
        } else if findings().all(|finding| *finding == Finding::Equal) {
            self.last_verified_unix_seconds.set(
                i64::try_from(crate::clock::cluster_clock::wall_clock_ms() / 1000)
                    .unwrap_or(i64::MAX),
            );
            "equal"
        } else {
            "incomplete"
        };
        self.verifications.with_label_values(&[result]).inc();
        self.duration_seconds.observe(elapsed.as_secs_f64());
    }
}
