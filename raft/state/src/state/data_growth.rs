//! Predicts how an operation changes the size of the data, without applying it.

use crate::command::once_key::is_once_key;
use crate::command::op::{Op, TxnOp};
use crate::state::contents::State;
use crate::state::key_writes::record_bytes;
use crate::state::memory_growth::internal_value_bytes;

/// Approximate size in bytes of the internal key of a session or lock queue entry.
const INTERNAL_ROW_BYTES: usize = 64;

impl State {
    /// Returns the number of bytes by which `op` would change [`State::data_bytes`]. For a
    /// transaction, this is an estimate.
    pub fn growth_bytes(&self, op: &Op) -> i64 {
        match op {
            Op::Put { key, value, content_type, .. } => {
                self.put_size_delta(key, value.len(), content_type)
            }
            Op::Add { key, .. } => self.add_size_delta(key),
            Op::AgeAppend { name, .. } if self.ages.contains_key(name.as_str()) => 1,
            Op::AgeAppend { name, .. } => saturating_i64(name.len() + 1),
            Op::Txn(txn) => self.txn_size_delta(txn),
            Op::Import { puts, deletes, .. } => {
                let puts =
                    puts.iter().map(|put| self.put_size_delta(&put.key, put.value.len(), ""));
                let deleted = deletes.iter().filter_map(|key| Some(record_bytes(self.get(key)?)));
                puts.sum::<i64>().saturating_sub_unsigned(deleted.sum())
            }
            _ => internal_value_bytes(op, Some(self))
                .map_or(0, |bytes| saturating_i64(INTERNAL_ROW_BYTES + bytes)),
        }
    }

    /// Returns whether `op` writes a value of any size.
    pub fn writes_value(&self, op: &Op) -> bool {
        match op {
            Op::Put { .. } | Op::Add { .. } | Op::AgeAppend { .. } => true,
            Op::Txn(txn) => self.expected_ops(txn).into_iter().any(|op| {
                matches!(
                    op,
                    TxnOp::Put { .. }
                        | TxnOp::PutKeepingExpiry { .. }
                        | TxnOp::Set { .. }
                        | TxnOp::Add { .. }
                )
            }),
            Op::Import { puts, .. } => !puts.is_empty(),
            _ => internal_value_bytes(op, None).is_some(),
        }
    }

    pub(crate) fn put_size_delta(&self, key: &[u8], value_bytes: usize, content_type: &str) -> i64 {
        if is_once_key(key) {
            return 0;
        }
        let old = self.keys.get(key).map_or(0, record_bytes);
        saturating_i64(key.len() + value_bytes + content_type.len())
            - i64::try_from(old).unwrap_or(i64::MAX)
    }
}

fn saturating_i64(bytes: usize) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}
