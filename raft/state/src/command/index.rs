//! The steps that build and drop indexes, and the reasons for which indexes refuse commands. The
//! layouts are frozen. See [`crate::state::indexes`].

use serde::{Deserialize, Serialize};

use crate::command::key::Key;

/// Maximum number of indexes in a cluster.
pub const INDEXES_MAX: u16 = 256;
/// Maximum number of indexes whose prefixes match one key.
pub const ROW_INDEXES_MAX: usize = 8;
/// Maximum number of rows that one [`IndexStep`] changes, and thus the time that requests wait.
/// It decides the result of a drop, so a change needs a feature level.
pub const STEP_ROWS_MAX: usize = 64;

/// A bounded part of the work on an index.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum IndexStep {
    /// Adds existing rows to an index that is being built.
    Backfill(Backfill),
    /// Fails a build that the leader cannot continue. Contains the cause and the remedy.
    Fail(String),
    /// Removes rows from an index that is being dropped.
    Strip,
}

/// The terms of consecutive rows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backfill {
    /// The revision at which the rows were read.
    pub revision: u64,
    /// The cursor of the build before this step.
    pub start: Key,
    /// The cursor after this step, or `None` if it is the last.
    pub end: Option<Key>,
    /// The rows that belong in the index, each with its term or the reason why that is invalid.
    pub rows: Vec<(Key, Result<String, String>)>,
}

/// The reason why an index refused a command. It names no row other than those of the command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum IndexViolation {
    /// Two rows would have the same value in a unique index.
    #[error("index {index}: another row has the same value. Choose a different one")]
    Duplicate {
        /// The name of the index.
        index: String,
    },
    /// A row has a field that cannot be indexed.
    #[error("index {index}: cannot add {key:?}: {reason}. Change the value")]
    InvalidValue {
        /// The name of the index.
        index: String,
        /// The key of the row.
        key: Key,
        /// The rule that the value breaks.
        reason: String,
    },
    /// The cluster or the table has no capacity for a new index.
    #[error(
        "index {index}: the limit of {limit} indexes has been reached. Remove unused ones with \
         `hearth index drop`"
    )]
    TooManyIndexes {
        /// The name of the new index.
        index: String,
        /// The limit of the cluster or of a table.
        limit: u64,
    },
}
