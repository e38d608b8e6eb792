//! The indexes that the application on this node has declared.

use std::collections::BTreeSet;

use hearth_index::IndexDefinition;
use hearth_raft::{IndexState, RaftStore, State};
use parking_lot::{Mutex, RwLock};

use crate::request::problem::Problem;

/// The indexes that the application relies on, whatever their state in the cluster.
#[derive(Default)]
pub struct DeclaredIndexes {
    definitions: RwLock<BTreeSet<IndexDefinition>>,
    /// Set while the node's start waits for an index that cannot be built. It may name rows.
    pub failure: Mutex<Option<String>>,
}

impl DeclaredIndexes {
    /// Adds an index, and returns whether it is new.
    pub fn insert(&self, definition: IndexDefinition) -> bool {
        self.definitions.write().insert(definition)
    }

    /// Returns whether an index is not ready, unless the node's start has reported a failure.
    pub(crate) fn is_pending(&self, view: &State) -> bool {
        let has_failed = self.failure.lock().is_some();
        !has_failed && !self.definitions.read().iter().all(|index| is_ready(view, index))
    }

    /// Fails if `key` belongs to a unique index that would not refuse a duplicate. The rows that
    /// failed its build are exempt, so that the application can correct them.
    pub(crate) fn check_put(&self, store: &RaftStore, key: &str) -> Result<(), Problem> {
        let definitions = self.definitions.read();
        let unique = definitions.iter().filter(|it| it.is_unique() && key.starts_with(it.prefix()));
        for index in unique.filter(|index| !store.is_index_ready(index.name())) {
            let view = store.unchecked_view();
            if !is_ready(&view, index) && !view.has_failed_build(index.name(), key) {
                return Err(Problem::index_unavailable(&view, index.name()));
            }
        }
        Ok(())
    }

    /// Describes the first index that is not ready. The probes are public, so this names no row.
    pub(crate) fn unready_reason(&self, view: &State) -> Option<String> {
        if self.failure.lock().is_some() {
            let reason = "an index cannot be built. See this node's log, or run hearth index list";
            return Some(reason.to_owned());
        }
        self.definitions.read().iter().find_map(|index| {
            let status = view.index_status(index.name())?;
            let (done, rows) = (status.rows_done, status.rows);
            matches!(status.state, IndexState::Building)
                .then(|| format!("building the index {index}: {done} of {rows} rows"))
        })
    }
}

/// Returns whether `index` serves queries and refuses duplicates.
pub fn is_ready(view: &State, index: &IndexDefinition) -> bool {
    view.index_status(index.name()).is_some_and(|it| matches!(it.state, IndexState::Ready))
}
