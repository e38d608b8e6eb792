//! Metrics for the state and its checkpoints.

use prometheus::{Histogram, IntCounter, IntGauge, Registry};

use crate::state::contents::State;
use crate::telemetry::metrics::{counter, gauge, histogram};
use crate::watch::history::HistoryStats;

/// Metrics for the state machine and its checkpoints.
#[derive(Clone)]
pub(crate) struct StateMetrics {
    pub(crate) apply_batch_entries: Histogram,
    pub(crate) snapshot_installs: IntCounter,
    pub(crate) checkpoint_duration_seconds: Histogram,
    pub(crate) checkpoint_written_unix_seconds: IntGauge,
    pub(crate) expired_keys: IntCounter,
    keys: IntGauge,
    age_lists: IntGauge,
    bytes: IntGauge,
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
            expired_keys: counter(
                registry,
                "hearth_store_expired_keys_total",
                "Number of keys removed because their TTL expired. Every node counts every \
                 expired key.",
            )?,
            keys: gauge(
                registry,
                "hearth_store_keys",
                "Number of keys in the store.",
            )?,
            age_lists: gauge(
                registry,
                "hearth_store_names",
                "Number of age lists in the store.",
            )?,
            bytes: gauge(
                registry,
                "hearth_store_bytes",
                "Total size of keys, values and age lists, in bytes. Limited by \
                 storage.data_bytes_max.",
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
                "Memory used by responses cached under idempotency keys, in bytes. Limited by \
                 idempotency.bytes_max.",
            )?,
        })
    }

    pub(crate) fn observe(&self, state: &State) {
        self.keys
            .set(i64::try_from(state.keys.len()).unwrap_or(i64::MAX));
        self.age_lists
            .set(i64::try_from(state.ages.len()).unwrap_or(i64::MAX));
        self.bytes
            .set(i64::try_from(state.data_bytes).unwrap_or(i64::MAX));
        self.cached_responses
            .set(i64::try_from(state.cached_responses.len()).unwrap_or(i64::MAX));
        self.cached_response_bytes
            .set(i64::try_from(state.cached_responses.memory_bytes()).unwrap_or(i64::MAX));
    }
}

/// Gauges for the size and range of the watch history, updated on each scrape.
#[derive(Clone)]
pub(crate) struct HistoryGauges {
    events: IntGauge,
    bytes: IntGauge,
    oldest_revision: IntGauge,
}

impl HistoryGauges {
    pub(crate) fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        Ok(Self {
            events: gauge(
                registry,
                "hearth_watch_history_events",
                "Number of events retained in the watch history. Limited by watch.history_events.",
            )?,
            bytes: gauge(
                registry,
                "hearth_watch_history_bytes",
                "Size of the events retained in the watch history, in bytes. Limited by \
                 watch.history_bytes.",
            )?,
            oldest_revision: gauge(
                registry,
                "hearth_watch_history_oldest_revision",
                "The oldest revision after which a watch can be resumed on this node.",
            )?,
        })
    }

    pub(crate) fn observe(&self, stats: HistoryStats) {
        let HistoryStats {
            events,
            bytes,
            oldest_resumable_revision: oldest,
        } = stats;
        self.events.set(i64::try_from(events).unwrap_or(i64::MAX));
        self.bytes.set(i64::try_from(bytes).unwrap_or(i64::MAX));
        self.oldest_revision
            .set(i64::try_from(oldest).unwrap_or(i64::MAX));
    }
}
