//! Comparisons and queries over key ranges, and their results. Ranges never include internal keys.
//!
//! These layouts are part of commands and replies. They may only gain variants, at the end.

use std::cmp::Ordering;
use std::ops::RangeInclusive;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::command::key::{Key, KeyRange};

/// Number of bytes that each entry of a result counts towards a size limit, in addition to its key
/// and value.
pub const ENTRY_OVERHEAD_BYTES: usize = 64;

/// A comparison that must hold for all keys from the key of its condition to `end`. If there are
/// none, a number compares as 0, and a comparison of values fails whatever its operator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Comparison {
    /// See [`KeyRange::end`]. For one key, use the end of [`KeyRange::single`].
    pub end: Option<Key>,
    /// The required relation of the key's field, on the left, to the operand.
    pub operator: Operator,
    /// The field to compare, and the value to compare it with.
    pub operand: Operand,
}

/// The operator of a [`Comparison`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operator {
    /// The field equals the operand.
    Equal,
    /// The field differs from the operand.
    NotEqual,
    /// The field is greater than the operand.
    Greater,
    /// The field is less than the operand.
    Less,
}

impl Operator {
    /// Returns whether the operator holds for a field that has this order relative to the operand.
    pub(crate) fn accepts(self, ordering: Ordering) -> bool {
        match self {
            Self::Equal => ordering.is_eq(),
            Self::NotEqual => ordering.is_ne(),
            Self::Greater => ordering.is_gt(),
            Self::Less => ordering.is_lt(),
        }
    }
}

/// The right side of a [`Comparison`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operand {
    /// Compared with [`KeyValue::version`].
    Version(i64),
    /// Compared with [`KeyValue::created_revision`].
    CreatedRevision(i64),
    /// Compared with [`KeyValue::revision`].
    Revision(i64),
    /// Compared with [`KeyValue::session`] as a signed number, or with 0 if there is none.
    Session(i64),
    /// Compared with the value, in byte order.
    Value(Bytes),
}

/// A read of the keys in a range. They are filtered, then sorted, then limited.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeQuery {
    /// The keys to read and count.
    pub range: KeyRange,
    /// The revision to read, or `None` for the current state.
    pub revision: Option<u64>,
    /// Maximum number of entries. With 0, the keys are only counted.
    pub limit: usize,
    /// The field to sort by. Ties are in ascending key order, even in reverse.
    pub sort_by: SortKey,
    /// Whether to sort in descending order.
    pub reverse: bool,
    /// Selects the keys that were last written at one of these revisions.
    pub revisions: RangeInclusive<u64>,
    /// Selects the keys that were created at one of these revisions.
    pub created_revisions: RangeInclusive<u64>,
    /// Whether to leave the values empty.
    pub keys_only: bool,
}

impl RangeQuery {
    /// Returns whether the query sorts by key and has no filter.
    pub fn is_plain(&self) -> bool {
        let filters = [&self.revisions, &self.created_revisions];
        self.sort_by == SortKey::Key && filters == [&(0..=u64::MAX); 2]
    }

    /// Returns a query for all current keys in `range` and their values, in ascending key order.
    pub fn new(range: KeyRange) -> Self {
        Self {
            range,
            revision: None,
            limit: usize::MAX,
            sort_by: SortKey::Key,
            reverse: false,
            revisions: 0..=u64::MAX,
            created_revisions: 0..=u64::MAX,
            keys_only: false,
        }
    }
}

/// The field that a [`RangeQuery`] sorts by.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SortKey {
    /// [`KeyValue::key`].
    Key,
    /// [`KeyValue::version`].
    Version,
    /// [`KeyValue::created_revision`].
    CreatedRevision,
    /// [`KeyValue::revision`].
    Revision,
}

/// A key with its value and metadata.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyValue {
    /// The key.
    pub key: Key,
    /// The value.
    pub value: Bytes,
    /// The revision that last wrote the key.
    pub revision: u64,
    /// The revision that created the key.
    pub created_revision: u64,
    /// Number of times the key was written since it was created, starting at 1.
    pub version: u64,
    /// The session that the key is attached to.
    pub session: Option<u64>,
}

/// Result of a [`RangeQuery`] in a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RangeResult {
    /// The selected keys, in the requested order.
    pub entries: Vec<KeyValue>,
    /// Whether the limit excluded keys that pass the filters. False if the keys were only counted.
    pub has_more: bool,
    /// Number of keys in the whole range, before the filters and the limit.
    pub count: u64,
}
