//! `/v1/indexes`: the indexes of a cluster, and their progress.

use hearthdb_model::index::IndexDefinition;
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
    /// The name by which to query positions whose `::lower` fields have every letter lowered. Absent if the
    /// index has no `::lower`, or if that lowers only A to Z.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub internal_name: Option<String>,
    /// Present while an index whose `::lower` lowers only A to Z is being replaced. It serves until then.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replacement: Option<IndexReplacement>,
}

impl IndexInfo {
    /// Returns the definition, with the rule of `::lower` that this index has. It is `None` for a cast that
    /// only a newer release knows.
    #[doc(hidden)]
    pub fn definition(&self) -> Option<IndexDefinition> {
        IndexDefinition::from_internal_name(self.internal_name.as_ref().unwrap_or(&self.name)).ok()
    }
}

/// The build of an index whose `::lower` lowers every letter, in place of one from before feature level 13.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct IndexReplacement {
    /// Number of the table's keys that the build has passed.
    pub rows_done: u64,
    /// The reason why the build has stopped, such as rows that differ only in case, and the remedy.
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
