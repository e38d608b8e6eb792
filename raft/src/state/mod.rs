//! The replicated state, which results from applying the log's entries in order.
//!
//! **Design.** [`State`](crate::state::contents::State) is a set of persistent (copy-on-write)
//! ordered maps. The state machine updates its own copy and, as long as there are reads, publishes
//! a clone after every applied batch. A clone shares all tree nodes and costs only a few reference
//! count updates. A reader takes the published [`View`](crate::state::contents::View) and sees a
//! single fixed revision. Reads, scans, snapshots and checkpoints all work this way.
//!
//! **Revisions.** The revision is a counter. Each command that changes data advances it, normally by
//! one, and all changes of that command carry the new value. They are appended to the [`history`].
//!
//! **Persistence.** This module does no I/O of its own. It records what has changed ([`dirty_set`])
//! for a checkpoint to write, and appends to the value log in memory. A transaction that compares
//! or returns a large value has it read before or after it is applied ([`value_reads`]).
//!
//! **Invariants.**
//! - Applying is deterministic: the state never depends on a clock or randomness, and a failed read
//!   delays a result instead of changing it (invariant 3 in `architecture.md`).
//! - A view includes every entry whose reply was sent before the view was taken, so an acknowledged
//!   write is visible to all later reads on this node.

pub(crate) mod ages;
mod apply;
pub(crate) mod auth;
pub(crate) mod contents;
pub(crate) mod deletion_summary;
pub(crate) mod dirty_set;
pub(crate) mod event;
pub(crate) mod hash;
pub(crate) mod history;
mod idempotency;
pub(crate) mod idempotency_table;
mod import;
pub(crate) mod key_index;
pub(crate) mod locks;
pub(crate) mod memory;
pub(crate) mod memory_growth;
pub(crate) mod policy;
pub(crate) mod prefetch;
pub(crate) mod query;
pub(crate) mod record;
mod row;
mod scan;
pub(crate) mod sessions;
mod txn;
pub(crate) mod txn_budget;
mod txn_path;
mod usage;
pub(crate) mod value_reads;

#[cfg(test)]
pub(crate) mod tests;
