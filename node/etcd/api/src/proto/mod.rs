//! The messages of the etcd v3 API. Names and field numbers are those of etcd's schema.
//!
//! An enum field is an `i32`, because a peer may send a number that has no name here. A key range
//! is a `key` and a `range_end`: an empty end selects only `key`, a single zero byte selects all
//! keys from `key` on, and any other end is exclusive.

mod auth;
mod cluster;
mod concurrency;
mod kv;
mod lease;
mod watch;

pub use auth::*;
pub use cluster::*;
pub use concurrency::*;
pub use kv::*;
pub use lease::*;
pub use watch::*;
