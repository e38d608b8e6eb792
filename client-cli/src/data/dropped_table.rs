//! The record that `hearth table drop` leaves in the history, for `hearth kv revert`.
//!
//! Indexes have no history. The transaction that deletes a table's entry in the catalog therefore first
//! replaces it with their names.

use serde::{Deserialize, Serialize};

/// The last value of the entry. No reader of the current keys sees it.
#[derive(Serialize, Deserialize)]
pub(crate) struct DroppedTable {
    /// The names of the indexes that were ready.
    pub(crate) dropped_indexes: Vec<String>,
}
