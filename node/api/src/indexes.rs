//! `/v1/indexes`: the indexes of a cluster, and their progress.

use serde::{Deserialize, Serialize};

use crate::open_enum::open_enum;

/// The indexes of the tables that the principal may read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct IndexList {
    /// The indexes, in the order of their names.
    pub items: Vec<IndexInfo>,
}

/// The status of an index.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct IndexInfo {
    /// The name, which is also the definition, such as `users/:unique:email`.
    pub name: String,
    /// The state.
    pub state: IndexState,
    /// Number of keys in the table.
    pub rows: u64,
    /// Number of those keys that the build has passed.
    pub rows_done: u64,
    /// Number of rows in the index. A row without the first field has no entry.
    pub entries: u64,
    /// The reason why the build failed, and the remedy. Present only in the state `failed`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
}

open_enum! {
    /// The state of an index. Only a ready index answers queries and refuses writes.
    pub enum IndexState {
        /// The existing rows are being added.
        Building,
        /// The index is complete.
        Ready,
        /// The build has stopped.
        Failed,
        /// The entries are being removed.
        Dropping,
    }
}
