//! Reads the status and the rows of indexes.

use hearthdb_model::index::IndexDefinition;

use crate::command::key::{Key, KeyRange};
use crate::state::contents::State;
use crate::state::indexes::{Index, Phase};
use crate::state::terms::IndexId;

/// Whether an index can be queried, or why not.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IndexState {
    /// The leader is adding the existing rows.
    Building,
    /// The index can be queried, and refuses the writes that would violate it.
    Ready,
    /// The build has stopped. The text has the cause and the remedy, and may name rows.
    Failed(String),
    /// The leader is removing the entries.
    Dropping,
}

/// An index and the progress of its build.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IndexStatus {
    /// The table and the fields.
    pub definition: IndexDefinition,
    /// Whether the index can be queried.
    pub state: IndexState,
    /// The number of keys in the table.
    pub rows: u64,
    /// The number of those that the current build has passed.
    pub rows_done: u64,
    /// The number of rows in the index.
    pub entries: u64,
    /// The index that is going to replace this one, whose `::lower` lowers only ASCII letters.
    pub replacement: Option<Box<IndexStatus>>,
}

impl State {
    /// Returns the status of the index `name`, if it is declared.
    pub fn index_status(&self, name: &str) -> Option<IndexStatus> {
        self.indexes.serving(name).map(|index| self.status_of(index))
    }

    /// Returns the status of every index, ordered by name.
    pub fn index_statuses(&self) -> Vec<IndexStatus> {
        self.indexes.all_serving().map(|index| self.status_of(index)).collect()
    }

    /// Returns the status of `index`, which must be one of this state.
    pub fn status_of(&self, index: &Index) -> IndexStatus {
        let rows = self.count_client_keys(&index.table());
        let (state, rows_done) = match &index.phase {
            Phase::Building { cursor, .. } => {
                (IndexState::Building, self.count_client_keys(&index.table().before(cursor)))
            }
            Phase::Ready => (IndexState::Ready, rows),
            Phase::Failed { reason, rows, .. } => {
                let restart = match self.indexes.replaced_by(index) {
                    Some(_) => "The leader then restarts the build",
                    None => "A node that declares the index then restarts the build",
                };
                (IndexState::Failed(format!("{}. {restart}", describe(reason, rows))), 0)
            }
            Phase::Dropping => (IndexState::Dropping, 0),
        };
        let entries = self.index_tree(index.id).len() as u64;
        let replacement =
            self.indexes.replacement_of(index).map(|new| Box::new(self.status_of(new)));
        IndexStatus {
            definition: index.definition.clone(),
            state,
            rows,
            rows_done,
            entries,
            replacement,
        }
    }

    /// Returns the ID of the index with this internal `name`, if it is ready.
    pub(crate) fn ready_index(&self, name: &str) -> Option<IndexId> {
        self.indexes.get(name).filter(|index| index.phase == Phase::Ready).map(|index| index.id)
    }

    /// Returns the position of a row, if the index with this internal `name` is ready and contains it.
    pub fn index_position(&self, name: &str, row_key: impl AsRef<[u8]>) -> Option<Key> {
        self.get(row_key)?.position(self.ready_index(name)?)
    }

    /// Like [`State::is_unchanged`], for a range of positions. False unless the index with this
    /// internal `name` is ready.
    ///
    /// A ready index depends only on the rows, so it may have been rebuilt since `revision`.
    pub fn is_index_unchanged(
        &self,
        name: &str,
        range: &KeyRange,
        revision: u64,
        count: u64,
    ) -> bool {
        self.ready_index(name).map(|id| self.index_tree(id)).is_some_and(|tree| {
            (self.compacted_revision()..=self.revision).contains(&revision)
                && tree.range(range).len() as u64 == count
                && !tree.has_newer(range, revision)
        })
    }
}

/// Returns the cause and the remedy of a failed build.
fn describe(reason: &str, rows: &[Key]) -> String {
    match rows {
        [] => reason.to_owned(),
        [row] => format!("cannot add {row:?}: {reason}. Change or delete the row"),
        [a, b] => format!("{a:?} and {b:?} have the same value. Change or delete one of them"),
        _ => {
            let pairs = rows.as_chunks().0.iter().map(|[a, b]| format!("{a:?} and {b:?}"));
            let pairs = Vec::from_iter(pairs).join(", ");
            format!("these pairs have the same value: {pairs}. Change or delete one row of each")
        }
    }
}
