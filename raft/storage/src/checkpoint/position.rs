//! The position of a durable checkpoint.

use std::sync::Arc;

use hearthdb_state::command::level::LEVEL_10;
use hearthdb_state::state::contents::State;
use hearthdb_state::types::raft::{LogId, SnapshotMeta, StoredMembership};

/// On-disk size of a cached response, which [`State::index_bytes`] does not include.
const CACHED_RESPONSE_BYTES: u64 = 80;

/// Log position and membership of a durable checkpoint.
#[derive(Debug)]
pub struct CheckpointPosition {
    pub last_applied: Option<LogId>,
    /// The oldest revision that the checkpoint keeps readable.
    pub compacted_revision: u64,
    /// The address after the last durable byte of the value log.
    pub value_log_end: u64,
    /// Whether the checkpoint was [discarded](super::discard), so that only its position is left.
    pub is_discarded: bool,
    /// Approximate size of the contents of the bases.
    pub(super) index_bytes: u64,
    /// Whether the feature level permits a cluster ID in the manifest.
    pub(super) names_cluster: bool,
    membership: Arc<StoredMembership>,
}

impl From<&State> for CheckpointPosition {
    fn from(state: &State) -> Self {
        Self {
            last_applied: state.last_applied,
            compacted_revision: state.history.compacted_revision,
            value_log_end: state.history.log.end(),
            is_discarded: false,
            index_bytes: state.index_bytes()
                + CACHED_RESPONSE_BYTES * state.cached_responses.len() as u64,
            names_cluster: state.feature_level() >= LEVEL_10,
            membership: Arc::clone(&state.membership),
        }
    }
}

impl CheckpointPosition {
    /// Returns the log index of the last included entry, or 0 if there is none.
    pub fn index(&self) -> u64 {
        self.last_applied.map_or(0, |id| id.index)
    }

    /// Returns the metadata of a snapshot at this position.
    pub fn meta(&self) -> SnapshotMeta {
        SnapshotMeta { last_log_id: self.last_applied, last_membership: (*self.membership).clone() }
    }
}
