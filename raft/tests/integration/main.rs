//! Tests of the store through its public interface, in one process.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests fail by panicking"
)]

mod membership;
mod recovery;
mod setup;
mod store;
