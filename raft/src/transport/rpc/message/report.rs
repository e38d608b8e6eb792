//! A member's reports on its status, its capacity and its data.

use std::collections::BTreeSet;

use hearthdb_state::types::id_codec::LogIdV1;
use hearthdb_storage::hash_check::StateDigest;
use serde::{Deserialize, Serialize};

/// The connectivity report of a member. See [`crate::transport::peers::connectivity`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct ConnectivityV1 {
    /// The member and the others that respond to it.
    pub(crate) reached: BTreeSet<u64>,
    /// Those of them that also reach the member.
    pub(crate) connected: BTreeSet<u64>,
    pub(crate) coverage: CoverageV1,
    /// Whether the member may campaign, and would keep the leadership.
    pub(crate) can_lead: bool,
}

/// The numbers of voters that would serve if a member were the leader, in order of importance.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct CoverageV1 {
    /// The other voters that share a pairwise connected majority with the member.
    pub(crate) majority_voters: u64,
    pub(crate) voters: u64,
}

/// The capacity report of a member. See [`crate::consensus::capacity`].
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct CapacityV1 {
    pub(crate) disk_free_bytes: u64,
    /// The member's `storage.disk_free_min`.
    pub(crate) disk_free_min: u64,
    /// The member's `storage.data_bytes_max`.
    pub(crate) data_bytes_max: u64,
    /// The member's `storage.memory_bytes_max`.
    pub(crate) memory_bytes_max: u64,
    pub(crate) applied_index: u64,
    /// Whether the member would accept writes if it were the leader.
    pub(crate) can_lead: bool,
    /// The member's last log index, if only a later snapshot can bring it up to date.
    pub(crate) needs_snapshot_after: Option<u64>,
}

/// The capacity report since protocol version 17.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct CapacityV2 {
    pub(crate) capacity: CapacityV1,
    /// See [`crate::store::maintenance::defragmenter`].
    pub(crate) is_short_of_memory: bool,
}

/// A node's self-reported status.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct StatusV1 {
    pub(crate) version: String,
    pub(crate) http: String,
    pub(crate) state: String,
    pub(crate) term: u64,
    pub(crate) last_log_index: u64,
    pub(crate) applied_index: u64,
    pub(crate) revision: u64,
    pub(crate) keys: u64,
    pub(crate) data_bytes: u64,
    pub(crate) disk_free_bytes: u64,
    pub(crate) state_hash: u64,
}

/// The wire form of [`StateDigest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DigestV1 {
    pub(super) recomputed: u64,
    pub(super) incremental: u64,
}

impl From<StateDigest> for DigestV1 {
    fn from(StateDigest { recomputed, incremental }: StateDigest) -> Self {
        Self { recomputed, incremental }
    }
}

impl From<DigestV1> for StateDigest {
    fn from(DigestV1 { recomputed, incremental }: DigestV1) -> Self {
        Self { recomputed, incremental }
    }
}

/// The status of a node's state hash at a hash-check entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum StateHashV1 {
    Hashed(DigestV1),
    /// The hash is being computed.
    Hashing,
    /// The node has not reached the requested index. It has applied entries up to `applied`.
    Behind {
        applied: u64,
    },
    /// The node does not have the state at that index, and never will.
    Missed,
    /// The node is quarantined, for the given reason.
    Quarantined(String),
    /// The node cannot hash its state, for the given reason.
    Failed(String),
}

/// Entries that identify the history of a log. See [`crate::consensus::history_check`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct LogSampleV1 {
    pub(crate) committed: LogIdV1,
    /// The last committed entry with commands and the last of all, each with its XXH3 hash.
    pub(crate) entries: [Option<(LogIdV1, u64)>; 2],
}
