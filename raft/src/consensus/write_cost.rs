//! The leader's estimate of what applying a command costs, which its size does not show.

use hearthdb_model::limits::VALUE_BYTES_MAX;
use hearthdb_state::command::index::IndexStep;
use hearthdb_state::command::key::KeyRange;
use hearthdb_state::command::op::{Op, TxnOp};
use hearthdb_state::state::contents::State;
use hearthdb_state::state::indexes::Indexes;

use crate::consensus::state_machine::StateHandle;

/// Maximum [`WriteCost::change_bytes`] of a batch. An entry is applied without a pause, and all of
/// its changes are in memory at once. A command with larger changes gets a batch to itself.
pub(crate) const BATCH_CHANGE_BYTES_MAX: usize = 8 << 20;
/// Approximate maximum size of a change without its new value: a key and its previous record.
const CHANGE_BYTES: usize = 1024;

/// The resources that a command needs when it is applied.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct WriteCost {
    /// The part of the memory quota that is reserved until the command is applied.
    pub(crate) memory_bytes: u64,
    /// Size of the changes, without the values that the command itself contains.
    pub(crate) change_bytes: usize,
    /// The most rows and index entries that it adds.
    pub(crate) entries: u64,
    /// For a delete of ranges, the value that [`entries`](Self::entries), summed over all commands that
    /// were ever queued, must not exceed. Beyond it, they may have added too much to its ranges.
    pub(crate) queued_entries_max: Option<u64>,
}

/// Returns [`WriteCost::entries`]. Every key counts as new.
pub(crate) fn added_entries(op: &Op, indexes: &Indexes) -> u64 {
    let of_row = |key: &[u8]| 1 + indexes.maintained(key).count() as u64;
    let of_op = |op: &TxnOp| match op {
        TxnOp::Put { key, .. }
        | TxnOp::PutKeepingExpiry { key, .. }
        | TxnOp::Set { key, .. }
        | TxnOp::Add { key, .. } => of_row(key),
        _ => 0,
    };
    match op {
        Op::Put { key, .. } | Op::Add { key, .. } => of_row(key),
        Op::Txn(txn) => txn.all_ops().into_iter().map(of_op).sum(),
        Op::Import { puts, .. } => puts.iter().map(|put| of_row(&put.key)).sum(),
        Op::AdvanceIndex { step: IndexStep::Backfill(step), .. } => step.rows.len() as u64,
        Op::AdvanceIndex { step: IndexStep::SharedBackfill(step), .. } => {
            (step.rows.len() * step.indexes.len()) as u64
        }
        _ => 0,
    }
}

/// Estimates [`WriteCost::change_bytes`]. Reads the state only if `op` removes a range or a session.
pub(crate) fn change_bytes(op: &Op, state: &StateHandle) -> usize {
    let range_bytes = |range: &KeyRange| {
        if range.is_single() {
            CHANGE_BYTES
        } else {
            let sum = |state: &State| {
                let keys = state.client_keys(range).take(BATCH_CHANGE_BYTES_MAX / CHANGE_BYTES);
                keys.map(|record| record.key().len().max(CHANGE_BYTES)).sum::<usize>()
            };
            state.peek(sum).unwrap_or(CHANGE_BYTES)
        }
    };
    match op {
        Op::DeletePrefix { prefix } => range_bytes(&KeyRange::prefix(prefix)),
        Op::Expire { keys_max } => CHANGE_BYTES * *keys_max as usize,
        Op::EndSession { session, .. } => {
            CHANGE_BYTES * state.peek(|state| state.attached_key_count(*session)).unwrap_or(1)
        }
        Op::ExpireSession { created_revision } => {
            let count = |state: &State| {
                let session = state.session_created_at(*created_revision);
                session.map_or(0, |id| state.attached_key_count(id))
            };
            CHANGE_BYTES * state.peek(count).unwrap_or(1)
        }
        Op::Import { puts, deletes, .. } => CHANGE_BYTES * (puts.len() + deletes.len()),
        Op::Txn(txn) => txn.all_ops().into_iter().fold(0, |bytes, op| {
            bytes
                + match op {
                    // Further ranges need not be scanned.
                    _ if bytes >= BATCH_CHANGE_BYTES_MAX => 0,
                    TxnOp::DeleteRange { range, .. } => range_bytes(range),
                    // The current value is written again, and may be replaced before then.
                    TxnOp::Set { value: None, .. } => VALUE_BYTES_MAX,
                    _ if op.is_write() => CHANGE_BYTES,
                    _ => 0,
                }
        }),
        _ => CHANGE_BYTES,
    }
}
