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
//!
//! **Imports.** `contents` and the modules of its fields, such as `indexes` and `history`, import each other.
//! Each of those defines its own data, and the methods of `State` that change it together with the keys.

mod age_writes;
pub mod ages;
mod apply;
pub mod auth;
pub mod contents;
mod data_growth;
pub mod defragmentation;
pub mod deletion_summary;
pub mod dirty_set;
pub mod event;
mod expiry;
pub mod hash;
pub mod history;
mod idempotency;
pub mod idempotency_table;
mod import;
pub mod index_trees;
pub mod indexes;
pub mod jobs;
pub mod key_index;
mod key_writes;
mod leb128;
pub mod locks;
pub mod memory;
pub mod memory_growth;
pub mod once;
pub(crate) mod past_reads;
pub mod policy;
pub mod prefetch;
pub mod progress;
pub mod query;
pub mod record;
mod row;
mod scan;
pub mod sessions;
pub mod terms;
mod txn;
pub mod txn_budget;
mod txn_path;
mod usage;
pub mod value_reads;
mod view_memory;
pub mod wall_clock;

#[cfg(test)]
pub(crate) mod tests;
