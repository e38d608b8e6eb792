//! The tables that an application declares, and the scans of their rows.

use serde::{Deserialize, Serialize};

use crate::open_enum::open_enum;

/// The catalog has one key for each declared table: this prefix, followed by that of the table. Its
/// value is the JSON of a [`TableInfo`].
pub const CATALOG_PREFIX: &str = "hearth/tables/";

/// A table, as the release that started last has declared it. It is only a hint for tools: nothing
/// keeps other programs from writing other rows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableInfo {
    /// The types of the 1 to 4 parts of a row's name.
    pub key: Vec<KeyType>,
    /// The top-level fields that the type of the rows reads, possibly with their aliases. Empty unless
    /// that type is a struct without flattened fields.
    pub columns: Vec<String>,
}

open_enum! {
    /// The encoding of one part of a row's name.
    pub enum KeyType {
        /// Any text.
        String,
        /// An integer of up to 64 bits, padded to 20 characters.
        Integer,
        /// An integer of 128 bits, padded to 40 characters.
        Integer128,
        /// `true` or `false`.
        Boolean,
        /// A UUID in lowercase, with hyphens.
        Uuid,
    }
}

/// A backfill on one node, or a check of a table's rows that a new release has not passed yet. The
/// numbers start at zero when the node does.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TableScan {
    /// The prefix of the table.
    pub table: String,
    /// The name of the backfill. Absent for a row check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backfill: Option<String>,
    /// The name of a new index, if this is the row check that precedes its build.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub index: Option<String>,
    /// The name of the node.
    pub node: String,
    /// The state.
    pub state: TableScanState,
    /// Number of rows that the latest pass has read.
    pub rows_done: u64,
    /// Number of rows that it has yet to read.
    pub rows_remaining: u64,
    /// Number of rows that this node's backfill has changed.
    pub rows_changed: u64,
    /// Number of rows that still match after the latest pass, because the closure left them alone.
    pub rows_unchanged: u64,
    /// Number of rows that cannot be read or filled. Above 1,000, a backfill may count a row twice.
    pub rows_failed: u64,
    /// The first ten of those rows. Absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failures: Vec<RowFailure>,
}

open_enum! {
    /// The state of a backfill or a row check.
    pub enum TableScanState {
        /// It waits for the cluster, or for the backfills and indexes that were declared before it.
        Waiting,
        /// It is making a pass over the table.
        Scanning,
        /// The backfill has made its pass, and fills the rows that are written later.
        Watching,
        /// Its failed rows keep the node from becoming ready.
        Failed,
    }
}

/// A row that cannot be read or filled.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct RowFailure {
    /// The first 512 characters of the key.
    pub key: String,
    /// The first 512 characters of the reason. A backfill gives it only to a principal that may read
    /// every key.
    pub error: String,
}

impl TableScan {
    /// Returns a name for messages, such as `the backfill user-handles`.
    pub fn subject(&self) -> String {
        match (&self.backfill, &self.index) {
            (Some(name), _) => format!("the backfill {name}"),
            (None, Some(index)) => format!("the index {index}"),
            (None, None) => format!("the row check of {}", self.table),
        }
    }
}
