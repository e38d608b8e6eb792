//! The limits on the work of one transaction, which blocks all later commands while it is applied.
//!
//! Only replicated quantities are counted, so all replicas reach a limit at the same operation.

use std::io;

use crate::command::op::{PREFIX_KEYS_MAX, TXN_READ_BYTES_MAX};
use crate::command::query::ENTRY_OVERHEAD_BYTES;
use crate::command::reply::TxnError;

/// Maximum total size of the stored values that one transaction compares, keeps or returns, unless
/// its reply may be larger.
const STORED_BYTES_MAX: u64 = 2 * TXN_READ_BYTES_MAX;

/// Maximum size of the keys that one transaction deletes. A value file lists its deletions in one
/// frame of at most 4 GiB.
const DELETED_BYTES_MAX: u64 = 3 << 30;

/// The reason why a transaction stopped.
#[derive(Debug)]
pub(super) enum Failure {
    /// The transaction fails in the same way on every replica.
    Rejected(TxnError),
    /// This node cannot read a value.
    Io(io::Error),
}

impl From<TxnError> for Failure {
    fn from(reason: TxnError) -> Self {
        Self::Rejected(reason)
    }
}

/// The limits of a transaction, and the amounts that it has used.
#[derive(Debug)]
pub struct TxnBudget {
    keys: u64,
    keys_max: u64,
    result_bytes: u64,
    result_bytes_max: u64,
    stored_bytes: u64,
    stored_bytes_max: u64,
    deleted_bytes: u64,
}

impl TxnBudget {
    /// Returns the budget of a transaction that may return `result_bytes_max` bytes.
    pub fn new(result_bytes_max: u64) -> Self {
        Self {
            keys: 0,
            keys_max: PREFIX_KEYS_MAX as u64,
            result_bytes: 0,
            result_bytes_max,
            stored_bytes: 0,
            stored_bytes_max: STORED_BYTES_MAX.max(result_bytes_max),
            deleted_bytes: 0,
        }
    }

    /// Returns a budget that allows no disk I/O, and ranges of `keys_max` keys in total.
    pub fn in_memory(keys_max: usize, result_bytes_max: u64) -> Self {
        Self { keys_max: keys_max as u64, stored_bytes_max: 0, ..Self::new(result_bytes_max) }
    }

    /// Counts one key of a range.
    pub(super) fn visit_key(&mut self) -> Result<(), TxnError> {
        self.keys += 1;
        match self.keys_max {
            keys_max if self.keys > keys_max => Err(TxnError::TooManyKeys { keys_max }),
            _ => Ok(()),
        }
    }

    /// Counts a key of `bytes` that a range delete removes, after `count` others.
    pub(super) fn delete_key(&mut self, bytes: usize, count: usize) -> Result<(), TxnError> {
        add_bytes(&mut self.deleted_bytes, ENTRY_OVERHEAD_BYTES + bytes, DELETED_BYTES_MAX)
            .map_err(|_| TxnError::TooManyKeys { keys_max: count as u64 })
    }

    /// Counts a part of the reply.
    pub(super) fn return_bytes(&mut self, bytes: usize) -> Result<(), TxnError> {
        add_bytes(&mut self.result_bytes, bytes, self.result_bytes_max)
    }

    /// Counts a read from the value log.
    pub(super) fn read_stored_bytes(&mut self, bytes: usize) -> Result<(), TxnError> {
        add_bytes(&mut self.stored_bytes, bytes, self.stored_bytes_max)
    }

    /// Returns the smallest size that no longer fits in the reply.
    pub(super) fn excessive_result_bytes(&self) -> usize {
        let left = self.result_bytes_max.saturating_sub(self.result_bytes);
        usize::try_from(left.saturating_add(1)).unwrap_or(usize::MAX)
    }
}

fn add_bytes(used: &mut u64, bytes: usize, bytes_max: u64) -> Result<(), TxnError> {
    *used += bytes as u64;
    if *used > bytes_max { Err(TxnError::ResultTooLarge { bytes_max }) } else { Ok(()) }
}
