//! The steps that build and drop indexes, and the reasons for which indexes refuse commands. The
//! layouts are frozen. See [`crate::state::indexes`].

use serde::{Deserialize, Serialize};

use crate::command::key::Key;

/// Maximum number of rows that a step changes beside requests, which wait for it, and in any step below
/// feature level 13. It decides the result of a drop, so a change needs a feature level.
pub const STEP_ROWS_MAX: usize = 64;

/// A bounded part of the work on an index.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum IndexStep {
    /// Adds existing rows to an index that is being built, below feature level 13.
    Backfill(Backfill),
    /// Fails a build that the leader cannot continue. Contains the cause and the remedy.
    Fail(String),
    /// Removes [`STEP_ROWS_MAX`] rows from an index that is being dropped.
    Strip,
    /// Adds existing rows to several indexes of a table. Needs feature level 13, as do those below.
    SharedBackfill(SharedBackfill),
    /// Removes up to this many rows from an index that is being dropped.
    StripRows(u16),
    /// Starts to build the replacement of a ready index whose `::lower` lowers only ASCII letters.
    Replace,
}

/// The term of a row, or the reason why that is invalid.
pub type DerivedTerm = Result<String, String>;

/// The terms of consecutive rows, in indexes that have the same prefix and the same cursor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedBackfill {
    /// The internal names of the indexes.
    pub indexes: Vec<String>,
    /// The revision at which the rows were read.
    pub revision: u64,
    /// The cursor of the builds before this step.
    pub start: Key,
    /// The cursor after this step, or `None` if it is the last.
    pub end: Option<Key>,
    /// The rows, each with one item for each index. That is `None` if the row does not belong in it.
    pub rows: Vec<(Key, Vec<Option<DerivedTerm>>)>,
}

impl SharedBackfill {
    /// Converts a step of the index `name`.
    pub(crate) fn of_one(name: &str, Backfill { revision, start, end, rows }: Backfill) -> Self {
        let rows = rows.into_iter().map(|(key, term)| (key, vec![Some(term)])).collect();
        Self { indexes: vec![name.to_owned()], revision, start, end, rows }
    }

    /// Returns the step of the first index.
    pub(crate) fn into_first(self) -> Backfill {
        let Self { revision, start, end, rows, .. } = self;
        let first =
            |(key, terms): (Key, Vec<Option<DerivedTerm>>)| Some((key, terms.into_iter().next()??));
        Backfill { revision, start, end, rows: rows.into_iter().filter_map(first).collect() }
    }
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
    /// The rows that belong in the index.
    pub rows: Vec<(Key, DerivedTerm)>,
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
