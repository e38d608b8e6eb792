//! The state machine of the replicated store: commands, the state that they produce, its history,
//! and watches. It knows neither the Raft log nor the network. Programs use it through
//! `hearthdb-raft`.
//!
//! Each module imports only those listed above it.
//!
//! | Module | Contents |
//! |---|---|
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

pub mod command;
pub mod mvcc;
pub mod snapshot;
pub mod state;
#[cfg(test)]
#[path = "../../testing/mod.rs"]
mod testing;
pub mod types;
pub mod value_log;
pub mod watch;

/// Returns whether sizes are small, so that a short test crosses the boundaries of files and
/// buffers.
#[inline]
fn has_small_sizes() -> bool {
    cfg!(test) || hearthdb_io::simulation::is_active()
}
