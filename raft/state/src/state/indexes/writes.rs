//! Derives the terms of each written row, and checks them at the end of the command, so that a
//! transaction may swap two unique values.

use std::collections::BTreeMap;
use std::sync::Arc;

use hearthdb_model::index::{TermError, has_null};

use crate::command::index::IndexViolation;
use crate::command::key::{Key, KeyRange};
use crate::state::contents::State;
use crate::state::history::Changes;
use crate::state::indexes::{Index, Indexes, Phase, is_row};
use crate::state::terms::Terms;

/// The rows that a command has written and that may violate an index.
#[derive(Debug, Default)]
pub(crate) struct IndexedRows {
    /// Each write, with the error of its value, if any. The last one of a row counts.
    writes: Vec<(Arc<Index>, Key, Option<TermError>)>,
    /// Whether they must be checked. A batch has already checked the entries that it added to a ready index.
    needs_check: bool,
}

impl IndexedRows {
    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }
}

/// The way in which a row violates an index.
pub(in crate::state) enum Conflict {
    /// The row with this key has the same term.
    Duplicate(Key),
    /// The value cannot be indexed, for this reason.
    InvalidValue(String),
}

impl Conflict {
    /// Returns the phase of a build that found this conflict in the row `key` at `revision`.
    pub(super) fn into_failure(self, key: Key, revision: u64) -> Phase {
        // The state hash covers the phase. It must not quote a key, because the characters that
        // `Debug` escapes depend on the compiler's version.
        let (reason, rows) = match self {
            Self::Duplicate(other) => (String::new(), vec![other, key]),
            Self::InvalidValue(reason) => (reason, vec![key]),
        };
        Phase::Failed { reason, rows, revision }
    }

    fn into_violation(self, index: &Index, key: Key) -> IndexViolation {
        let index = index.definition.to_string();
        match self {
            Self::Duplicate(_) => IndexViolation::Duplicate { index },
            Self::InvalidValue(reason) => IndexViolation::InvalidValue { index, key, reason },
        }
    }
}

impl Indexes {
    /// Returns the indexes that a write of `key` maintains.
    pub fn maintained(&self, key: &[u8]) -> impl Iterator<Item = &Arc<Index>> {
        let is_active =
            |index: &Index| matches!(index.phase, Phase::Building { .. } | Phase::Ready);
        self.covering(key).filter(move |index| is_active(index) && is_row(key))
    }
}

impl State {
    /// Returns the terms of a row with this `value`, and adds the row to `written`.
    pub(crate) fn derive_terms(&self, key: &Key, value: &[u8], written: &mut IndexedRows) -> Terms {
        if self.indexes.iter().len() == 0 {
            return Terms::default();
        }
        let limits = self.index_limits();
        let terms = self.indexes.maintained(key).filter_map(|index| {
            let term = index.definition.term_within(value, limits);
            let error = term.as_ref().err().copied();
            let is_unique = index.definition.is_unique();
            written.needs_check |= error.is_some()
                || is_unique
                    && !(index.phase == Phase::Ready && self.index_trees.is_batched(index.id));
            // A valid value also supersedes an earlier error.
            if is_unique || written.needs_check {
                written.writes.push((Arc::clone(index), key.clone(), error));
            }
            Some((index.id, term.ok()??))
        });
        terms.collect()
    }

    /// Runs `write`, which sets or removes about this number of `rows`, as one [batch](State::batch_index_edits).
    pub(crate) fn write_in_batch<R>(
        &mut self,
        changes: &mut Changes,
        rows: usize,
        write: impl FnOnce(&mut Self, &mut Changes) -> R,
    ) -> R {
        let (result, has_duplicate) =
            self.batch_index_edits(rows, Vec::new(), |state| write(state, changes));
        changes.indexed_rows.needs_check |= has_duplicate;
        result
    }

    /// Checks the rows that the current command has written, and fails the builds that they violate.
    ///
    /// # Errors
    /// Fails if a row violates a ready index. The caller must then revert the command.
    pub(crate) fn check_indexes(&mut self, changes: &mut Changes) -> Result<(), IndexViolation> {
        let IndexedRows { writes, needs_check } = std::mem::take(&mut changes.indexed_rows);
        if !needs_check {
            return Ok(());
        }
        let mut rows = BTreeMap::new();
        for (index, key, error) in writes {
            rows.insert((index.id, key), (index, error));
        }
        let mut failures = BTreeMap::new();
        for ((id, key), (index, error)) in rows {
            changes.progress.step();
            let conflict = match error {
                Some(error) => self.get(&key).map(|_| Conflict::InvalidValue(error.to_string())),
                None if !index.definition.is_unique() => None,
                None => {
                    let term = self.get(&key).and_then(|record| record.term(id));
                    term.and_then(|term| self.find_duplicate_term(&index, &key, term))
                }
            };
            let Some(conflict) = conflict else { continue };
            if index.phase == Phase::Ready {
                return Err(conflict.into_violation(&index, key));
            }
            failures.entry(id).or_insert((index, key, conflict));
        }
        for (index, key, conflict) in failures.into_values() {
            let phase = conflict.into_failure(key, changes.revision());
            self.set_phase(changes, &index, &phase);
        }
        Ok(())
    }

    /// Looks for another row with the `term` of `key`, if `index` forbids that.
    pub(in crate::state) fn find_duplicate_term(
        &self,
        index: &Index,
        key: &[u8],
        term: &[u8],
    ) -> Option<Conflict> {
        if !index.definition.is_unique() || has_null(term) {
            return None;
        }
        // Equal terms are adjacent, so the first other row decides. An end would take a second search.
        let mut rows = self.index_tree(index.id).range(&KeyRange { start: term.into(), end: None });
        let other = rows.find(|other| other.key() != key)?;
        (other.term(index.id) == Some(term)).then(|| Conflict::Duplicate(other.key().into()))
    }
}
