//! The state machine of the replicated store: commands, the state that they produce, its history,
//! and watches. It knows neither the Raft log nor the network. Programs use it through
//! `hearthdb-raft`.
//!
//! Each module imports only those listed above it.
//!
//! | Module | Contents |
//! |---|---|
//! | `simulation` | the switch for deterministic simulation |
//! | `sys` | operating system calls |
//! | `threads` | background threads, throttling and request coalescing |
//! | `codec` | versioned bincode encoding |
//! | `storage_error` | corruption, and the context of errors from files |
//! | `fs` | file operations that stay in the locked directory |
//! | `command` | operations, their validation and encoding, and their replies |
//! | `types` | members, log IDs and openraft's type configuration |
//! | `value_log` | the files that hold history and large values, their cache and collection |
//! | `state` | the state machine as pure functions: keys, transactions, sessions, locks, tokens |
//! | `snapshot` | the state as a stream of items |
//! | `mvcc` | reads of past revisions and events |
//! | `watch` | watchers and their notification |

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests change files from outside"))]
#![allow(
    missing_docs,
    rustdoc::private_intra_doc_links,
    reason = "many items are public only for the crates above this one"
)]

// The shared test support names this crate as the crates above it do.
#[cfg(test)]
extern crate self as hearthdb_state;

pub mod codec;
pub mod command;
pub mod fs;
pub mod mvcc;
pub mod simulation;
pub mod snapshot;
pub mod state;
pub mod storage_error;
pub mod sys;
#[cfg(test)]
#[path = "../../testing/mod.rs"]
mod testing;
pub mod threads;
pub mod types;
pub mod value_log;
pub mod watch;
