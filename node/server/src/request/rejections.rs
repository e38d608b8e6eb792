//! Limits that cause requests to be rejected, and a rejection counter for each.

use hearthdb_monitoring::metrics::counter_vec;
use prometheus::{IntCounter, Registry};

/// Declares [`Limit`] from a table of variants and their configuration keys.
macro_rules! limits {
    ($($variant:ident $key:literal)*) => {
        /// Configured limit that a request exceeded.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum Limit { $($variant),* }

        impl Limit {
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// Returns the configuration key that sets this limit.
            pub fn key(self) -> &'static str {
                match self { $(Self::$variant => $key),* }
            }
        }
    };
}

limits! {
    AppConnections   "app.connections_max"
    CpuWaiting       "compute.cpu.queue_max"
    ProgramsWaiting  "compute.local_program.queue_max"
    BufferBytes      "http.buffer_bytes_max"
    BulkShare        "http.bulk_share_percent"
    Connections      "http.connections_max"
    Headers          "http.headers_max"
    Reads            "http.reads_max"
    UriBytes         "http.uri_bytes_max"
    Writes           "http.writes_max"
    // Also covers `idempotency.keys_max`, which is rarely set.
    IdempotencyBytes "idempotency.bytes_max"
    LogReaders       "log.readers_max"
    MemoryReserve    "memory.reserve"
    Proposals        "raft.proposals_max"
    DataBytes        "storage.data_bytes_max"
    DiskFree         "storage.disk_free_min"
    MemoryBytes      "storage.memory_bytes_max"
    Streams          "watch.streams_max"
}

/// Counts rejected requests by limit.
pub(crate) struct RejectionCounters([IntCounter; Limit::ALL.len()]);

impl RejectionCounters {
    pub(super) fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        let rejected = counter_vec(
            registry,
            "hearth_http_rejected_total",
            "Number of requests rejected because of a limit, by configuration key. If the \
             leader rejected the request, the key refers to the leader's configuration. \
             The limits of headers, URIs, the `/cpu` queue and the memory reserve are fixed.",
            &["key"],
        )?;
        // Create all counters up front, so that rates start at zero and no label lookup is needed
        // later.
        Ok(Self(std::array::from_fn(|limit| {
            rejected.with_label_values(&[Limit::ALL[limit].key()])
        })))
    }

    /// Counts a response if a `limit` caused it.
    pub fn record(&self, limit: Option<Limit>) {
        if let Some(limit) = limit {
            self.0[limit as usize].inc();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_limit_has_a_counter() {
        let counters = RejectionCounters::register(&Registry::new()).unwrap();
        for (times, limit) in (1..).zip(Limit::ALL) {
            (0..times).for_each(|_| counters.record(Some(*limit)));
        }
        let counts: Vec<u64> = counters.0.iter().map(IntCounter::get).collect();
        assert!(counts.iter().copied().eq(1..=Limit::ALL.len() as u64), "{counts:?}");
    }
}
