//! Durable storage: the data directory, the Raft log, checkpoints, snapshots and backups.
//! Programs use it through `hearthdb-raft`.
//!
//! | Module | Purpose |
//! |---|---|
//! | `disk` | the data directory and free space |
//! | `log` | the Raft log and the vote |
//! | `checkpoint` | the state on disk |
//! | `spare` | replaced value files, until their values are verified elsewhere |
//! | `backup` | the state in a single file |
//! | `hash_check`, `quarantine` | detection and isolation of a diverged state |

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests change files from outside"))]
#![allow(
    missing_docs,
    rustdoc::private_intra_doc_links,
    reason = "many items are public only for the crates above this one"
)]

pub mod backup;
pub mod checkpoint;
pub mod disk;
pub mod hash_check;
pub mod held_views;
pub mod log;
pub mod quarantine;
pub mod spare;
#[cfg(test)]
#[path = "../../testing/mod.rs"]
mod testing;
