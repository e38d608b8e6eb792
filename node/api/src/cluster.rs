//! `GET /v1/cluster`: the status of every member as seen from one node.

use serde::{Deserialize, Serialize};

use crate::history::HistoryStatus;
use crate::indexes::IndexInfo;
use crate::membership::MemberRole;
use crate::open_enum::open_enum;
use crate::search::SearchIndexStatus;
use crate::service::{ComputeNode, ServiceStatus};
use crate::tables::TableScan;

/// The status of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(as = Cluster))]
pub struct ClusterStatus {
    /// The cluster ID, as 32 hexadecimal digits.
    pub cluster_id: String,
    /// Name of the application that the cluster has recorded. Absent below feature level 10.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub application: Option<String>,
    /// Name of the responding node.
    pub node: String,
    /// The leader's name. Null if no leader is known, and always null on a removed node.
    pub leader: Option<String>,
    /// The Raft term.
    pub term: u64,
    /// The store revision on the responding node.
    pub revision: u64,
    /// The cluster's feature level, which every member supports. `POST /v1/cluster/upgrade` raises
    /// it.
    pub level: u16,
    /// Number of voters required to commit a write.
    pub quorum: usize,
    /// Number of additional voter failures that the cluster can tolerate before writes become
    /// unavailable. Voters that this node cannot reach count as failed.
    pub failures_left: usize,
    /// The time since which the responding node has observed the same faults, or none, in RFC 3339
    /// format. It observes every 10 seconds while it runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state_since: Option<String>,
    /// Whether a change to the set of voters is in progress.
    pub changing: bool,
    /// The reason why the responding node is no longer a member, or null if it still is. If set,
    /// the information about other members is stale.
    pub removed: Option<String>,
    /// URL of the responding node's etcd API. Absent if that API is disabled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub etcd_url: Option<String>,
    /// The responding node's quotas and their usage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota: Option<QuotaUsage>,
    /// How far back the responding node's history reaches.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history: Option<HistoryStatus>,
    /// The newest backup that a reachable member knows of.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupStatus>,
    /// The indexes that are not ready or are being replaced, of the tables that the principal may read.
    /// Absent if empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unready_indexes: Vec<IndexInfo>,
    /// The backfills and the unfinished row checks of the reachable members, for the tables that the
    /// principal may read. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub table_scans: Vec<TableScan>,
    /// The search indexes of the reachable members, for the tables that the principal may read. Absent
    /// if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub search_indexes: Vec<SearchIndexStatus>,
    /// The nodes that run no backfill, because two later releases or builds of the application have followed
    /// theirs. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stale_release_nodes: Vec<String>,
    /// All voters and learners.
    pub members: Vec<Member>,
    /// The compute-only nodes that are connected to the responding node. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub compute_nodes: Vec<ComputeNode>,
    /// The application's singletons. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub singletons: Vec<SingletonStatus>,
    /// The queues for which the responding node has a worker, the first 64 that run on any node, and
    /// the first 64 that have jobs. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub queues: Vec<QueueStatus>,
    /// True if all queues are paused, including future ones, as after a restore. Otherwise absent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub queues_paused: bool,
    /// The application's schedules, as of up to a second ago. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub schedules: Vec<ScheduleStatus>,
}

/// The backups of the cluster, both scheduled and downloaded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BackupStatus {
    /// Whether the cluster has a recent backup.
    pub state: BackupState,
    /// Time of the newest backup, in RFC 3339 format. Absent if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_time: Option<String>,
    /// A node whose `backup.directory` has the newest backup. Absent if it was downloaded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The responding node's `backup.interval`. Absent if it has no schedule.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interval_ms: Option<u64>,
    /// The nodes whose last scheduled backup failed or was skipped. Absent if empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failing: Vec<String>,
}

open_enum! {
    /// `recent` or `stale`: the newest backup is younger or older than `backup.age_max`. `none`:
    /// there is no backup. `pending`: the first scheduled backup is not overdue yet. `disabled`:
    /// no backup is expected.
    pub enum BackupState {
        /// The newest backup is within `backup.age_max`.
        Recent,
        /// The newest backup is older than `backup.age_max`.
        Stale,
        /// No backup is known.
        None,
        /// The node has just started, and awaits the first scheduled backup.
        Pending,
        /// No backup is expected, as in a development cluster.
        Disabled,
    }
}

/// A job that runs on one node at a time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SingletonStatus {
    /// The name of its lock: `APPLICATION/NAME`.
    pub name: String,
    /// The node that runs it. Null if none does.
    pub node: Option<String>,
}

/// A queue of jobs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct QueueStatus {
    /// The name of the queue.
    pub name: String,
    /// The node that runs its worker. Null if none does.
    pub node: Option<String>,
    /// Whether an operator has paused this queue, or all queues.
    #[serde(default)]
    pub paused: bool,
    /// Number of jobs that are due or delayed.
    pub waiting: u64,
    /// Number of jobs that were enqueued for a time, and have not started.
    #[serde(default)]
    pub scheduled: u64,
    /// Number of jobs that a worker has claimed.
    pub running: u64,
    /// Number of jobs whose node died while they ran, and that have not started again.
    #[serde(default)]
    pub interrupted: u64,
    /// The object of their wait, such as `a worker`. Absent if there are none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interrupted_reason: Option<String>,
    /// Number of jobs that wait for another attempt.
    #[serde(default)]
    pub retrying: u64,
    /// Number of jobs without attempts left.
    pub failed: u64,
    /// Milliseconds since the oldest job that is not running became due, or 0.
    pub overdue_ms: u64,
}

/// A schedule. Its slots are in milliseconds since the Unix epoch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ScheduleStatus {
    /// The name of the schedule.
    pub name: String,
    /// The cron expression and its time zone, or the interval, as in `every 15m`.
    pub definition: String,
    /// The latest slot that has had a job. Null before the first.
    pub last_slot_ms: Option<u64>,
    /// The next slot to get a job. Null if there is none.
    pub next_slot_ms: Option<u64>,
    /// Milliseconds since the next slot became due by the responding node's clock, or 0.
    pub overdue_ms: u64,
    /// Milliseconds for which the schedule skips its slots because a leader's clock was ahead, or 0.
    pub ahead_ms: u64,
}

/// A reading of the cluster clock, which measures TTLs and the delays of jobs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ClusterClock {
    /// Milliseconds since the Unix epoch. The clock does not follow corrections of the wall clocks.
    pub clock_ms: u64,
    /// The cluster's feature level.
    pub level: u16,
}

/// The quotas of a node and their usage, in bytes. A write that would exceed the data or the memory
/// quota gets 507.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct QuotaUsage {
    /// Size of the current data, without its history.
    pub data_bytes: u64,
    /// The data quota, `storage.data_bytes_max`.
    pub data_bytes_max: u64,
    /// Estimated memory used by keys, small values, sessions and age lists.
    pub memory_bytes: u64,
    /// The memory quota, `storage.memory_bytes_max`.
    pub memory_bytes_max: u64,
    /// Memory used by cached responses, and by the results of exactly-once routes.
    #[serde(default)]
    pub idempotency_bytes: u64,
    /// The limit `idempotency.bytes_max`.
    #[serde(default)]
    pub idempotency_bytes_max: u64,
}

/// The status of one member. Fields that only the member itself can report are null if it did not
/// respond in time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Member {
    /// The member ID, unique within the cluster.
    pub id: u64,
    /// The member name.
    pub name: String,
    /// The current role.
    pub role: MemberRole,
    /// The target role. A new member becomes a voter only after it has caught up.
    pub wanted_role: MemberRole,
    /// Whether the member ID is reserved for a node that has not joined yet.
    pub awaited: bool,
    /// The member that this one will replace once it has caught up.
    pub replaces: Option<String>,
    /// The Raft state.
    pub state: MemberState,
    /// The member's wall clock minus the median of the members. Absent if that is within a second.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clock_skew_ms: Option<i64>,
    /// The peer address, as `host:port`.
    pub peer: String,
    /// The client address, as `host:port`.
    pub http: Option<String>,
    /// The server version.
    pub version: Option<String>,
    /// Name of the member's application. Absent if it did not respond.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub application: Option<String>,
    /// Version of that application.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub application_version: Option<String>,
    /// The reason why the member does not serve that application. Absent if it does, or did not
    /// respond. Only an administrator gets the error of a failed setup, or the name of a table.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unready_reason: Option<String>,
    /// The prefixes of the tables that it declares, of those that the principal may read. Absent if the
    /// member did not respond, or has not started its application.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tables: Option<Vec<String>>,
    /// How the member serves its clients. Absent if it did not respond, or runs release 0.8.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<ServiceStatus>,
    /// The highest feature level that the member's binary supports, or null if unknown.
    pub level_max: Option<u16>,
    /// The Raft term.
    pub term: Option<u64>,
    /// Index of the member's last log entry.
    pub last_log_index: Option<u64>,
    /// Index of the member's last applied log entry.
    pub applied_index: Option<u64>,
    /// Number of entries by which this member's applied index trails the most advanced member's.
    pub lag: Option<u64>,
    /// Milliseconds since the member last responded to the leader. Only reported by the leader.
    pub last_contact_ms: Option<u64>,
    /// Free space on the member's data disk.
    pub disk_free_bytes: Option<u64>,
    /// True if the free space is below the responding node's `storage.disk_free_min`, and otherwise
    /// absent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub disk_low: bool,
    /// Size of the member's current data, without its history.
    pub data_bytes: Option<u64>,
    /// Number of keys.
    pub keys: Option<u64>,
    /// Number of damaged files that the member has repaired since it started. Absent if none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repairs: Option<u64>,
    /// Number of keys whose value is corrupt on the member, and could not be fetched from another
    /// one. Absent if none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_values: Option<u64>,
    /// The revision up to which some changes are unreadable on the member, until it has fetched them or
    /// they are compacted. Absent if its history is intact.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub damaged_history_revision: Option<u64>,
    /// The paths at which the member keeps its data from before a rejoin or recovery. Hearth never
    /// reads or deletes them. Absent if none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aside_directories: Vec<String>,
    /// Hash of the member's state, as 16 hexadecimal digits. Equal on members with the same
    /// `applied_index`.
    pub state_hash: Option<String>,
    /// The reason why the member is unreachable.
    pub error: Option<String>,
}

open_enum! {
    /// The Raft state of a member.
    pub enum MemberState {
        /// Accepts writes.
        Leader,
        /// Follows the leader.
        Follower,
        /// Is campaigning for leadership.
        Candidate,
        /// Receives the log but does not vote.
        Learner,
        /// Is stopping.
        Shutdown,
        /// Has damaged data and serves no clients. It still replicates the log and votes.
        Quarantined,
        /// Cannot be reached by the responding node.
        Unreachable,
    }
}

impl ClusterStatus {
    /// Returns the number of voters.
    pub fn voter_count(&self) -> usize {
        self.voters().count()
    }

    /// Returns the number of voters that the responding node can reach, including itself.
    pub fn reachable_voter_count(&self) -> usize {
        self.voters().filter(|member| member.state != MemberState::Unreachable).count()
    }

    /// Returns the name and the service of each member and compute-only node that has reported it.
    pub fn services(&self) -> impl Iterator<Item = (&str, &ServiceStatus)> {
        let members = self.members.iter().map(|it| (&it.name, &it.service));
        let nodes = members.chain(self.compute_nodes.iter().map(|it| (&it.name, &it.service)));
        nodes.filter_map(|(name, service)| Some((name.as_str(), service.as_ref()?)))
    }

    fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.role == MemberRole::Voter)
    }
}
