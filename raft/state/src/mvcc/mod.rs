//! Multi-version reads: keys at a past revision, and the events after a revision.
//!
//! **Design.** Memory holds only the current record of each key, and a tombstone for each recent
//! deletion. Both know when the key was created, which is enough to list and count the keys that
//! existed at a recent revision without I/O ([`range`]). Earlier deletions are in the value files.
//!
//! Older records are in the value log ([`crate::state::history`]), where each change points to the
//! previous change of its key. A read follows this chain back to the requested revision
//! ([`changes`]). Each record also points to the latest earlier version whose number is a perfect
//! square, so a key with *n* versions needs at most about 3√*n* steps.
//!
//! A change that is damaged on this node is read from another member ([`replica`]).
//!
//! Everything here may block on disk I/O, except [`values`] and a page at the current
//! revision.

pub mod changes;
mod index_range;
pub mod key_history;
pub(crate) mod prefix_index;
pub mod query;
pub mod range;
pub mod replica;
pub mod transactions;
pub mod values;

#[cfg(test)]
mod tests;
