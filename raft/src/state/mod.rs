//! The replicated state: what the log's entries, applied in order, amount to.
//!
//! **Idea.** [`State`](crate::state::contents::State) is a set of immutable ordered maps. The state machine changes its own copy
//! and publishes clones of it, after every applied batch as long as there are reads; a clone shares
//! all nodes and costs a handful of reference counts. Whoever reads takes the published [`View`](crate::state::contents::View) and
//! from then on sees one frozen revision: a read, a scan, a snapshot and a checkpoint are the same
//! thing.
//!
//! **Who watches.** What an entry changes goes, once every view includes it, into the [`history`], a bounded
//! list of the newest changes from which [`watch`] serves all watchers.
//!
//! **Where it rests.** [`checkpoint`] writes what changed since the last checkpoint ([`unsaved`]) to a journal,
//! and now and then a range of keys to a new base in sled; [`snapshot`] is the same content as a stream for a
//! follower. Start is: load the bases, carry out the journals, replay the log behind them.
//!
//! **Invariants.**
//! - Applying is deterministic: no clock, no randomness, no I/O result decides state (invariant 3).
//! - A view that is taken includes every entry whose reply was sent before, so that an acknowledged
//!   write is visible on this node to whoever reads after it.
//! - openraft hears of a checkpoint only after it is durable, and purges only behind it
//!   (invariant 4).

pub(crate) mod ages;
pub(crate) mod answers;
mod apply;
pub(crate) mod auth;
pub(crate) mod contents;
pub(crate) mod event;
pub(crate) mod frozen;
pub(crate) mod hash;
pub(crate) mod history;
mod idempotency;
pub(crate) mod locks;
pub(crate) mod machine;
pub(crate) mod marks;
pub(crate) mod metrics;
pub(crate) mod quarantine;
pub(crate) mod record;
mod row;
mod scan;
pub(crate) mod sessions;
mod txn;
mod unsaved;
mod usage;
pub(crate) mod watch;

#[cfg(test)]
pub(crate) mod tests;
