//! Metrics for the log files.

use hearthdb_monitoring::metrics::gauge;
use prometheus::{IntGauge, Registry};

/// Gauges for the size of the log and for disk stalls.
#[derive(Clone)]
pub struct LogGauges {
    /// Set to 1 during a stall.
    pub fsync_stalled: IntGauge,
    bytes: IntGauge,
}

impl LogGauges {
    pub fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        Ok(Self {
            fsync_stalled: gauge(
                registry,
                "hearth_raft_fsync_stalled",
                "1 while a log fsync has been running for longer than storage.stall_timeout, \
                 otherwise 0.",
            )?,
            bytes: gauge(
                registry,
                "hearth_raft_log_bytes",
                "Size of the Raft log on disk, in bytes.",
            )?,
        })
    }

    pub fn observe(&self, disk_bytes: u64) {
        self.bytes.set(i64::try_from(disk_bytes).unwrap_or(i64::MAX));
    }
}
