//! Metrics for the state and its checkpoints.

use std::sync::atomic::{AtomicU64, Ordering};

use hearthdb_monitoring::metrics::{counter, gauge, histogram};
use hearthdb_state::state::contents::State;
use hearthdb_state::state::history::History;
use hearthdb_state::value_log::ValueDirectory;
use prometheus::{Gauge, Histogram, IntCounter, IntGauge, Registry};

/// Metrics for the state machine and its checkpoints.
#[derive(Clone)]
pub(crate) struct StateMetrics {
    pub(crate) apply_batch_entries: Histogram,
    pub(crate) snapshot_installs: IntCounter,
    pub(crate) checkpoint_duration_seconds: Histogram,
    pub(crate) checkpoint_written_unix_seconds: IntGauge,
    pub(crate) expired_keys: IntCounter,
    pub(crate) held_compactions: IntCounter,
    pub(crate) memory_short: IntGauge,
    revision: IntGauge,
    keys: IntGauge,
    age_lists: IntGauge,
    bytes: IntGauge,
    memory_bytes: IntGauge,
    cached_responses: IntGauge,
    cached_response_bytes: IntGauge,
}

impl StateMetrics {
    pub(crate) fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        Ok(Self {
            apply_batch_entries: histogram(
                registry,
                "hearth_raft_apply_batch_entries",
                "Number of committed entries applied per batch.",
                prometheus::exponential_buckets(1.0, 2.0, 13)?,
            )?,
            snapshot_installs: counter(
                registry,
                "hearth_raft_snapshot_installs_total",
                "Number of snapshots received from a leader and installed.",
            )?,
            checkpoint_duration_seconds: histogram(
                registry,
                "hearth_store_checkpoint_duration_seconds",
                "Time to write a checkpoint and make it durable.",
                prometheus::exponential_buckets(0.001, 2.0, 16)?,
            )?,
            checkpoint_written_unix_seconds: gauge(
                registry,
                "hearth_store_checkpoint_timestamp_seconds",
                "Unix time at which the last checkpoint became durable or was loaded.",
            )?,
            held_compactions: counter(
                registry,
                "hearth_history_held_compactions_total",
                "Number of compactions that discarded history during a hold.",
            )?,
            expired_keys: counter(
                registry,
                "hearth_store_expired_keys_total",
                "Number of keys removed because their TTL expired. Every node counts every \
                 expired key.",
            )?,
            revision: gauge(
                registry,
                "hearth_revision",
                "The revision that this node has applied. Each write that changes data adds 1.",
            )?,
            keys: gauge(registry, "hearth_store_keys", "Number of keys in the store.")?,
            age_lists: gauge(registry, "hearth_store_names", "Number of age lists in the store.")?,
            bytes: gauge(
                registry,
                "hearth_store_bytes",
                "Total size of keys, values and age lists, in bytes. Limited by \
                 storage.data_bytes_max.",
            )?,
            memory_bytes: gauge(
                registry,
                "hearth_store_memory_bytes",
                "Estimated memory used by keys, small values, sessions and age lists, in bytes. \
                 Limited by storage.memory_bytes_max.",
            )?,
            memory_short: gauge(
                registry,
                "hearth_store_memory_short",
                "1 while this node is short of memory, and may delay or refuse writes, 0 otherwise.",
            )?,
            cached_responses: gauge(
                registry,
                "hearth_store_idempotency_keys",
                "Number of responses cached under idempotency keys. Limited by \
                 idempotency.keys_max.",
            )?,
            cached_response_bytes: gauge(
                registry,
                "hearth_store_idempotency_bytes",
                "Memory used by responses cached under idempotency keys, including the results of \
                 exactly-once routes, in bytes. Limited by idempotency.bytes_max.",
            )?,
        })
    }

    pub(crate) fn observe(&self, state: &State) {
        set(&self.revision, state.revision());
        set(&self.keys, state.key_count());
        set(&self.age_lists, state.ages.len() as u64);
        set(&self.bytes, state.data_bytes);
        set(&self.memory_bytes, state.memory_bytes);
        set(&self.cached_responses, state.cached_responses.len() as u64);
        set(&self.cached_response_bytes, state.idempotency_bytes());
    }
}

/// Metrics for the history and the value files, updated on each scrape.
#[derive(Clone)]
pub(crate) struct HistoryGauges {
    compacted_revision: IntGauge,
    damaged_revision: IntGauge,
    age_seconds: IntGauge,
    shortfall_seconds: IntGauge,
    clock_offset_seconds: Gauge,
    bytes: IntGauge,
    tombstone_bytes: IntGauge,
    files: IntGauge,
    file_bytes: IntGauge,
    cache_bytes: IntGauge,
    cache_hits: IntCounter,
    cache_misses: IntCounter,
    collected_bytes: IntCounter,
    scrubbed_bytes: IntCounter,
}

impl HistoryGauges {
    pub(crate) fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        let clock_offset_seconds = Gauge::new(
            "hearth_clock_offset_seconds",
            "This node's wall clock minus the cluster clock, in seconds. It is the same on all \
             nodes whose clocks agree.",
        )?;
        registry.register(Box::new(clock_offset_seconds.clone()))?;
        Ok(Self {
            clock_offset_seconds,
            shortfall_seconds: gauge(
                registry,
                "hearth_history_shortfall_seconds",
                "Time by which the history is shorter than history.retention, because the leader \
                 has compacted it early.",
            )?,
            compacted_revision: gauge(
                registry,
                "hearth_history_compacted_revision",
                "The oldest revision that can be read, and that a watch can resume after.",
            )?,
            damaged_revision: gauge(
                registry,
                "hearth_history_damaged_revision",
                "The revision up to which some retained changes are unreadable on this node, or 0.",
            )?,
            age_seconds: gauge(
                registry,
                "hearth_history_age_seconds",
                "Age of the oldest time that can be read, in seconds.",
            )?,
            bytes: gauge(
                registry,
                "hearth_history_bytes",
                "Size of the changes after the compacted revision, in bytes. Limited by \
                 history.bytes_max.",
            )?,
            tombstone_bytes: gauge(
                registry,
                "hearth_history_tombstone_bytes",
                "Estimated memory used by the tombstones of deleted keys, in bytes. Above an \
                 eighth of storage.memory_bytes_max, the oldest are read from disk instead.",
            )?,
            files: gauge(
                registry,
                "hearth_value_files",
                "Number of finished value files, which hold history and large values.",
            )?,
            file_bytes: gauge(
                registry,
                "hearth_value_file_bytes",
                "Total size of the finished value files, in bytes.",
            )?,
            cache_bytes: gauge(
                registry,
                "hearth_value_cache_bytes",
                "Memory used by the value cache, in bytes. Limited by storage.cache_bytes.",
            )?,
            cache_hits: counter(
                registry,
                "hearth_value_cache_hits_total",
                "Number of values that were found in the value cache.",
            )?,
            cache_misses: counter(
                registry,
                "hearth_value_cache_misses_total",
                "Number of values that were read from a value file into the cache.",
            )?,
            collected_bytes: counter(
                registry,
                "hearth_value_collected_bytes_total",
                "Number of bytes that garbage collection has removed from the value files.",
            )?,
            scrubbed_bytes: counter(
                registry,
                "hearth_value_scrubbed_bytes_total",
                "Number of bytes of value files that the background scrub has verified.",
            )?,
        })
    }

    pub(crate) fn observe_times(&self, shortfall_ms: u64, clock_offset_ms: Option<i64>) {
        set(&self.shortfall_seconds, shortfall_ms / 1000);
        self.clock_offset_seconds.set(clock_offset_ms.map_or(f64::NAN, |it| it as f64 / 1000.0));
    }

    pub(crate) fn observe(&self, history: &History, age_ms: u64, directory: &ValueDirectory) {
        let files = history.log.files();
        let file_bytes = files.iter().map(|file| file.descriptor().bytes).sum();
        set(&self.damaged_revision, history.damaged_revision().unwrap_or(0));
        set(&self.compacted_revision, history.compacted_revision);
        set(&self.age_seconds, age_ms / 1000);
        set(&self.bytes, history.bytes());
        set(&self.tombstone_bytes, history.tombstone_bytes);
        set(&self.files, files.len() as u64);
        set(&self.file_bytes, file_bytes);
        set(&self.cache_bytes, directory.cache_bytes());
        let drain = |counter: &IntCounter, recent: &AtomicU64| {
            counter.inc_by(recent.swap(0, Ordering::Relaxed));
        };
        drain(&self.cache_hits, &directory.counters.cache_hits);
        drain(&self.cache_misses, &directory.counters.cache_misses);
        drain(&self.collected_bytes, &directory.counters.collected_bytes);
        drain(&self.scrubbed_bytes, &directory.counters.scrubbed_bytes);
    }
}

fn set(gauge: &IntGauge, value: u64) {
    gauge.set(i64::try_from(value).unwrap_or(i64::MAX));
}
