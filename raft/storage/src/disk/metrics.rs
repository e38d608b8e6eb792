//! Metrics for the disk that holds the data directory.

use hearthdb_monitoring::metrics::gauge;
use prometheus::{IntGauge, Registry};

/// Gauges for free disk space.
#[derive(Clone)]
pub struct DiskGauges {
    free_bytes: IntGauge,
}

impl DiskGauges {
    pub fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        let free_bytes = gauge(
            registry,
            "hearth_store_disk_free_bytes",
            "Free space on the disk that holds the data directory, in bytes.",
        )?;
        Ok(Self { free_bytes })
    }

    pub fn observe(&self, free_bytes: u64) {
        self.free_bytes.set(i64::try_from(free_bytes).unwrap_or(i64::MAX));
    }
}
