//! What there is at one log index.

use std::num::NonZeroU64;
use std::sync::Arc;

use imbl::{OrdMap, OrdSet};
use smol_str::SmolStr;

use crate::consensus::types::{LogId, SnapshotMeta, StoredMembership};
use crate::state::ages::AgeList;
use crate::state::answers::RememberedAnswers;
use crate::state::record::Record;
use crate::state::unsaved::Unsaved;
use crate::state::usage::Usage;

/// A frozen state; cheap to clone, safe to keep.
pub type View = Arc<State>;

/// The whole replicated state at one log index.
#[derive(Debug, Clone, Default)]
pub struct State {
    /// Keys in byte order. Up to 23 bytes of a key lie in the map's nodes themselves: comparing them
    /// follows no pointer, and copying a node counts no references for them.
    pub keys: OrdMap<SmolStr, Record>,
    /// Names in byte order, and their ages in insertion order.
    pub ages: OrdMap<SmolStr, AgeList>,
    /// The keys that have a time to live, by the end of it. Follows from `keys`.
    pub(crate) expiries: OrdSet<(NonZeroU64, SmolStr)>,
    /// Number of sessions. Derived from `keys`.
    pub(crate) session_usage: Usage,
    /// What was answered under idempotency keys.
    pub(crate) answers: RememberedAnswers,
    /// Bytes of keys, values, content types, names and ages: what `storage.data_bytes_max` bounds.
    pub data_bytes: u64,
    /// A hash of all keys, ages and remembered answers; equal on every replica at the same log index.
    pub hash: u64,
    /// The leader's clock of the newest command, in milliseconds since the Unix epoch; never goes
    /// back, whatever the leaders' clocks do.
    pub clock_ms: u64,
    /// The last entry applied.
    pub last_applied: Option<LogId>,
    /// The last membership applied.
    pub membership: Arc<StoredMembership>,
    /// What the next checkpoint has to write; nothing in a view.
    pub(crate) unsaved: Unsaved,
}

impl State {
    /// The store's revision: the log index of the last entry applied, 0 before the first.
    pub fn revision(&self) -> u64 {
        self.last_applied.map_or(0, |id| id.index)
    }

    /// What a snapshot of this state covers.
    pub(crate) fn meta(&self) -> SnapshotMeta {
        SnapshotMeta { last_log_id: self.last_applied, last_membership: (*self.membership).clone() }
    }

    /// A state to apply entries to that is `view` so far, all of which is at rest.
    pub(crate) fn thawed(view: &Self) -> Self {
        Self { unsaved: Unsaved::since(view.last_applied), ..view.clone() }
    }
}
