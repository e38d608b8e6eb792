//! Status of the cluster and of this node.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use hearthdb_state::types::member::Member;
use hearthdb_storage::checkpoint::Checkpoints;
use hearthdb_storage::disk::space::{BALLAST_BYTES, DiskMonitor};
use hearthdb_storage::log::LogStore;
use hearthdb_storage::log::in_flight_sync::StallDetector;
use hearthdb_storage::log::lost_entries::LostEntries;
use hearthdb_storage::quarantine::Divergence;
use openraft::async_runtime::WatchReceiver;

use crate::consensus::state_machine::{Raft, StateHandle};
use crate::membership::application::Application;
use crate::transport::rpc::message::{ApplicationV1, CapacityV1, StatusV1};

/// The cluster status as seen by one node.
#[derive(Debug, Clone)]
pub struct ClusterStatus {
    /// The reporting node's own status.
    pub node: NodeStatus,
    /// The feature level that every member supports. See
    /// [`Change::Upgrade`](crate::messages::member_change::Change::Upgrade).
    pub feature_level: u16,
    /// Whether a change of voters is in progress. If so, `members` already reflects it, and during
    /// joint consensus includes the outgoing voters too.
    pub is_change_in_progress: bool,
    /// The cluster's members.
    pub members: Vec<MemberStatus>,
}

/// A member's status as seen by this node.
#[derive(Debug, Clone)]
pub struct MemberStatus {
    /// The member's Raft ID.
    pub id: u64,
    /// The member's name and peer address.
    pub member: Member,
    /// Whether the member is a voter.
    pub is_voter: bool,
    /// The highest feature level that the member's build supports, or `None` if it has not reported
    /// one yet.
    pub feature_level_max: Option<u16>,
    /// The member's own report, or the error from requesting it.
    pub report: Result<MemberReport, String>,
    /// The member's wall clock minus the median of the members, if they differ by over a second.
    pub clock_skew_ms: Option<i64>,
    /// The damage to the member's files, or `None` if it did not report that.
    pub repairs: Option<RepairReport>,
    /// The revision up to which the member reports its history as damaged, if it does.
    pub damaged_history_revision: Option<u64>,
    /// The paths at which the member keeps its data from before a rejoin or recovery.
    pub aside_directories: Vec<String>,
    /// The name and version of the member's application, if it reported them.
    pub application: Option<(String, String)>,
    /// Time since the member last responded to the leader. Available only on the leader.
    pub last_contact: Option<Duration>,
}

/// The damage that a member has found in its files. Frozen since peer protocol version 11.
#[derive(Debug, Clone, Copy, serde::Serialize, serde::Deserialize)]
pub struct RepairReport {
    /// Number of damaged value files and checkpoints that it has replaced since it started.
    pub repairs: u64,
    /// Number of keys whose value is corrupt there, and could not be fetched from another member.
    pub lost_values: u64,
}

/// A member's report of its own status.
#[derive(Debug, Clone)]
pub struct MemberReport {
    /// Version of the member's binary.
    pub version: String,
    /// The `host:port` of the member's HTTP listener.
    pub http: String,
    /// `leader`, `follower`, `candidate`, `learner`, `shutdown` or `quarantined`.
    pub state: String,
    /// The current term.
    pub term: u64,
    /// Index of the last log entry.
    pub last_log_index: u64,
    /// Index of the last applied entry.
    pub applied_index: u64,
    /// The revision at `applied_index`.
    pub revision: u64,
    /// Number of keys.
    pub keys: u64,
    /// Size of the stored data in bytes.
    pub data_bytes: u64,
    /// Free disk space in bytes.
    pub disk_free_bytes: u64,
    /// The state hash at `applied_index`. Identical on all members with the same applied index.
    pub state_hash: u64,
}

impl From<StatusV1> for MemberReport {
    fn from(status: StatusV1) -> Self {
        Self {
            version: status.version,
            http: status.http,
            state: status.state,
            term: status.term,
            last_log_index: status.last_log_index,
            applied_index: status.applied_index,
            revision: status.revision,
            keys: status.keys,
            data_bytes: status.data_bytes,
            disk_free_bytes: status.disk_free_bytes,
            state_hash: status.state_hash,
        }
    }
}

/// A node's quotas and their usage, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct QuotaUsage {
    /// Size of the current data.
    pub data_bytes: u64,
    /// The data quota.
    pub data_bytes_max: u64,
    /// Estimated memory of the current data.
    pub memory_bytes: u64,
    /// The memory quota.
    pub memory_bytes_max: u64,
    /// The free disk space below which writes are rejected.
    pub disk_free_min: u64,
}

/// This node's current status. Cheap to obtain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeStatus {
    /// This node's term.
    pub term: u64,
    /// The leader's ID and name, if known.
    pub leader: Option<(u64, String)>,
    /// Whether this node is the leader.
    pub is_leader: bool,
    /// Whether Raft is running on this node, as a voter or a learner.
    pub is_running: bool,
    /// Whether this node has applied everything that was committed when it started, and has a
    /// state now.
    pub is_caught_up: bool,
    /// Number of entries that this node knows to be committed but has not applied.
    pub apply_lag: u64,
    /// Whether free disk space is below the required minimum.
    pub is_disk_low: bool,
    /// Duration of the pending fsync of the log, if it has exceeded the stall timeout.
    pub fsync_stall: Option<Duration>,
    /// Time for which committed entries have waited without any being applied, if it has exceeded
    /// the stall timeout.
    pub apply_stall: Option<Duration>,
    /// Whether this node is a learner.
    pub is_learner: bool,
    /// Whether this node waits for the commit of its admission, or of the removal of the member
    /// that it replaces.
    pub is_replacing: bool,
    /// The reason that this node was removed from the cluster, or `None` while it is a member.
    pub removal_reason: Option<String>,
    /// The cause of the quarantine, if this node's data is known to be wrong.
    pub quarantine: Option<Divergence>,
    /// The entries that this node's damaged log lacks, until a leader has supplied them.
    pub lost_entries: Option<LostEntries>,
}

/// Produces the status that this node reports as a member.
pub(super) struct StatusReporter {
    pub(super) raft: Raft,
    pub(super) state: StateHandle,
    pub(super) disk: Arc<DiskMonitor>,
    pub(super) log: LogStore,
    pub(super) checkpoints: Arc<Checkpoints>,
    pub(super) stall: StallDetector,
    pub(super) data_bytes_max: u64,
    pub(super) memory_bytes_max: u64,
    pub(super) http_advertise: String,
    /// The `aside-*` directories at startup. A running node creates none.
    pub(super) aside_directories: Vec<PathBuf>,
    pub(super) application: Option<Application>,
}

impl StatusReporter {
    pub(super) fn application(&self) -> Option<ApplicationV1> {
        let Application { name, version, .. } = self.application.clone()?;
        let recorded = self.state.with_state(|state| state.application().map(str::to_owned))?;
        Some(ApplicationV1 { name, version, recorded })
    }

    /// Returns the `aside-*` directories that the operator has not removed yet.
    pub(super) fn aside_directories(&self) -> Vec<String> {
        let remaining = self.aside_directories.iter().filter(|path| path.exists());
        remaining.map(|path| path.display().to_string()).collect()
    }

    /// Returns this node's capacity. Waits for neither the disk nor the apply loop.
    pub(super) fn capacity(&self) -> CapacityV1 {
        let disk = self.disk.space();
        let last_log_index = || self.log.last_log_id().map_or(0, |id| id.index);
        CapacityV1 {
            disk_free_bytes: disk.free_bytes,
            disk_free_min: disk.free_min,
            data_bytes_max: self.data_bytes_max,
            memory_bytes_max: self.memory_bytes_max,
            applied_index: self.state.applied_index(),
            can_lead: !self.stall.is_stalled()
                && self.log.lost_entries().is_none()
                && self.state.has_state()
                && self.state.quarantine().cause().is_none(),
            needs_snapshot_after: self.needs_snapshot().then(last_log_index),
        }
    }

    /// Returns whether the log cannot bring this node up to date. On a full disk, it would never
    /// reach the deletes that free space.
    pub(super) fn needs_snapshot(&self) -> bool {
        self.checkpoints.last_position().is_discarded
            || self.stall.stalled_for().is_some() && self.disk.free_bytes() < BALLAST_BYTES
    }

    /// Returns this node's status.
    pub(super) fn report(&self) -> StatusV1 {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let node_state = match self.state.quarantine().cause() {
            Some(_) => "quarantined".to_owned(),
            None => format!("{:?}", metrics.state).to_lowercase(),
        };
        let own = self.state.summary().unwrap_or_default();
        StatusV1 {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            http: self.http_advertise.clone(),
            state: node_state,
            term: metrics.current_term,
            last_log_index: metrics.last_log_index.unwrap_or(0),
            applied_index: own.applied_index,
            revision: own.revision,
            keys: own.keys,
            data_bytes: own.data_bytes,
            disk_free_bytes: self.disk.free_bytes(),
            state_hash: own.hash,
        }
    }
}
