//! Prometheus metrics for the Raft status.

use std::collections::BTreeSet;
use std::time::Duration;

use hearthdb_monitoring::metrics::{counter, counter_vec, gauge, gauge_vec};
use hearthdb_state::types::raft::{LogId, TypeConfig};
use hearthdb_storage::disk::metrics::DiskGauges;
use hearthdb_storage::log::metrics::LogGauges;
use openraft::Instant as _;
use openraft::metrics::RaftMetrics;
use prometheus::{IntCounter, IntGauge, IntGaugeVec, Registry};

use crate::consensus::state_machine::metrics::HistoryGauges;
use crate::store::status::RepairReport;

/// Metrics for damage to this node's files.
#[derive(Clone)]
pub(crate) struct RepairMetrics {
    pub(crate) value_files: IntCounter,
    pub(crate) checkpoints: IntCounter,
    pub(crate) lost_values: IntGauge,
}

impl RepairMetrics {
    pub(crate) fn report(&self) -> RepairReport {
        RepairReport {
            repairs: self.value_files.get() + self.checkpoints.get(),
            lost_values: self.lost_values.get().unsigned_abs(),
        }
    }

    pub(crate) fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        let repairs = counter_vec(
            registry,
            "hearth_storage_repairs_total",
            "Number of damaged value files and checkpoints that this node has replaced.",
            &["kind"],
        )?;
        Ok(Self {
            value_files: repairs.with_label_values(&["value_file"]),
            checkpoints: repairs.with_label_values(&["checkpoint"]),
            lost_values: gauge(
                registry,
                "hearth_storage_lost_values",
                "Number of keys whose value is corrupt on this node and could not be fetched from \
                 another member.",
            )?,
        })
    }
}

/// Prometheus values are floats, which represent integers exactly only up to 53 bits.
pub(crate) const STATE_HASH_MASK: u64 = (1 << 52) - 1;

/// Maximum time without a response for a peer to count as reachable, equal to 100 heartbeat
/// intervals.
pub(crate) const PEER_SILENCE_MAX: Duration = Duration::from_secs(5);

/// Gauges for the Raft status, updated when metrics are read.
#[derive(Clone)]
pub(crate) struct RaftGauges {
    pub(crate) history: HistoryGauges,
    pub(crate) log: LogGauges,
    pub(crate) disk: DiskGauges,
    pub(crate) elections: IntCounter,
    pub(crate) leader_changes: IntCounter,
    pub(crate) stall_transfers: IntCounter,
    term: IntGauge,
    is_leader: IntGauge,
    has_leader: IntGauge,
    last_log_index: IntGauge,
    commit_index: IntGauge,
    applied_index: IntGauge,
    snapshot_index: IntGauge,
    purged_index: IntGauge,
    state_hash: IntGauge,
    voters: IntGauge,
    voters_reachable: IntGauge,
    replication_lag: IntGaugeVec,
    peer_reachable: IntGaugeVec,
}

impl RaftGauges {
    pub(crate) fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        Ok(Self {
            history: HistoryGauges::register(registry)?,
            log: LogGauges::register(registry)?,
            disk: DiskGauges::register(registry)?,
            elections: counter(
                registry,
                "hearth_raft_elections_total",
                "Number of elections in which this node campaigned, whether or not it won.",
            )?,
            leader_changes: counter(
                registry,
                "hearth_raft_leader_changes_total",
                "Number of times this node learned of a new leader or term.",
            )?,
            stall_transfers: counter(
                registry,
                "hearth_raft_stall_leadership_transfers_total",
                "Number of leadership transfers that this node started because its disk was \
                 stalled or nearly full, or its apply loop was blocked.",
            )?,
            term: gauge(registry, "hearth_raft_term", "Current term.")?,
            is_leader: gauge(
                registry,
                "hearth_raft_is_leader",
                "1 if this node is the leader and reaches a quorum, 0 otherwise.",
            )?,
            has_leader: gauge(
                registry,
                "hearth_raft_has_leader",
                "1 if this node is or reaches a leader that has a quorum, 0 otherwise.",
            )?,
            last_log_index: gauge(
                registry,
                "hearth_raft_last_log_index",
                "Index of the last entry in the log.",
            )?,
            commit_index: gauge(
                registry,
                "hearth_raft_commit_index",
                "Index of the last entry known to be committed.",
            )?,
            applied_index: gauge(
                registry,
                "hearth_raft_applied_index",
                "Index of the last applied entry.",
            )?,
            snapshot_index: gauge(
                registry,
                "hearth_raft_snapshot_index",
                "Index of the last entry included in an on-disk checkpoint.",
            )?,
            purged_index: gauge(
                registry,
                "hearth_raft_purged_index",
                "Index of the last entry purged from the log.",
            )?,
            state_hash: gauge(
                registry,
                "hearth_store_state_hash",
                "Lower 52 bits of the state hash at hearth_raft_applied_index. Identical on all \
                 nodes at the same index.",
            )?,
            voters: gauge(
                registry,
                "hearth_raft_voters",
                "Number of voters in this node's view of the membership.",
            )?,
            voters_reachable: gauge(
                registry,
                "hearth_raft_voters_reachable",
                "Number of voters that responded within the last 5 s, including the leader \
                 itself. Always 0 on other nodes.",
            )?,
            replication_lag: gauge_vec(
                registry,
                "hearth_raft_replication_lag",
                "Number of log entries not yet replicated to the peer. Reported by the leader \
                 only.",
                "peer",
            )?,
            peer_reachable: gauge_vec(
                registry,
                "hearth_raft_peer_reachable",
                "1 if the peer responded within the last 5 s, 0 otherwise. Reported by the leader \
                 only.",
                "peer",
            )?,
        })
    }

    pub(crate) fn observe(
        &self,
        metrics: &RaftMetrics<TypeConfig>,
        leader_with_quorum: Option<u64>,
        applied_index: u64,
        state_hash: u64,
    ) {
        let index =
            |gauge: &IntGauge, index: u64| gauge.set(i64::try_from(index).unwrap_or(i64::MAX));
        let index_of = |id: &Option<LogId>| id.map_or(0, |id| id.index);
        index(&self.term, metrics.current_term);
        self.is_leader.set(i64::from(leader_with_quorum == Some(metrics.id)));
        self.has_leader.set(i64::from(leader_with_quorum.is_some()));
        let last = metrics.last_log_index.unwrap_or(0);
        index(&self.last_log_index, last);
        index(&self.commit_index, index_of(&metrics.local_committed));
        index(&self.applied_index, applied_index);
        index(&self.state_hash, state_hash & STATE_HASH_MASK);
        index(&self.snapshot_index, index_of(&metrics.snapshot));
        index(&self.purged_index, index_of(&metrics.purged));
        let membership = metrics.membership_config.membership();
        let voters: BTreeSet<u64> = membership.voter_ids().collect();
        self.voters.set(i64::try_from(voters.len()).unwrap_or(i64::MAX));
        let mut voters_reachable =
            i64::from(metrics.replication.is_some() && voters.contains(&metrics.id));
        // Only the leader has per-peer data, so clear values from an earlier term.
        self.replication_lag.reset();
        self.peer_reachable.reset();
        for (peer, matched) in
            metrics.replication.iter().flatten().filter(|(peer, _)| **peer != metrics.id)
        {
            let Some(member) = membership.get_node(peer) else {
                continue;
            };
            let lag = self.replication_lag.with_label_values(&[&member.name]);
            index(&lag, last.saturating_sub(index_of(matched)));
            let contact = metrics
                .heartbeat
                .as_ref()
                .and_then(|contacts| contacts.get(peer).cloned().flatten());
            let is_reachable =
                contact.is_some_and(|at| at.into_inner().elapsed() < PEER_SILENCE_MAX);
            self.peer_reachable.with_label_values(&[&member.name]).set(i64::from(is_reachable));
            voters_reachable += i64::from(is_reachable && voters.contains(peer));
        }
        self.voters_reachable.set(voters_reachable);
    }
}
