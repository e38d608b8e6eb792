//! Secondary indexes: their definitions, and the commands that declare and drop them.
//!
//! A definition is an internal key. Every write derives the row's [terms](crate::state::terms) from
//! the definitions ([`writes`]), and the leader supplies those of older rows ([`backfill`]). See
//! `docs/internals/storage.md#secondary-indexes`.
//!
//! **Invariants.**
//! - A term in a record is that of the record's value, in every phase. A build can therefore start
//!   again without clearing anything.
//! - A ready index lacks no term. If it is unique, no two rows share a term without a null.
//! - Every term belongs to a definition, so the ID of a removed definition is free.
//! - At most one index of a name is ready, and it is the one that [serves](Indexes::serving) the name.

pub mod backfill;
mod catalog;
pub mod query;
mod replacement;
pub(super) mod writes;

use std::collections::BTreeSet;
use std::sync::Arc;

use hearthdb_io::codec;
use hearthdb_model::index::{IndexDefinition, IndexLimits};
pub use hearthdb_model::keys::INDEX_PREFIX;
use hearthdb_model::limits::BULK_PAGE_ROWS_MAX;
use serde::{Deserialize, Serialize};

use crate::command::index::{IndexStep, IndexViolation, STEP_ROWS_MAX, SharedBackfill};
use crate::command::key::{Key, KeyRange};
use crate::command::level::LEVEL_13;
use crate::command::reply::Reply;
use crate::state::contents::State;
use crate::state::history::Changes;
pub use crate::state::indexes::catalog::Indexes;
use crate::state::record::Record;
use crate::state::terms::IndexId;

/// An [`IndexStep::StripRows`] ends with the row at which its keys and terms reach this size. It decides
/// the result of that step, so a change needs a feature level.
const STRIP_BYTES_MAX: usize = 1 << 20;

/// The size of the next step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StepSize {
    /// For a cluster that serves requests.
    Small,
    /// For an idle one. Below feature level 13, it is small too.
    Large,
}

impl StepSize {
    fn rows_max(self) -> usize {
        match (self, crate::has_small_sizes()) {
            (Self::Small, false) => STEP_ROWS_MAX,
            (Self::Large, false) => BULK_PAGE_ROWS_MAX,
            (Self::Small, true) => 3,
            (Self::Large, true) => 7,
        }
    }
}

/// The phase of an index. The layout is frozen.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// Writes maintain the index, but it refuses none.
    Building {
        /// Every write after this revision has maintained the index.
        since_revision: u64,
        /// The rows before this key are indexed.
        cursor: Key,
    },
    /// The index is complete, and refuses the writes that would violate it.
    Ready,
    /// The `rows` violated the index at `revision`, or there are none and the leader gave up.
    /// Writes do not maintain it. Duplicates are listed in pairs.
    Failed { reason: String, rows: Vec<Key>, revision: u64 },
    /// Writes do not maintain the index, and the leader removes its terms.
    Dropping,
}

/// A declared index.
#[derive(Debug, PartialEq, Eq)]
pub struct Index {
    pub definition: IndexDefinition,
    pub id: IndexId,
    pub phase: Phase,
    /// The revision at which the phase began, if `::lower` lowers every letter. Otherwise 0.
    phase_revision: u64,
}

impl Index {
    /// **Frozen layout.** The ID, the phase and, if `::lower` lowers every letter, its revision.
    fn decode(internal_name: &str, record: &Record) -> Result<Self, String> {
        let definition = IndexDefinition::from_internal_name(internal_name)?;
        let value = record.inline_value().unwrap_or_default();
        let decoded = match definition.has_unicode_lower() {
            true => codec::decode_v2("index", value),
            false => codec::decode_v2("index", value).map(|(id, phase)| (id, phase, 0)),
        };
        let (id, phase, phase_revision) = decoded.map_err(|error| error.to_string())?;
        Ok(Self { definition, id, phase, phase_revision })
    }

    fn key(&self) -> Key {
        [INDEX_PREFIX, self.definition.internal_name()].concat().into()
    }

    fn table(&self) -> KeyRange {
        KeyRange::prefix(self.definition.prefix())
    }
}

impl State {
    /// Returns the limits of indexes at the cluster's feature level.
    pub fn index_limits(&self) -> IndexLimits {
        IndexLimits::at(self.feature_level())
    }

    /// Returns the step that continues a drop.
    pub fn next_strip(&self, size: StepSize) -> IndexStep {
        match u16::try_from(size.rows_max()) {
            Ok(rows) if self.feature_level() >= LEVEL_13 => IndexStep::StripRows(rows),
            _ => IndexStep::Strip,
        }
    }

    /// Updates [`State::indexes`] if `key` is a definition. `record` is `None` for a removal.
    pub(crate) fn track_index_definition(&mut self, key: &[u8], record: Option<&Record>) {
        let Some(name) = key.strip_prefix(INDEX_PREFIX.as_bytes()) else { return };
        let name = String::from_utf8_lossy(name);
        let indexes = Arc::make_mut(&mut self.indexes);
        indexes.remove(&name);
        match record.map(|record| Index::decode(&name, record)) {
            Some(Ok(index)) => indexes.insert(Arc::new(index)),
            Some(Err(error)) => tracing::error!(error, "cannot decode the definition of an index"),
            None => {}
        }
    }

    pub(super) fn create_index(&mut self, changes: &mut Changes, name: &str) -> Reply {
        // The leader has checked the name.
        let Ok(definition) = name.parse::<IndexDefinition>() else {
            return Reply::PreconditionFailed { current: None };
        };
        let has_old_rule = self.feature_level() < LEVEL_13
            || self.indexes.get(name).is_some_and(|index| index.phase != Phase::Dropping);
        self.declare_index(
            changes,
            if has_old_rule { definition.with_ascii_lower() } else { definition },
        )
    }

    fn declare_index(&mut self, changes: &mut Changes, definition: IndexDefinition) -> Reply {
        if let Some(index) = self.indexes.get(definition.internal_name()).cloned() {
            if self.should_restart(&index) {
                self.set_phase(changes, &index, &self.first_phase(&index.definition));
            }
            return Reply::Written { created: index.phase == Phase::Dropping };
        }
        match self.indexes.allocate_id(definition.name(), definition.prefix(), self.index_limits())
        {
            Ok(id) => {
                let phase = self.first_phase(&definition);
                let index = Index { definition, id, phase, phase_revision: 0 };
                self.set_phase(changes, &index, &index.phase);
                Reply::Written { created: true }
            }
            Err(limit) => {
                let (index, limit) = (definition.to_string(), limit as u64);
                Reply::IndexViolated(Box::new(IndexViolation::TooManyIndexes { index, limit }))
            }
        }
    }

    /// Returns whether a declaration builds `index` again.
    fn should_restart(&self, index: &Index) -> bool {
        match &index.phase {
            Phase::Building { .. } | Phase::Ready => false,
            Phase::Failed { reason, rows, revision } => {
                let is_unchanged = |row| self.is_unchanged(&KeyRange::single(row), *revision, 1);
                // The text of a `TermError` is frozen.
                let is_limit_raised =
                    reason.ends_with("the limit is 512") && self.feature_level() >= LEVEL_13;
                rows.is_empty() || is_limit_raised || !rows.iter().all(is_unchanged)
            }
            Phase::Dropping => true,
        }
    }

    fn first_phase(&self, definition: &IndexDefinition) -> Phase {
        let cursor = Key::from(definition.prefix());
        match self.count_prefix(&cursor) {
            0 => Phase::Ready,
            _ => Phase::Building { since_revision: self.revision, cursor },
        }
    }

    pub(super) fn drop_index(&mut self, changes: &mut Changes, name: &str) -> Reply {
        let named = self.indexes.named(name).to_vec();
        for index in &named {
            self.set_phase(changes, index, &Phase::Dropping);
            self.strip_first_entries(index);
        }
        Reply::Deleted { existed: !named.is_empty() }
    }

    pub(super) fn advance_index(
        &mut self,
        changes: &mut Changes,
        internal_name: &str,
        step: IndexStep,
    ) -> Reply {
        let outdated = Reply::PreconditionFailed { current: None };
        let Some(index) = self.indexes.get(internal_name).cloned() else { return outdated };
        match (&index.phase, step) {
            (_, IndexStep::Backfill(backfill)) => {
                return self
                    .apply_backfill(changes, SharedBackfill::of_one(internal_name, backfill));
            }
            (_, IndexStep::SharedBackfill(backfill)) => {
                return self.apply_backfill(changes, backfill);
            }
            (Phase::Building { .. }, IndexStep::Fail(reason)) => {
                let phase = Phase::Failed { reason, rows: Vec::new(), revision: self.revision };
                self.set_phase(changes, &index, &phase);
            }
            (Phase::Dropping, IndexStep::Strip) => self.strip_first_entries(&index),
            (Phase::Dropping, IndexStep::StripRows(rows)) => self.strip_rows(&index, rows.into()),
            (_, IndexStep::Replace) => {
                let definition = self.due_replacement(&index);
                return definition.map_or(outdated, |it| self.declare_index(changes, it));
            }
            _ => return outdated,
        }
        Reply::Written { created: false }
    }

    /// Removes the first entries of `index`, and its definition if none is left.
    fn strip_first_entries(&mut self, index: &Index) {
        let entries = self.index_tree(index.id).iter().take(StepSize::Small.rows_max());
        for record in Vec::from_iter(entries.cloned()) {
            self.replace_terms(&record, &record.terms_with(index.id, None));
        }
        self.remove_if_stripped(index);
    }

    /// Removes up to `rows_max` rows from `index` and from the other indexes that are being dropped, and the
    /// definition of `index` if no entry is left.
    ///
    /// It takes the row of the first entry, and continues in the order of the keys for as long as the rows
    /// are in `index`. Their records are neighbours in memory. Freeing them in the order of the index
    /// would scatter the survivors, which the node would then move.
    fn strip_rows(&mut self, index: &Index, mut rows_max: usize) {
        let indexes = self.indexes.iter().filter(|other| other.phase == Phase::Dropping);
        let dropping = BTreeSet::from_iter(indexes.map(|other| other.id));
        let mut bytes = 0;
        while rows_max > 0
            && let Some(first) = self.index_tree(index.id).iter().next()
        {
            let later = self.keys.range(&KeyRange { start: first.key().into(), end: None });
            let run = later.take(rows_max).take_while(|record| record.term(index.id).is_some());
            let run = run.take_while(|record| {
                let has_capacity = bytes < STRIP_BYTES_MAX;
                bytes += record.key().len() + record.encoded_terms().len();
                has_capacity
            });
            let run = Vec::from_iter(run.cloned());
            if run.is_empty() {
                break;
            }
            rows_max -= run.len();
            self.batch_index_edits(run.len(), Vec::new(), |state| {
                for record in &run {
                    let kept = record.terms().filter(|(id, _)| !dropping.contains(id));
                    state.replace_terms(record, &kept.collect());
                }
            });
        }
        self.remove_if_stripped(index);
    }

    fn remove_if_stripped(&mut self, index: &Index) {
        if self.index_tree(index.id).is_empty() {
            self.set_internal(index.key(), None);
        }
    }

    fn set_phase(&mut self, changes: &mut Changes, index: &Index, phase: &Phase) {
        let encoded = match index.definition.has_unicode_lower() {
            true => codec::encode_v2("index", &(index.id, phase, self.revision)),
            false => codec::encode_v2("index", &(index.id, phase)),
        };
        match encoded {
            Ok(value) => self.set_internal(index.key(), Some(&value)),
            Err(error) => changes.error = Some(error.into()),
        }
        if *phase == Phase::Ready {
            self.retire_replaced(changes, index);
        }
    }
}

/// Returns whether `key` can be a row of a table. Positions are text, so other keys are not indexed.
fn is_row(key: &[u8]) -> bool {
    str::from_utf8(key).is_ok()
}
