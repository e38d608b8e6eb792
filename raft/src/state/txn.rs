//! Transactions: conditions select a branch, whose operations are applied atomically.

use std::io;
use std::sync::Arc;

use crate::command::key::Key;
use crate::command::op::{Condition, Precondition, Predicate, Txn, TxnOp};
use crate::command::reply::{Reply, TxnError, TxnReply, TxnResult, TxnValue};
use crate::state::contents::State;
use crate::state::history::{Changes, Removal};
use crate::state::record::Record;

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
                if let TxnOp::Get { key } = &op
                    && let Some(record) = state.get(key)
                {
                    read_bytes += record.value_bytes() as u64;
                    if record.stored_value().is_some() {
                        changes.deferred_reads.push((results.len(), record.clone()));
                    }
                }
                let result = state.apply_txn_op(changes, op).map_err(rejected)?;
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

    /// Returns whether every condition of `txn` holds. A stored value is compared by its length and
    /// digest only; see [`State::confirm_value_conditions`].
    pub(super) fn conditions_hold(&self, txn: &Txn) -> bool {
        txn.conditions.iter().all(|Condition { key, predicate }| {
            let record = self.get(key);
            match predicate {
                Predicate::Precondition(precondition) => {
                    self.precondition_holds(precondition, record.map(|record| record.revision))
                }
                Predicate::Value(value) => record.is_some_and(|record| may_equal(record, value)),
                Predicate::Version(version) => {
                    record.map_or(0, |record| record.version) == *version
                }
            }
        })
    }

    /// Replaces each condition that matches the digest of a stored value by the result of comparing
    /// the bytes. The digest is not cryptographic, so a client could construct a collision.
    ///
    /// # Errors
    /// Fails if a value cannot be read.
    pub(super) fn confirm_value_conditions(&self, txn: &mut Txn) -> io::Result<()> {
        for Condition { key, predicate } in &mut txn.conditions {
            if let Predicate::Value(value) = predicate
                && let Some(record) = self.get(&key)
                && record.stored_value().is_some()
                && may_equal(record, value)
            {
                let is_equal = self.pin(record).read_blocking()? == *value;
                *predicate = Predicate::Precondition(match is_equal {
                    true => Precondition::Exists,
                    false => Precondition::Absent,
                });
            }
        }
        Ok(())
    }

    /// Adds the stored values that a transaction read to its reply. Its changes must be committed,
    /// because it may have read a value that it wrote.
    ///
    /// # Errors
    /// Fails if a value cannot be read.
    pub(super) fn complete_reads(&self, changes: &Changes, reply: &mut Reply) -> io::Result<()> {
        for (operation, record) in &changes.deferred_reads {
            if let Reply::Txn(txn) = reply
                && let Some(TxnResult::Get(Some(read))) = txn.results.get_mut(*operation)
            {
                read.value = self.pin(record).read_blocking()?;
            }
        }
        Ok(())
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
                let created = self.put_in_session(changes, key, &value, &content_type, session);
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
                created: self.put(changes, key, &value, &content_type, ttl_ms),
            },
            TxnOp::Delete { key } => TxnResult::Deleted {
                existed: self.remove(changes, &key, Removal::Deleted),
            },
            TxnOp::Get { key } => TxnResult::Get(self.get(key).map(|record| TxnValue {
                value: record.inline_value().unwrap_or_default().to_vec().into(),
                content_type: record.content_type.to_string(),
                revision: record.revision,
                created_revision: record.created_revision,
                expires_in_ms: record.expires_in_ms(self.clock_ms),
                version: record.version,
            })),
            TxnOp::Add { key, by } => TxnResult::Added(self.add_to_counter(changes, &key, by)?),
        })
    }

    pub(super) fn add_to_counter(
        &mut self,
        changes: &mut Changes,
        key: &Key,
        by: i64,
    ) -> Result<i64, TxnError> {
        let number = match self.get(key) {
            // A stored value is too long to be an integer.
            Some(old) => old
                .inline_value()
                .and_then(parse_integer)
                .ok_or(TxnError::NotAnInteger)?,
            None => 0,
        };
        let sum = number.checked_add(by).ok_or(TxnError::Overflow)?;
        self.upsert(
            changes,
            key.clone(),
            sum.to_string().as_bytes(),
            |old| match old {
                Some(old) => (Arc::clone(&old.content_type), old.expires_at_ms),
                None => (COUNTER_CONTENT_TYPE.into(), None),
            },
        );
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

    pub(super) fn add_size_delta(&self, key: &[u8]) -> i64 {
        if self.keys.contains_key(key) {
            0
        } else {
            self.put_size_delta(key, INTEGER_BYTES_MAX, COUNTER_CONTENT_TYPE)
        }
    }
}

/// Returns whether the value of `record` equals `value`, or has the same length and digest.
fn may_equal(record: &Record, value: &[u8]) -> bool {
    match record.stored_value() {
        Some(stored) => stored.matches(value),
        None => record.inline_value() == Some(value),
    }
}

fn parse_integer(value: &[u8]) -> Option<i64> {
    if value.len() > INTEGER_BYTES_MAX {
        return None;
    }
    std::str::from_utf8(value).ok()?.parse().ok()
}
