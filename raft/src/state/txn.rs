//! Transactions: conditions select a branch, whose operations are applied atomically.

use std::sync::Arc;

use crate::command::op::{Condition, Predicate, Txn, TxnOp};
use crate::command::reply::{Reply, TxnError, TxnReply, TxnResult, TxnValue};
use crate::state::contents::State;
use crate::state::event::{Change, Changes};
use crate::state::record::Metadata;

/// Maximum length of a 64-bit integer in decimal, including the sign.
const INTEGER_BYTES_MAX: usize = 20;
/// The media type of a counter created by an add operation.
const COUNTER_CONTENT_TYPE: &str = "text/plain";

impl State {
    /// Atomically applies the selected branch of `txn`.
    pub(super) fn apply_txn(
        &mut self,
        changes: &mut Changes,
        txn: Txn,
        result_bytes_max: u64,
    ) -> Reply {
        let succeeded = self.conditions_hold(&txn);
        let ops = if succeeded { txn.then } else { txn.or_else };
        self.atomically(changes, |state, changes| {
            let mut results = Vec::with_capacity(ops.len());
            let mut read_bytes = 0;
            for (operation, op) in (0..).zip(ops) {
                let rejected = |reason| Reply::TxnFailed {
                    succeeded,
                    operation,
                    reason,
                };
                let result = state.apply_txn_op(changes, op).map_err(rejected)?;
                if let TxnResult::Get(Some(read)) = &result {
                    read_bytes += read.value.len() as u64;
                }
                if read_bytes > result_bytes_max {
                    return Err(rejected(TxnError::ResultTooLarge {
                        bytes_max: result_bytes_max,
                    }));
                }
                results.push(result);
            }
            Ok(Reply::Txn(Box::new(TxnReply { succeeded, results })))
        })
    }

    /// Returns whether every condition of `txn` holds.
    pub(super) fn conditions_hold(&self, txn: &Txn) -> bool {
        txn.conditions.iter().all(
            |Condition {
                 key,
                 predicate: test,
             }| {
                let record = self.keys.get(key.as_str());
                match test {
                    Predicate::Precondition(precondition) => {
                        self.precondition_holds(precondition, record.map(|record| record.revision))
                    }
                    Predicate::Value(value) => {
                        record.is_some_and(|record| record.value() == *value)
                    }
                }
            },
        )
    }

    fn apply_txn_op(&mut self, changes: &mut Changes, op: TxnOp) -> Result<TxnResult, TxnError> {
        Ok(match op {
            TxnOp::Put {
                key,
                value,
                content_type,
                session: Some(session),
                ..
            } => {
                let created =
                    self.put_in_session(changes, key.into(), &value, &content_type, session);
                TxnResult::Put {
                    created: created.map_err(|rejection| TxnError::Session(session, rejection))?,
                }
            }
            TxnOp::Put {
                key,
                value,
                content_type,
                ttl_ms,
                session: None,
            } => TxnResult::Put {
                created: self.put(changes, key.into(), &value, &content_type, ttl_ms),
            },
            TxnOp::Delete { key } => TxnResult::Deleted {
                existed: self.remove(changes, &key, Change::Deleted),
            },
            TxnOp::Get { key } => {
                TxnResult::Get(self.keys.get(key.as_str()).map(|record| TxnValue {
                    value: record.to_value(),
                    content_type: record.content_type.to_string(),
                    revision: record.revision,
                    created_revision: record.created_revision,
                    expires_in_ms: record.expires_in_ms(self.clock_ms),
                }))
            }
            TxnOp::Add { key, by } => TxnResult::Added(self.add_to_counter(changes, &key, by)?),
        })
    }

    pub(super) fn add_to_counter(
        &mut self,
        changes: &mut Changes,
        key: &str,
        by: i64,
    ) -> Result<i64, TxnError> {
        let revision = changes.revision();
        let number = match self.keys.get(key) {
            Some(old) => parse_integer(old.value()).ok_or(TxnError::NotAnInteger)?,
            None => 0,
        };
        let sum = number.checked_add(by).ok_or(TxnError::Overflow)?;
        self.upsert(changes, key.into(), sum.to_string().as_bytes(), |old| {
            Metadata {
                content_type: old.map_or_else(
                    || Arc::from(COUNTER_CONTENT_TYPE),
                    |old| Arc::clone(&old.content_type),
                ),
                revision,
                created_revision: old.map_or(revision, |old| old.created_revision),
                expires_at_ms: old.and_then(|old| old.expires_at_ms),
                hash: 0,
            }
        });
        Ok(sum)
    }

    /// Estimates the maximum growth caused by `op`, ignoring the effects of earlier operations in
    /// the transaction.
    pub(super) fn txn_op_size_delta(&self, op: &TxnOp) -> i64 {
        match op {
            TxnOp::Put {
                key,
                value,
                content_type,
                ..
            } => self.put_size_delta(key, value.len(), content_type),
            TxnOp::Add { key, .. } => self.add_size_delta(key),
            TxnOp::Delete { .. } | TxnOp::Get { .. } => 0,
        }
    }

    pub(super) fn add_size_delta(&self, key: &str) -> i64 {
        if self.keys.contains_key(key) {
            0
        } else {
            self.put_size_delta(key, INTEGER_BYTES_MAX, COUNTER_CONTENT_TYPE)
        }
    }
}

fn parse_integer(value: &[u8]) -> Option<i64> {
    if value.len() > INTEGER_BYTES_MAX {
        return None;
    }
    std::str::from_utf8(value).ok()?.parse().ok()
}
