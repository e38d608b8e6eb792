//! Replaces an index whose `::lower` lowers only ASCII letters, once the cluster is at feature level 13.
//!
//! The replacement is a second index with the same name, and is built like any other. Until it is ready,
//! the old index answers queries and refuses its own duplicates. The command that completes the build
//! also begins to drop the old one, so a name never has two ready indexes, nor none in between.
//!
//! A client of 0.7.0 knows only the old rule, so the bounds of its queries are converted.

use std::sync::Arc;

use hearthdb_model::index::IndexDefinition;

use crate::command::key::{Key, KeyRange};
use crate::command::level::LEVEL_13;
use crate::state::contents::State;
use crate::state::history::Changes;
use crate::state::indexes::{Index, Indexes, Phase};

impl Indexes {
    /// Returns the index that is being built to replace `index`, or has failed to.
    pub fn replacement_of(&self, index: &Index) -> Option<&Arc<Index>> {
        let [old, new] = self.named(index.definition.name()) else { return None };
        (old.id == index.id && old.phase == Phase::Ready).then_some(new)
    }

    /// Returns the ready index that `index` is going to replace.
    pub(super) fn replaced_by(&self, index: &Index) -> Option<&Arc<Index>> {
        let old = self.get(index.definition.name())?;
        (old.id != index.id && old.phase == Phase::Ready).then_some(old)
    }

    /// Returns the ready index that lowers every letter, if `internal_name` stands for its older rule.
    pub fn successor(&self, internal_name: &str) -> Option<&Arc<Index>> {
        let index = self.serving(internal_name)?;
        (index.definition.has_unicode_lower() && index.phase == Phase::Ready).then_some(index)
    }
}

impl Index {
    /// Converts a range of positions whose client has lowered only ASCII letters.
    pub fn lower_range(&self, range: &KeyRange) -> KeyRange {
        let lower = |position: &[u8]| Key::from(self.definition.lower_position(position));
        let end = range.end.as_ref().and_then(|end| match end.split_last() {
            // The end of a prefix is that prefix with its last byte raised, which may be another letter.
            Some((last @ 1.., rest)) => {
                KeyRange::prefix(lower(&[rest, &[last - 1][..]].concat())).end
            }
            _ => Some(lower(end)),
        });
        KeyRange { start: lower(&range.start), end }
    }
}

impl State {
    /// Returns the definition of the replacement for `index`, if a build of it should start.
    pub fn due_replacement(&self, index: &Index) -> Option<IndexDefinition> {
        let is_due = index.phase == Phase::Ready
            && self.feature_level() >= LEVEL_13
            && self.indexes.replacement_of(index).is_none_or(|new| self.should_restart(new));
        index.definition.replacement().filter(|_| is_due)
    }

    /// Like [`State::is_index_unchanged`], for a client that has queried the [successor](Indexes::successor)
    /// of `name` by the old rule.
    pub(crate) fn is_successor_unchanged(
        &self,
        name: &str,
        range: &KeyRange,
        revision: u64,
        count: u64,
    ) -> bool {
        self.indexes.successor(name).is_some_and(|new| {
            // An earlier query may have read the old index, which has other rows in the range.
            let is_comparable = revision > new.phase_revision || revision == self.revision;
            let name = new.definition.internal_name();
            is_comparable && self.is_index_unchanged(name, &new.lower_range(range), revision, count)
        })
    }

    /// Begins to drop the index that `index` replaces, now that it is ready.
    pub(super) fn retire_replaced(&mut self, changes: &mut Changes, index: &Index) {
        if let Some(old) = self.indexes.replaced_by(index).cloned() {
            self.set_phase(changes, &old, &Phase::Dropping);
        }
    }
}
