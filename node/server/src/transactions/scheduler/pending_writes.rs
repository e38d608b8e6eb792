//! The expected results of the commands in a chain, which have not been sent yet.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use hearthdb_model::index::IndexDefinition;
use hearthdb_state::command::key::{Key, KeyRange};
use hearthdb_state::command::op::{Op, TxnOp};
use hearthdb_state::state::contents::State;

/// The write of a waiter.
pub(super) enum Change {
    /// A command that is sent before those of later waiters.
    Ordered(Arc<Op>),
    /// A write to these keys, which later waiters may overtake.
    Unordered(Vec<KeyRange>),
}

/// The combined writes of the earlier waiters of a chain.
#[derive(Clone, Default)]
pub(in crate::transactions) struct PendingWrites {
    values: BTreeMap<Key, Option<Bytes>>,
    /// The keys whose values cannot be predicted, whatever `values` says.
    unknown: Vec<KeyRange>,
    /// The size of all keys and values that were added.
    pub(super) bytes: usize,
}

impl PendingWrites {
    /// Adds a change, on the assumption that its transaction has no conflict. `view` is the state
    /// before all changes.
    pub(super) fn push(&mut self, view: &State, change: Change) {
        let op = match change {
            Change::Ordered(op) => op,
            Change::Unordered(keys) => return self.unknown.extend(keys),
        };
        match &*op {
            Op::Put { key, value, only_if, .. } if only_if.is_empty() => {
                self.set(key, Some(value.clone()));
            }
            Op::Delete { key, only_if } if only_if.is_empty() => self.set(key, None),
            Op::Txn(txn) => txn.then.iter().for_each(|op| self.push_txn_op(view, op)),
            other => self.unknown.extend(other.written_keys()),
        }
    }

    fn push_txn_op(&mut self, view: &State, op: &TxnOp) {
        match op {
            TxnOp::Put { key, value, .. } | TxnOp::PutKeepingExpiry { key, value, .. } => {
                self.set(key, Some(value.clone()));
            }
            TxnOp::Delete { key } => self.set(key, None),
            TxnOp::Add { key, by, options } if options.max.is_none() => {
                match self.counter(view, key).and_then(|number| number.checked_add(*by)) {
                    Some(sum) => self.set(key, Some(sum.to_string().into())),
                    None => self.unknown.push(KeyRange::single(key.clone())),
                }
            }
            other => self.unknown.extend(other.written_keys()),
        }
    }

    fn set(&mut self, key: &Key, value: Option<Bytes>) {
        // The record of an exactly-once request is in no range that a closure can read.
        if !key.is_internal() {
            self.bytes += key.len() + value.as_ref().map_or(0, Bytes::len);
            self.values.insert(key.clone(), value);
        }
    }

    fn counter(&self, view: &State, key: &Key) -> Option<i64> {
        let value = match (self.values.get(key), view.get(key)) {
            (Some(None), _) | (None, None) => return Some(0),
            (Some(Some(value)), _) => &value[..],
            (None, Some(record)) => record.inline_value()?,
        };
        str::from_utf8(value).ok()?.parse().ok()
    }

    /// Returns the expected value of a key that is written, or `Some(None)` if it is deleted.
    pub(in crate::transactions) fn get(&self, key: &str) -> Option<Option<Bytes>> {
        self.values.get(key.as_bytes()).cloned()
    }

    /// Returns whether a key in `range` is written with an unknown result.
    pub(in crate::transactions) fn is_unknown(&self, range: &KeyRange) -> bool {
        self.unknown.iter().any(|unknown| !unknown.intersect(range).is_empty())
    }

    /// Returns whether a written row is at one of `positions` of `index` in `view`, or may be later.
    pub(in crate::transactions) fn affects(
        &self,
        view: &State,
        index: &IndexDefinition,
        positions: &KeyRange,
    ) -> bool {
        let table = KeyRange::prefix(index.prefix());
        self.is_unknown(&table)
            || self.range(&table).any(|(key, value)| {
                let enters = |json: &Bytes| match index.term(json) {
                    Ok(term) => term
                        .is_some_and(|term| positions.contains(&[term.as_bytes(), key].concat())),
                    // The write will be refused, which may leave an earlier one of the same row.
                    Err(_) => true,
                };
                view.index_position(index.internal_name(), key)
                    .is_some_and(|old| positions.contains(&old))
                    || value.as_ref().is_some_and(enters)
            })
    }

    /// Returns the keys in `range` that are written with a known result, and their expected values.
    pub(in crate::transactions) fn range(
        &self,
        range: &KeyRange,
    ) -> impl Iterator<Item = (&Key, &Option<Bytes>)> {
        self.values.range(range.bounds())
    }
}
