//! The status of the indexes for text search.

use serde::{Deserialize, Serialize};

use crate::open_enum::open_enum;

/// A search index on one node, as of up to a second ago.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SearchIndexStatus {
    /// The table and the fields, such as `notes/:search:title,body`.
    pub name: String,
    /// The prefix of the table.
    pub table: String,
    /// The name of the node.
    pub node: String,
    /// The state.
    pub state: SearchIndexState,
    /// Number of revisions that the node applied over a second ago, and that the index lacks. Absent
    /// unless it is ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag_revisions: Option<u64>,
    /// Number of rows that the index has read.
    pub rows: u64,
    /// Number of those that no search finds, because they are not JSON or have no scope.
    pub skipped_rows: u64,
    /// Size of the index's file.
    pub disk_bytes: u64,
    /// The latest failure. Absent once the index is ready again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

open_enum! {
    /// The state of a search index.
    pub enum SearchIndexState {
        /// It waits for the cluster, or is being built or verified.
        Building,
        /// It serves searches.
        Ready,
        /// It will be rebuilt after a pause.
        Failed,
        /// Its node is stopping.
        Stopped,
    }
}
