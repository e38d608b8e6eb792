//! The replicated state, which results from applying the log's entries in order.
//!
//! **Design.** [`State`](crate::state::contents::State) is a set of persistent (copy-on-write)
//! ordered maps. The state machine updates its own copy and, as long as there are reads, publishes
//! a clone after every applied batch. A clone shares all tree nodes and costs only a few reference
//! count updates. A reader takes the published [`View`](crate::state::contents::View) and sees a
//! single fixed revision. Reads, scans, snapshots and checkpoints all work this way.
//!
//! **Watches.** Once every new view includes an entry, its changes are appended to the
//! [`crate::watch::history`], a bounded list of recent changes from which [`crate::watch`] serves
//! all watchers.
//!
//! **Persistence.** This module does no I/O. It only records what has changed ([`dirty_set`]), for
//! [`crate::storage::measure_checkpoint`] to write. [`crate::consensus::state_machine`] passes it
//! the log's entries.
//!
//! **Invariants.**
//! - Applying is deterministic: the state never depends on a clock, randomness or an I/O result
//!   (invariant 3).
//! - A view includes every entry whose reply was sent before the view was taken, so an acknowledged
//!   write is visible to all later reads on this node.

pub(crate) mod ages;
mod apply;
pub(crate) mod auth;
pub(crate) mod contents;
pub(crate) mod dirty_set;
pub(crate) mod event;
pub(crate) mod hash;
mod idempotency;
pub(crate) mod idempotency_table;
pub(crate) mod locks;
pub(crate) mod record;
mod row;
mod scan;
pub(crate) mod sessions;
mod txn;
mod usage;

#[cfg(test)]
pub(crate) mod tests;
