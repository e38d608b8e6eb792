//! Metrics for writes and reads that go through Raft.

use hearthdb_monitoring::metrics::{counter_vec, histogram};
use hearthdb_state::types::write_outcome::ProposeError;
use prometheus::{Histogram, IntCounter, IntCounterVec, Registry};

/// Metrics for requests to the store.
pub(crate) struct ConsensusMetrics {
    applied: IntCounter,
    proposals: IntCounterVec,
    pub(crate) propose_duration_seconds: Histogram,
    pub(crate) read_index_duration_seconds: Histogram,
    forwarded_applied: IntCounter,
    forwarded: IntCounterVec,
}

impl ConsensusMetrics {
    pub(crate) fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        let proposals = counter_vec(
            registry,
            "hearth_raft_proposals_total",
            "Number of commands proposed on this node as the leader, by result.",
            &["result"],
        )?;
        let forwarded = counter_vec(
            registry,
            "hearth_raft_forwarded_total",
            "Number of commands that this node forwarded to the leader, by result.",
            &["result"],
        )?;
        Ok(Self {
            applied: proposals.with_label_values(&["applied"]),
            proposals,
            propose_duration_seconds: histogram(
                registry,
                "hearth_raft_propose_duration_seconds",
                "Time from proposing a command on this node as the leader until it was applied.",
                prometheus::exponential_buckets(0.000_1, 2.0, 17)?,
            )?,
            read_index_duration_seconds: histogram(
                registry,
                "hearth_raft_read_index_duration_seconds",
                "Time to obtain a read index from the leader for linearizable reads on this node. \
                 Concurrent reads share one request.",
                prometheus::exponential_buckets(0.000_1, 2.0, 15)?,
            )?,
            forwarded_applied: forwarded.with_label_values(&["applied"]),
            forwarded,
        })
    }

    pub(crate) fn count_applied_proposals(&self, count: usize) {
        self.applied.inc_by(count as u64);
    }

    pub(crate) fn count_failed_proposal(&self, error: &ProposeError) {
        let label = match error {
            ProposeError::NotLeader(_) => "not_leader",
            ProposeError::StorageFull { .. }
            | ProposeError::MemoryFull { .. }
            | ProposeError::LowDiskSpace { .. } => "storage_full",
            ProposeError::Overloaded => "overloaded",
            ProposeError::IdempotencyTableFull { .. } => "answers_full",
            ProposeError::OutcomeUnknown(_) => "unknown",
            ProposeError::Invalid { .. } | ProposeError::Unreadable(_) => "invalid",
        };
        self.proposals.with_label_values(&[label]).inc();
    }

    /// Counts a command that was forwarded to the leader.
    pub(crate) fn count_forwarded(&self, result: &str) {
        match result {
            "applied" => self.forwarded_applied.inc(),
            _ => self.forwarded.with_label_values(&[result]).inc(),
        }
    }
}
