//! The dirty set: the keys, age lists and cached responses that changed since the last checkpoint.
//!
//! **Design.** The live state records what it changes. Diffing it against a view of the last
//! checkpoint would give the same result, but that view would keep all overwritten values in memory
//! and force the first update to each map node to copy it. An item's revision shows whether it is
//! already dirty: anything newer than the last checkpoint was recorded when it changed. Marking an
//! item is therefore just a push to a list, and a key that is only overwritten is recorded once.
//!
//! **Invariants.**
//! - Every difference between the state and the checkpoint at `since` is recorded, unless tracking
//!   was abandoned.
//! - If an age list is recorded several times, the first record describes its checkpointed state.
//! - A dirty set is valid only on top of the checkpoint at `since`. On top of any other, the full
//!   state is written.

use std::collections::BTreeSet;

use smol_str::SmolStr;

use crate::command::key::Key;
use crate::command::op::IdempotencyKey;
use crate::state::ages::AgeList;
use crate::state::idempotency_table::IdempotencyEntry;
use crate::state::record::Record;
use crate::types::raft::LogId;

/// Maximum number of dirty records, at 32 bytes each. For a state with more items than this, the
/// limit is the number of items instead, which `storage.data_bytes_max` bounds. Above the limit,
/// writing the full state is no more expensive than writing the changes.
const DIRTY_RECORDS_MAX: usize = 1 << 20;

/// The items that have changed but are not yet checkpointed.
#[derive(Debug, Default)]
pub struct DirtySet {
    /// The last entry covered by the latest checkpoint, which may still be in progress.
    pub since: Option<LogId>,
    /// The revision at `since`.
    since_revision: u64,
    pub keys: Vec<Key>,
    pub age_lists: Vec<(SmolStr, Option<CheckpointedList>)>,
    pub cached_responses: Vec<IdempotencyEntry>,
    /// The new responses under sequenced keys. Most are superseded before the next checkpoint, and
    /// then take neither memory nor space in the journal.
    sequenced_responses: BTreeSet<IdempotencyEntry>,
    /// Whether tracking was abandoned, either because the set overflowed or because it belongs to a
    /// view.
    pub abandoned: bool,
}

/// The checkpointed part of an age list.
#[derive(Debug, Clone, Copy)]
pub struct CheckpointedList {
    pub created_revision: u64,
    pub len: usize,
}

/// Only the live state tracks changes. A view is a clone of it, so cloning yields an empty set with
/// tracking disabled.
impl Clone for DirtySet {
    fn clone(&self) -> Self {
        Self { abandoned: true, ..Self::default() }
    }
}

impl DirtySet {
    /// Creates an empty set that tracks changes after the entry `since`, which ended at
    /// `since_revision`.
    pub fn tracking_since(since: Option<LogId>, since_revision: u64) -> Self {
        Self { since, since_revision, ..Self::default() }
    }

    /// Returns whether an item last written at `revision` is already dirty, or tracking was
    /// abandoned.
    fn can_skip_marking(&self, revision: u64) -> bool {
        self.abandoned || revision > self.since_revision
    }

    /// Marks `key` as changed. `old` is its previous record.
    pub(crate) fn mark_key(&mut self, key: &Key, old: Option<&Record>) {
        match old {
            Some(old) if self.can_skip_marking(old.revision) => {}
            None if self.abandoned => {}
            _ => self.keys.push(key.clone()),
        }
    }

    /// Marks the age list of `name` as changed. `old` is its previous value.
    pub(crate) fn mark_age_list(&mut self, name: &str, old: Option<&AgeList>) {
        match old {
            Some(old) if self.can_skip_marking(old.revision()) => {}
            None if self.abandoned => {}
            _ => {
                let checkpointed = old.map(|old| CheckpointedList {
                    created_revision: old.created_revision(),
                    len: old.len(),
                });
                self.age_lists.push((name.into(), checkpointed));
            }
        }
    }

    /// Records a newly cached response.
    pub(crate) fn mark_response_added(&mut self, entry: IdempotencyEntry) {
        match IdempotencyKey::sequence_of(entry.key()) {
            _ if self.abandoned => {}
            Some(_) => drop(self.sequenced_responses.insert(entry)),
            None => self.cached_responses.push(entry),
        }
    }

    /// Records the removal of a cached response.
    pub(crate) fn mark_response_removed(&mut self, entry: &IdempotencyEntry) {
        if !self.sequenced_responses.remove(entry) && !self.can_skip_marking(entry.revision()) {
            self.cached_responses.push(entry.clone());
        }
    }

    /// Moves the sequenced responses to the others, where they stay even if they are superseded.
    pub(crate) fn seal(&mut self) {
        self.cached_responses.extend(std::mem::take(&mut self.sequenced_responses));
    }

    /// Adds the changes of `earlier`, which ends where this set begins but was never written.
    pub fn prepend(&mut self, mut earlier: Self) {
        earlier.keys.append(&mut self.keys);
        earlier.age_lists.append(&mut self.age_lists);
        earlier.cached_responses.append(&mut self.cached_responses);
        earlier.sequenced_responses.append(&mut self.sequenced_responses);
        earlier.abandoned |= self.abandoned;
        *self = earlier;
    }

    /// Abandons tracking if the set exceeds the limit for a state with `item_count` items.
    pub(crate) fn enforce_limit(&mut self, item_count: usize) {
        if self.len() > DIRTY_RECORDS_MAX.max(item_count) {
            *self = Self { since: self.since, abandoned: true, ..Self::default() };
        }
    }

    fn len(&self) -> usize {
        self.keys.len()
            + self.age_lists.len()
            + self.cached_responses.len()
            + self.sequenced_responses.len()
    }
}

#[cfg(test)]
mod tests;
