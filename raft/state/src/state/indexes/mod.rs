//! Secondary indexes: their definitions, and the commands that declare and drop them.
//!
//! A definition is an internal key. Every write derives the row's [terms](crate::state::terms) from
//! the definitions ([`writes`]), and the leader supplies those of older rows ([`backfill`]). See
//! `docs/internals/indexes.md`.
//!
//! **Invariants.**
//! - A term in a record is that of the record's value, in every phase. A build can therefore start
//!   again without clearing anything.
//! - A ready index lacks no term. If it is unique, no two rows share a term without a null.
//! - Every term belongs to a definition, so the ID of a removed definition is free.

pub mod backfill;
pub mod query;
pub(super) mod writes;

use std::sync::Arc;

use hearthdb_io::codec;
use hearthdb_model::index::IndexDefinition;
pub use hearthdb_model::keys::INDEX_PREFIX;
use serde::{Deserialize, Serialize};

use crate::command::index::{
    INDEXES_MAX, IndexStep, IndexViolation, ROW_INDEXES_MAX, STEP_ROWS_MAX,
};
use crate::command::key::{Key, KeyRange};
use crate::command::reply::Reply;
use crate::state::contents::State;
use crate::state::history::Changes;
use crate::state::record::Record;
use crate::state::terms::IndexId;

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
    /// Writes do not maintain it.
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
}

impl Index {
    fn decode(name: &[u8], record: &Record) -> Result<Self, String> {
        let decoded = codec::decode_v2("index", record.inline_value().unwrap_or_default());
        let (id, phase) = decoded.map_err(|error| error.to_string())?;
        Ok(Self { definition: String::from_utf8_lossy(name).parse()?, id, phase })
    }

    fn key(&self) -> Key {
        [INDEX_PREFIX, self.definition.name()].concat().into()
    }

    fn table(&self) -> KeyRange {
        KeyRange::prefix(self.definition.prefix())
    }
}

/// The declared indexes, ordered by name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Indexes(Vec<Arc<Index>>);

impl Indexes {
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Arc<Index>> {
        self.0.iter()
    }

    pub fn get(&self, name: &str) -> Option<&Arc<Index>> {
        self.search(name.as_bytes()).ok().map(|at| &self.0[at])
    }

    fn search(&self, name: &[u8]) -> Result<usize, usize> {
        self.0.binary_search_by(|index| index.definition.name().as_bytes().cmp(name))
    }

    /// Returns the indexes whose prefix matches `key`. None matches an internal key.
    fn covering(&self, key: &[u8]) -> impl Iterator<Item = &Arc<Index>> {
        let order = move |it: &Index| it.definition.name().as_bytes().first().cmp(&key.first());
        let rest = self.0[self.0.partition_point(|index| order(index).is_lt())..].iter();
        rest.take_while(move |index| order(index).is_eq())
            .filter(move |index| key.starts_with(index.definition.prefix().as_bytes()))
    }

    /// Returns the ID for a new index on `prefix`, or the limit that has been reached.
    fn allocate_id(&self, prefix: &str) -> Result<IndexId, u64> {
        let prefixes = self.iter().map(|index| index.definition.prefix());
        let mut tables = prefixes.filter(|other| other.starts_with(prefix)).chain([prefix]);
        if tables.any(|table| self.covering(table.as_bytes()).count() >= ROW_INDEXES_MAX) {
            return Err(ROW_INDEXES_MAX as u64);
        }
        let is_free = |id: &IndexId| self.iter().all(|index| index.id != *id);
        (0..INDEXES_MAX).find(is_free).ok_or(INDEXES_MAX.into())
    }
}

impl State {
    /// Updates [`State::indexes`] if `key` is a definition. `record` is `None` for a removal.
    pub(crate) fn track_index_definition(&mut self, key: &[u8], record: Option<&Record>) {
        let Some(name) = key.strip_prefix(INDEX_PREFIX.as_bytes()) else { return };
        let indexes = Arc::make_mut(&mut self.indexes);
        let (Ok(at) | Err(at)) = indexes.search(name).inspect(|at| drop(indexes.0.remove(*at)));
        match record.map(|record| Index::decode(name, record)) {
            Some(Ok(index)) => indexes.0.insert(at, Arc::new(index)),
            Some(Err(error)) => tracing::error!(error, "cannot decode the definition of an index"),
            None => {}
        }
    }

    pub(super) fn create_index(&mut self, changes: &mut Changes, name: &str) -> Reply {
        if let Some(index) = self.indexes.get(name).cloned() {
            let should_restart = match &index.phase {
                Phase::Building { .. } | Phase::Ready => false,
                Phase::Failed { rows, revision, .. } => {
                    let is_unchanged =
                        |row| self.is_unchanged(&KeyRange::single(row), *revision, 1);
                    rows.is_empty() || !rows.iter().all(is_unchanged)
                }
                Phase::Dropping => true,
            };
            if should_restart {
                self.set_phase(changes, &index, &self.first_phase(&index.definition));
            }
            return Reply::Written { created: index.phase == Phase::Dropping };
        }
        // The leader has checked the name.
        let Ok(definition) = name.parse::<IndexDefinition>() else {
            return Reply::PreconditionFailed { current: None };
        };
        match self.indexes.allocate_id(definition.prefix()) {
            Ok(id) => {
                let index = Index { phase: self.first_phase(&definition), definition, id };
                self.set_phase(changes, &index, &index.phase);
                Reply::Written { created: true }
            }
            Err(limit) => {
                let violation = IndexViolation::TooManyIndexes { index: name.to_owned(), limit };
                Reply::IndexViolated(Box::new(violation))
            }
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
        let Some(index) = self.indexes.get(name).cloned() else {
            return Reply::Deleted { existed: false };
        };
        self.set_phase(changes, &index, &Phase::Dropping);
        self.strip_index(&index);
        Reply::Deleted { existed: true }
    }

    pub(super) fn advance_index(
        &mut self,
        changes: &mut Changes,
        name: &str,
        step: IndexStep,
    ) -> Reply {
        let outdated = Reply::PreconditionFailed { current: None };
        let Some(index) = self.indexes.get(name).cloned() else { return outdated };
        match (index.phase.clone(), step) {
            // An import gives its rows old revisions, but it also compacts the history.
            (Phase::Building { since_revision, cursor }, IndexStep::Backfill(backfill))
                if backfill.start == cursor
                    && backfill.revision >= since_revision.max(self.compacted_revision()) =>
            {
                let phase = self.apply_backfill(&index, since_revision, backfill);
                self.set_phase(changes, &index, &phase);
            }
            (Phase::Building { .. }, IndexStep::Fail(reason)) => {
                let phase = Phase::Failed { reason, rows: Vec::new(), revision: self.revision };
                self.set_phase(changes, &index, &phase);
            }
            (Phase::Dropping, IndexStep::Strip) => self.strip_index(&index),
            _ => return outdated,
        }
        Reply::Written { created: false }
    }

    /// Removes the first entries of `index`, and its definition if none is left.
    fn strip_index(&mut self, index: &Index) {
        let entries = self.index_tree(index.id).iter().take(step_rows_max());
        for record in Vec::from_iter(entries.cloned()) {
            self.set_terms(record.key(), &record.terms_with(index.id, None));
        }
        if self.index_tree(index.id).is_empty() {
            self.set_internal(index.key(), None);
        }
    }

    fn set_phase(&mut self, changes: &mut Changes, index: &Index, phase: &Phase) {
        match codec::encode_v2("index", &(index.id, phase)) {
            Ok(value) => self.set_internal(index.key(), Some(&value)),
            Err(error) => changes.error = Some(error.into()),
        }
    }
}

fn step_rows_max() -> usize {
    if crate::has_small_sizes() { 3 } else { STEP_ROWS_MAX }
}

/// Returns whether `key` can be a row of a table. Positions are text, so other keys are not indexed.
fn is_row(key: &[u8]) -> bool {
    str::from_utf8(key).is_ok()
}
