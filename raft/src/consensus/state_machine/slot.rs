//! The state of a node, or what it knows without one.

use std::sync::Arc;

use hearthdb_state::state::contents::State;
use hearthdb_state::types::raft::{Entry, LogId, SnapshotMeta, StoredMembership};
use hearthdb_state::value_log::ValueLog;
use openraft::EntryPayload;

/// A node has no state while it [replaces](super::replacement) a large one, and after it has discarded
/// its checkpoint for lack of disk space. There is then no `State` that a reader could take for empty.
pub(super) enum Slot {
    Loaded(Box<State>),
    Absent(Absent),
}

impl Default for Slot {
    fn default() -> Self {
        Self::Loaded(Box::default())
    }
}

impl Slot {
    pub(super) fn state(&self) -> Option<&State> {
        match self {
            Self::Loaded(state) => Some(state),
            Self::Absent(_) => None,
        }
    }

    pub(super) fn state_mut(&mut self) -> Option<&mut State> {
        match self {
            Self::Loaded(state) => Some(state),
            Self::Absent(_) => None,
        }
    }

    /// Returns the last entry that was applied or skipped, and the membership as of that entry.
    pub(super) fn position(&self) -> (Option<LogId>, &Arc<StoredMembership>) {
        match self {
            Self::Loaded(state) => (state.last_applied, &state.membership),
            Self::Absent(absent) => (absent.last_skipped, &absent.membership),
        }
    }

    /// Returns the summary of the state, or of the one that was unloaded.
    pub(super) fn summary(&self) -> Option<StateSummary> {
        match self {
            Self::Loaded(state) => Some(StateSummary::of(state)),
            Self::Absent(absent) => absent.summary,
        }
    }

    /// Returns the value log of the state, or of the one that was unloaded.
    pub(super) fn value_log(&self) -> &ValueLog {
        match self {
            Self::Loaded(state) => &state.history.log,
            Self::Absent(absent) => &absent.value_log,
        }
    }
}

/// The figures by which states are compared. They all belong to one log index.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct StateSummary {
    pub(crate) applied_index: u64,
    pub(crate) revision: u64,
    pub(crate) keys: u64,
    pub(crate) data_bytes: u64,
    pub(crate) hash: u64,
}

impl StateSummary {
    fn of(state: &State) -> Self {
        Self {
            applied_index: state.applied_index(),
            revision: state.revision(),
            keys: state.key_count(),
            data_bytes: state.data_bytes,
            hash: state.hash,
        }
    }
}

/// The progress of a node without a state. It follows the log, so that Raft is not held up.
pub(super) struct Absent {
    last_skipped: Option<LogId>,
    membership: Arc<StoredMembership>,
    summary: Option<StateSummary>,
    /// Kept to delete its files. A checkpoint in progress may still list them, so that must wait.
    pub(super) value_log: ValueLog,
}

impl Absent {
    /// Continues after a checkpoint that was discarded.
    pub(super) fn after(meta: SnapshotMeta) -> Self {
        Self {
            last_skipped: meta.last_log_id,
            membership: Arc::new(meta.last_membership),
            summary: None,
            value_log: ValueLog::default(),
        }
    }

    /// Continues after `state`, which is about to be freed.
    pub(super) fn in_place_of(state: &State) -> Self {
        Self {
            summary: Some(StateSummary::of(state)),
            value_log: state.history.log.clone(),
            ..Self::after(state.snapshot_meta())
        }
    }

    pub(super) fn skip(&mut self, Entry { log_id, payload }: Entry) {
        self.last_skipped = Some(log_id);
        if let EntryPayload::Membership(membership) = payload {
            self.membership = Arc::new(StoredMembership::new(Some(log_id), membership));
        }
    }
}
