//! Tests of the store through its public interface, in one process.

#![allow(clippy::disallowed_methods, reason = "tests change files from outside")]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests fail by panicking"
)]

mod directory;
mod membership;
mod memory;
mod recovery;
mod setup;
mod store;
mod upgrade;
