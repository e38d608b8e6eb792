//! Metrics for the disk that holds the data directory.

use prometheus::{IntGauge, Registry};

use crate::telemetry::metrics::gauge;

/// Gauges for free disk space.
#[derive(Clone)]
pub(crate) struct DiskGauges {
    free_bytes: IntGauge,
}

impl DiskGauges {
    pub(crate) fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        let free_bytes = gauge(
            registry,
            "hearth_store_disk_free_bytes",
            "Free space on the disk that holds the data directory, in bytes.",
        )?;
        Ok(Self { free_bytes })
    }

    pub(crate) fn observe(&self, free_bytes: u64) {
        self.free_bytes.set(i64::try_from(free_bytes).unwrap_or(i64::MAX));
    }
}
