//! A frozen view of the state, with the changes that its checkpoint must write.

use std::io;
use std::sync::Arc;

use crate::snapshot::items;
use crate::snapshot::items::{ItemSink, ItemV2, StateEntry};
use crate::state::contents::{State, View};
use crate::state::dirty_set::{CheckpointedList, DirtySet};
use crate::types::raft::LogId;

impl State {
    /// Returns a view for a checkpoint together with the current dirty set, and starts a new dirty
    /// set for the next checkpoint. Seals the value log, so that the view refers only to segments
    /// that no longer change.
    pub fn freeze(&mut self) -> FrozenState {
        self.history.log.seal();
        self.dirty.seal();
        let next = DirtySet::tracking_since(self.last_applied, self.revision);
        let dirty = std::mem::replace(&mut self.dirty, next);
        FrozenState { view: Arc::new(self.clone()), dirty }
    }
}

/// A view of the state and the changes that its checkpoint must write.
#[derive(Debug)]
pub struct FrozenState {
    pub view: View,
    pub dirty: DirtySet,
}

impl FrozenState {
    /// Returns whether the dirty set covers all changes since the checkpoint at `last`.
    pub fn tracks_all_changes_since(&self, last: Option<LogId>) -> bool {
        !self.dirty.abandoned && self.dirty.since == last
    }

    /// Writes every change to `sink`, in ascending order within each kind.
    ///
    /// # Errors
    /// Propagates errors from `sink`.
    pub fn write_changes(&mut self, sink: &mut impl ItemSink) -> io::Result<()> {
        let Self { view, dirty: DirtySet { keys, age_lists, cached_responses, .. } } = self;
        keys.sort_unstable();
        keys.dedup();
        // The sort is stable, so deduplication keeps the earliest record for each name.
        age_lists.sort_by(|(a, _), (b, _)| a.cmp(b));
        age_lists.dedup_by(|(later, _), (first, _)| later == first);
        cached_responses.sort_unstable();
        cached_responses.dedup();

        for key in &*keys {
            match view.keys.get(key) {
                Some(record) => StateEntry::Key(record).write_to(sink)?,
                None => sink.put(&ItemV2::KeyRemoved { key })?,
            }
        }
        for (name, checkpointed) in age_lists {
            match view.ages.get(name) {
                Some(list) => {
                    let is_same =
                        |old: &CheckpointedList| old.created_revision == list.created_revision();
                    items::write_ages(
                        name,
                        list,
                        checkpointed.filter(is_same).map_or(0, |old| old.len),
                        sink,
                    )?;
                }
                None => sink.put(&ItemV2::AgesRemoved { name })?,
            }
        }
        for entry in cached_responses {
            match view.cached_responses.get(entry.key()) {
                Some(entry) => StateEntry::CachedResponse(entry).write_to(sink)?,
                None => sink.put(&ItemV2::CachedResponseRemoved { key: entry.key() })?,
            }
        }
        Ok(())
    }
}
