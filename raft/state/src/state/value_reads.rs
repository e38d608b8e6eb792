//! The stored values that transactions read. The state is locked while a command is applied, so it
//! must depend on as few of them as possible.
//!
//! A value that is only *returned* is needed only by the node that responds, and is read after the
//! command is applied. A value that *decides* the new state is needed by every node, and is read
//! before. That is a value that is compared, kept by a set, or cached for an idempotency key.

use std::collections::HashMap;

use bytes::Bytes;

use crate::command::reply::{Reply, TxnReply, TxnResult};
use crate::state::record::PinnedRecord;

/// The values that were read before commands are applied, and those left for afterwards.
#[derive(Debug, Default)]
pub struct ValueReads {
    pub mode: ReadMode,
    /// Deciding values by address. Others are read when they are needed.
    pub prefetched: HashMap<u64, Bytes>,
    /// Whether values with the same digest count as equal. Only for the replay that salvages a node
    /// whose values are lost.
    pub trusts_digests: bool,
    /// Whether the current command's reply becomes part of the state.
    pub(super) is_reply_cached: bool,
    /// For each value in the current command's reply, its record if it is still to be read.
    pub(super) returned: Vec<Option<PinnedRecord>>,
    /// The replies that lack values.
    pub deferred: Vec<DeferredReply>,
}

/// The way in which a transaction reads stored values.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ReadMode {
    /// Reads all values at once, from this node's disk.
    #[default]
    Local,
    /// Leaves the returned values to [`ValueReads::deferred`].
    Deferred,
    /// Like `Local`, but may wait for the other members. Not for the live state.
    Replicated,
}

/// The values that the reply to one command lacks.
#[derive(Debug)]
pub struct DeferredReply {
    /// The position of the command in its log entry.
    pub command: usize,
    slots: Vec<Option<PinnedRecord>>,
}

impl ValueReads {
    pub(super) fn defers(&self) -> bool {
        self.mode == ReadMode::Deferred && !self.is_reply_cached
    }

    /// Ends the command at position `command` of its log entry, which resulted in `reply`.
    pub fn finish_command(&mut self, command: usize, reply: &Reply) {
        if self.returned.iter().any(Option::is_some) && matches!(reply, Reply::Txn(_)) {
            let slots = std::mem::take(&mut self.returned);
            self.deferred.push(DeferredReply { command, slots });
        }
        self.returned.clear();
    }
}

impl DeferredReply {
    /// Returns the records whose values the reply lacks.
    pub fn records(&self) -> Vec<PinnedRecord> {
        self.slots.iter().flatten().cloned().collect()
    }

    /// Completes `reply` with the `values` of [`DeferredReply::records`].
    pub fn complete(&self, reply: &mut Reply, values: Vec<Bytes>) {
        let mut targets = Vec::new();
        if let Reply::Txn(reply) = reply {
            collect_values(reply, &mut targets);
        }
        assert_eq!(targets.len(), self.slots.len(), "a value has no slot");
        let missing = targets.into_iter().zip(&self.slots);
        let missing = missing.filter(|(_, slot)| slot.is_some());
        for ((target, _), value) in missing.zip(values) {
            *target = value;
        }
    }
}

/// Appends the values of `reply`, in the order in which the transaction produced them.
fn collect_values<'a>(reply: &'a mut TxnReply, values: &mut Vec<&'a mut Bytes>) {
    for result in &mut reply.results {
        match result {
            TxnResult::Get(read) => values.extend(read.iter_mut().map(|it| &mut it.value)),
            TxnResult::Set { previous } => {
                values.extend(previous.iter_mut().map(|it| &mut it.value));
            }
            TxnResult::RangeDeleted { previous, .. } => {
                values.extend(previous.iter_mut().map(|it| &mut it.value));
            }
            TxnResult::Range(range) => {
                values.extend(range.entries.iter_mut().map(|it| &mut it.value));
            }
            TxnResult::Txn(nested) => collect_values(nested, values),
            TxnResult::Put { .. }
            | TxnResult::Deleted { .. }
            | TxnResult::Added(_)
            | TxnResult::PastRange => {}
        }
    }
}
