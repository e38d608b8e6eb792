//! The store's options and the openraft configuration derived from them.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use hearthdb_monitoring::traces::Tracer;
use hearthdb_state::types::member::Member;

use crate::clock::shift::ClockShift;
use crate::membership::application::Application;
use crate::membership::bootstrap::policy::BootstrapPolicy;
use crate::membership::reconfiguration::MembershipOptions;
use crate::transport::socket::tls::PeerSecurity;

/// The store's configuration. Durations and sizes are validated by [`crate::store::RaftStore::open`].
#[derive(Debug, Clone)]
pub struct StoreOptions {
    /// This node's unique name.
    pub name: String,
    /// The program that uses the store. Without one, no name is recorded or checked.
    pub application: Option<Application>,
    /// Directory for all of this node's persistent data.
    pub data_dir: PathBuf,
    /// The members, including this node, with which an empty node bootstraps a cluster. After
    /// bootstrap, the list only provides address hints. If it is empty, the node does not bootstrap
    /// a cluster.
    pub initial_cluster: Vec<Member>,
    /// Additional conditions for bootstrapping a cluster.
    pub bootstrap: BootstrapPolicy,
    /// The `host:port` at which peers reach this node. A changed address is replicated.
    pub peer_advertise: String,
    /// Peer authentication settings. Without them, anyone who can reach the peer port may join.
    pub peer_security: Option<Arc<PeerSecurity>>,
    /// The `host:port` addresses of members through which an empty node joins an existing cluster
    /// instead of bootstrapping one.
    pub join: Vec<String>,
    /// The name or ID of the member that this node replaces when it joins.
    pub replace: Option<String>,
    /// Settings for automatic promotion and removal of members.
    pub members: MembershipOptions,
    /// The `host:port` of this node's HTTP listener, which other nodes report to clients.
    pub http_advertise: String,
    /// Interval between the leader's heartbeats when there is nothing to replicate.
    pub heartbeat_interval: Duration,
    /// Lower bound of the random part of the election timeout.
    pub election_timeout_min: Duration,
    /// Upper bound of the random part of the election timeout. Also the duration of leader
    /// stickiness.
    pub election_timeout_max: Duration,
    /// Timeout for a read or write.
    pub request_timeout: Duration,
    /// Maximum size of the stored data in bytes.
    pub data_bytes_max: u64,
    /// Maximum memory for keys, small values, sessions and age lists, in bytes. See
    /// [`State::memory_bytes`](hearthdb_state::state::contents::State::memory_bytes).
    pub memory_bytes_max: u64,
    /// The memory that the whole process may use, in bytes. Without it, the node is never short of memory.
    pub memory_limit_bytes: Option<u64>,
    /// Maximum memory of a state that is kept while a snapshot is loaded, in bytes.
    pub second_state_bytes_max: u64,
    /// Minimum free disk space in bytes. Below it, writes that add data are rejected.
    pub disk_free_min: u64,
    /// Duration after which an fdatasync of the log counts as a stall, which makes a leader
    /// transfer leadership.
    pub stall_timeout: Duration,
    /// Maximum number of in-flight writes on the leader.
    pub proposals_max: usize,
    /// Maximum memory for the cache of values that were read from disk, in bytes.
    pub cache_bytes: u64,
    /// Pause between two verifications of all value files. Zero disables them.
    pub scrub_interval: Duration,
    /// Number of applied commands that triggers a checkpoint.
    pub checkpoint_commands: u64,
    /// Number of applied log bytes that triggers a checkpoint.
    pub checkpoint_bytes: u64,
    /// Interval after which a checkpoint is written if any entry has been applied.
    pub checkpoint_interval: Duration,
    /// Size in bytes of the newest part of the log that is retained, even if it is checkpointed,
    /// for followers that were briefly unavailable.
    pub log_keep_bytes: u64,
    /// Maximum number of log bytes retained for a follower that is catching up.
    pub log_catch_up_bytes: u64,
    /// Retention period of the cached response to a write with an idempotency key.
    pub idempotency_window: Duration,
    /// Maximum memory for cached responses in bytes. At the limit, writes with new idempotency keys
    /// are rejected.
    pub idempotency_bytes_max: u64,
    /// Maximum number of cached responses, regardless of their size. At the limit, writes with new
    /// idempotency keys are rejected.
    pub idempotency_keys_max: u64,
    /// Interval at which the leader compares the state of all members. Zero disables the check.
    pub verify_interval: Duration,
    /// Time for which changes are retained for watches and historical reads.
    pub history_retention: Duration,
    /// Maximum size of the retained changes on disk, in bytes. It overrides `history_retention`.
    /// With `None`, it follows the space on the members' disks.
    pub history_bytes_max: Option<u64>,
    /// The tracer that continues the traces of forwarded writes.
    pub tracer: Option<Arc<Tracer>>,
    /// The time that a test has skipped.
    pub clock_shift: ClockShift,
}

/// Builds and validates the openraft configuration.
///
/// openraft uses the maximum election timeout as the leader stickiness period and adds a random
/// timeout between the two bounds. With 300..600 ms, a leader is therefore replaced 0.9 to 1.2 s
/// after it goes silent, unless the failure detector acts sooner.
pub(crate) fn raft_config(
    options: &StoreOptions,
) -> Result<openraft::Config, openraft::ConfigError> {
    let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    openraft::Config {
        cluster_name: "hearth".to_owned(),
        heartbeat_interval: ms(options.heartbeat_interval),
        election_timeout_min: ms(options.election_timeout_min),
        election_timeout_max: ms(options.election_timeout_max),
        enable_pre_vote: Some(true),
        // By default, a restarted leader campaigns at once, without a pre-vote and before the
        // election gate can block it.
        enable_leader_restore: Some(false),
        // The byte limit on a message is reached first. See `LogOptions::read_bytes_max`.
        max_payload_entries: 4096,
        // `checkpoint_schedule` schedules checkpoints instead.
        snapshot_policy: openraft::SnapshotPolicy::Never,
        // `purge_log` schedules purges instead.
        max_in_snapshot_log_to_keep: u64::MAX,
        ..openraft::Config::default()
    }
    .validate()
}
