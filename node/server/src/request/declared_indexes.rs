//! The indexes that the application on this node has declared.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use hearthdb_model::index::IndexDefinition;
use hearthdb_raft::RaftStore;
use hearthdb_state::state::contents::State;
use hearthdb_state::state::indexes::query::IndexState;
use hearthdb_store::backend::Declaration;
use parking_lot::{Mutex, RwLock};

use crate::request::problem::Problem;
use crate::status::unready::Unready;

/// The indexes that the application relies on, whatever their state in the cluster.
#[derive(Default)]
pub struct DeclaredIndexes {
    indexes: RwLock<BTreeMap<IndexDefinition, DeclaredIndex>>,
    /// Set while the node's start waits for an index that cannot be built. It may name rows.
    pub failure: Mutex<Option<String>>,
}

struct DeclaredIndex {
    declaration: Declaration,
    /// The keys that this node has last reported as the reason why the index cannot be built.
    violating_rows: Vec<String>,
}

impl DeclaredIndexes {
    /// Adds an index, and returns whether it is new.
    pub fn insert(&self, declaration: &Declaration) -> bool {
        let mut indexes = self.indexes.write();
        let Entry::Vacant(entry) = indexes.entry(declaration.definition.clone()) else {
            return false;
        };
        entry
            .insert(DeclaredIndex { declaration: declaration.clone(), violating_rows: Vec::new() });
        true
    }

    /// Lets the application correct these rows, although `index` is not ready.
    pub fn set_violating_rows(&self, index: &IndexDefinition, keys: Vec<String>) {
        if let Some(index) = self.indexes.write().get_mut(index) {
            index.violating_rows = keys;
        }
    }

    /// Returns whether an index is not ready, unless the node's start has reported a failure.
    pub(crate) fn is_pending(&self, view: &State) -> bool {
        let has_failed = self.failure.lock().is_some();
        !has_failed && !self.indexes.read().keys().all(|index| is_ready(view, index))
    }

    /// Fails if the row would be missing from an index, or belongs to a unique index that would not
    /// refuse a duplicate.
    pub(crate) fn check_put(
        &self,
        store: &RaftStore,
        key: &str,
        json: &[u8],
    ) -> Result<(), Problem> {
        let indexes = self.indexes.read();
        for (definition, index) in indexes.iter() {
            if !key.starts_with(definition.prefix()) {
                continue;
            }
            index.declaration.check_put(json)?;
            if definition.is_unique()
                && !store.is_index_ready(definition.name())
                && !index.violating_rows.iter().any(|row| row == key)
            {
                let view = store.unchecked_view()?;
                if !is_ready(&view, definition) {
                    return Err(Problem::index_unavailable(&view, definition.name()));
                }
            }
        }
        Ok(())
    }

    /// Like [`DeclaredIndexes::check_put`], but ignores the indexes that are not ready. They may be
    /// waiting for the very rows that a backfill writes, and their builds check those. The row may
    /// lack a default, which has its own backfill.
    pub(crate) fn check_backfill_put(
        &self,
        store: &RaftStore,
        key: &str,
        json: &[u8],
    ) -> Result<(), Problem> {
        for (definition, index) in self.indexes.read().iter() {
            if key.starts_with(definition.prefix()) && store.is_index_ready(definition.name()) {
                let declaration = &index.declaration;
                declaration
                    .check_put(json)
                    .or_else(|_| declaration.check_put(&declaration.with_defaults(json)))?;
            }
        }
        Ok(())
    }

    /// Describes the first index that is not ready. The probes are public, so this names no row.
    pub(crate) fn unready_reason(&self, view: &State) -> Option<Unready> {
        if self.failure.lock().is_some() {
            return Some(Unready::new("an index cannot be built. See this node's log"));
        }
        self.indexes.read().keys().find_map(|index| {
            let status = view.index_status(index.name())?;
            let (done, rows) = (status.rows_done, status.rows);
            matches!(status.state, IndexState::Building).then(|| {
                Unready::new("building an index")
                    .with_detail(format!("building the index {index}: {done} of {rows} rows"))
            })
        })
    }
}

/// Returns whether `index` serves queries and refuses duplicates.
fn is_ready(view: &State, index: &IndexDefinition) -> bool {
    view.index_status(index.name()).is_some_and(|it| matches!(it.state, IndexState::Ready))
}
