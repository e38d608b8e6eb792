//! Frozen wire layouts of transactions. Variants may only be appended.

use std::num::NonZeroU64;

use bytes::Bytes;
use hearthdb_model::index::UNICODE_SUFFIX;
use serde::{Deserialize, Serialize};

use crate::command::key::{Key, KeyRange};
use crate::command::level::{LEVEL_13, LEVEL_OLDEST};
use crate::command::nesting;
use crate::command::op::{AddOptions, Attachment, Condition, Precondition, Predicate, Txn, TxnOp};
use crate::command::query::{Comparison, RangeQuery};

#[derive(Serialize, Deserialize)]
pub(super) struct TxnV1<'a> {
    #[serde(borrow)]
    conditions: Vec<ConditionV1<'a>>,
    #[serde(borrow)]
    then: Vec<TxnOpV1<'a>>,
    #[serde(borrow)]
    or_else: Vec<TxnOpV1<'a>>,
}

#[derive(Serialize, Deserialize)]
pub(super) enum ConditionV1<'a> {
    Expect {
        #[serde(with = "serde_bytes")]
        key: &'a [u8],
        expect: Precondition,
    },
    Value {
        #[serde(with = "serde_bytes")]
        key: &'a [u8],
        #[serde(with = "serde_bytes")]
        value: &'a [u8],
    },
    Version {
        #[serde(with = "serde_bytes")]
        key: &'a [u8],
        version: u64,
    },
    Compare {
        #[serde(with = "serde_bytes")]
        key: &'a [u8],
        comparison: Comparison,
    },
    Unchanged {
        #[serde(with = "serde_bytes")]
        key: &'a [u8],
        end: Option<Key>,
        revision: u64,
        count: u64,
    },
    IndexUnchanged {
        index: &'a str,
        #[serde(with = "serde_bytes")]
        key: &'a [u8],
        end: Option<Key>,
        revision: u64,
        count: u64,
    },
}

#[derive(Serialize, Deserialize)]
pub(super) enum TxnOpV1<'a> {
    Put {
        #[serde(with = "serde_bytes")]
        key: &'a [u8],
        #[serde(with = "serde_bytes")]
        value: &'a [u8],
        content_type: &'a str,
        ttl_ms: Option<NonZeroU64>,
        session: Option<u64>,
    },
    Delete {
        #[serde(with = "serde_bytes")]
        key: &'a [u8],
    },
    Get {
        #[serde(with = "serde_bytes")]
        key: &'a [u8],
    },
    Add {
        #[serde(with = "serde_bytes")]
        key: &'a [u8],
        by: i64,
    },
    Set {
        #[serde(with = "serde_bytes")]
        key: &'a [u8],
        #[serde(borrow, with = "serde_bytes")]
        value: Option<&'a [u8]>,
        session: Attachment,
        return_previous: bool,
    },
    DeleteRange {
        range: KeyRange,
        return_previous: bool,
    },
    Range(RangeQuery),
    Txn(#[serde(borrow, deserialize_with = "nesting::deserialize")] TxnV1<'a>),
    AddWith {
        #[serde(with = "serde_bytes")]
        key: &'a [u8],
        by: i64,
        options: AddOptions,
    },
    PutKeepingExpiry {
        #[serde(with = "serde_bytes")]
        key: &'a [u8],
        #[serde(with = "serde_bytes")]
        value: &'a [u8],
        content_type: &'a str,
    },
}

impl<'a> From<&'a Txn> for TxnV1<'a> {
    fn from(txn: &'a Txn) -> Self {
        Self {
            conditions: txn.conditions.iter().map(Into::into).collect(),
            then: txn.then.iter().map(Into::into).collect(),
            or_else: txn.or_else.iter().map(Into::into).collect(),
        }
    }
}

impl TxnV1<'_> {
    /// Converts to a transaction whose values are slices of `command`, the buffer that `self`
    /// borrows from.
    pub(super) fn into_txn(self, command: &Bytes) -> Txn {
        let ops = |ops: Vec<TxnOpV1<'_>>| ops.into_iter().map(|op| op.into_op(command)).collect();
        let conditions = self.conditions.into_iter();
        Txn {
            conditions: conditions.map(|c| c.into_condition(command)).collect(),
            then: ops(self.then),
            or_else: ops(self.or_else),
        }
    }

    /// Returns the feature level that all branches require. The matches have no wildcard, so that
    /// every new variant must declare its level.
    pub(super) fn required_level(&self) -> u16 {
        let conditions = self.conditions.iter().map(|condition| match condition {
            // An older member could not tell the table, and so would refuse what others authorize.
            ConditionV1::IndexUnchanged { index, .. } if index.ends_with(UNICODE_SUFFIX) => {
                LEVEL_13
            }
            ConditionV1::Expect { .. }
            | ConditionV1::Value { .. }
            | ConditionV1::Version { .. }
            | ConditionV1::Compare { .. }
            | ConditionV1::Unchanged { .. }
            | ConditionV1::IndexUnchanged { .. } => LEVEL_OLDEST,
        });
        let ops = self.then.iter().chain(&self.or_else).map(|op| match op {
            TxnOpV1::Put { .. }
            | TxnOpV1::Delete { .. }
            | TxnOpV1::Get { .. }
            | TxnOpV1::Add { .. }
            | TxnOpV1::AddWith { .. }
            | TxnOpV1::Set { .. }
            | TxnOpV1::DeleteRange { .. }
            | TxnOpV1::Range(_)
            | TxnOpV1::PutKeepingExpiry { .. } => LEVEL_OLDEST,
            TxnOpV1::Txn(nested) => nested.required_level(),
        });
        conditions.chain(ops).fold(LEVEL_OLDEST, u16::max)
    }
}

impl<'a> From<&'a Condition> for ConditionV1<'a> {
    fn from(condition: &'a Condition) -> Self {
        let key = &condition.key;
        match &condition.predicate {
            Predicate::Precondition(expect) => Self::Expect { key, expect: expect.clone() },
            Predicate::Value(value) => Self::Value { key, value },
            Predicate::Version(version) => Self::Version { key, version: *version },
            Predicate::Compare(comparison) => Self::Compare { key, comparison: comparison.clone() },
            Predicate::Unchanged { end, revision, count } => {
                Self::Unchanged { key, end: end.clone(), revision: *revision, count: *count }
            }
            &Predicate::IndexUnchanged { ref index, ref end, revision, count } => {
                Self::IndexUnchanged { index, key, end: end.clone(), revision, count }
            }
        }
    }
}

impl ConditionV1<'_> {
    fn into_condition(self, command: &Bytes) -> Condition {
        let (key, predicate) = match self {
            Self::Expect { key, expect } => (key, Predicate::Precondition(expect)),
            Self::Value { key, value } => (key, Predicate::Value(command.slice_ref(value))),
            Self::Version { key, version } => (key, Predicate::Version(version)),
            Self::Compare { key, comparison } => (key, Predicate::Compare(comparison)),
            Self::Unchanged { key, end, revision, count } => {
                (key, Predicate::Unchanged { end, revision, count })
            }
            Self::IndexUnchanged { index, key, end, revision, count } => {
                (key, Predicate::IndexUnchanged { index: index.to_owned(), end, revision, count })
            }
        };
        Condition { key: key.into(), predicate }
    }
}

impl<'a> From<&'a TxnOp> for TxnOpV1<'a> {
    fn from(op: &'a TxnOp) -> Self {
        match op {
            TxnOp::Put { key, value, content_type, ttl_ms, session } => {
                Self::Put { key, value, content_type, ttl_ms: *ttl_ms, session: *session }
            }
            TxnOp::PutKeepingExpiry { key, value, content_type } => {
                Self::PutKeepingExpiry { key, value, content_type }
            }
            TxnOp::Delete { key } => Self::Delete { key },
            TxnOp::Get { key } => Self::Get { key },
            TxnOp::Add { key, by, options } if *options == AddOptions::default() => {
                Self::Add { key, by: *by }
            }
            TxnOp::Add { key, by, options } => Self::AddWith { key, by: *by, options: *options },
            TxnOp::Set { key, value, session, return_previous } => Self::Set {
                key,
                value: value.as_deref(),
                session: *session,
                return_previous: *return_previous,
            },
            TxnOp::DeleteRange { range, return_previous } => {
                Self::DeleteRange { range: range.clone(), return_previous: *return_previous }
            }
            TxnOp::Range(query) => Self::Range(query.clone()),
            TxnOp::Txn(txn) => Self::Txn(txn.into()),
        }
    }
}

impl TxnOpV1<'_> {
    fn into_op(self, command: &Bytes) -> TxnOp {
        match self {
            Self::Put { key, value, content_type, ttl_ms, session } => TxnOp::Put {
                key: key.into(),
                value: command.slice_ref(value),
                content_type: content_type.to_owned(),
                ttl_ms,
                session,
            },
            Self::PutKeepingExpiry { key, value, content_type } => TxnOp::PutKeepingExpiry {
                key: key.into(),
                value: command.slice_ref(value),
                content_type: content_type.to_owned(),
            },
            Self::Delete { key } => TxnOp::Delete { key: key.into() },
            Self::Get { key } => TxnOp::Get { key: key.into() },
            Self::Add { key, by } => {
                TxnOp::Add { key: key.into(), by, options: AddOptions::default() }
            }
            Self::AddWith { key, by, options } => TxnOp::Add { key: key.into(), by, options },
            Self::Set { key, value, session, return_previous } => TxnOp::Set {
                key: key.into(),
                value: value.map(|value| command.slice_ref(value)),
                session,
                return_previous,
            },
            Self::DeleteRange { range, return_previous } => {
                TxnOp::DeleteRange { range, return_previous }
            }
            Self::Range(query) => TxnOp::Range(query),
            Self::Txn(txn) => TxnOp::Txn(txn.into_txn(command)),
        }
    }
}
