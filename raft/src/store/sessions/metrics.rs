//! Metrics for sessions.

use hearthdb_monitoring::metrics::{counter, gauge};
use prometheus::{IntCounter, IntGauge, Registry};

/// Metrics that the leader reports for sessions.
pub(crate) struct SessionMetrics {
    pub(super) sessions: IntGauge,
    pub(super) renewed_sessions: IntCounter,
    pub(super) expired_sessions: IntCounter,
}

impl SessionMetrics {
    pub(crate) fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        Ok(Self {
            sessions: gauge(
                registry,
                "hearth_sessions",
                "Number of sessions in the cluster. Reported by the leader; 0 on other nodes.",
            )?,
            renewed_sessions: counter(
                registry,
                "hearth_sessions_renewed_total",
                "Number of session renewals that this node handled as the leader.",
            )?,
            expired_sessions: counter(
                registry,
                "hearth_sessions_expired_total",
                "Number of sessions that this node expired as the leader because they were not \
                 renewed within their TTL.",
            )?,
        })
    }
}
