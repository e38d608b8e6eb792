//! Tests of `hearthd` as a process, over real sockets.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    reason = "tests fail by panicking"
)]

mod access;
mod cluster;
mod descriptors;
mod exit;
#[path = "../common/fixture.rs"]
mod fixture;
mod http2;
mod input;
mod lifecycle;
mod local_program;
mod logs;
mod metrics;
mod openapi;
mod protocol;
mod service;
mod settings;
mod shipped_examples;
mod slow_clients;
mod standards;
mod test_node;
mod tls;
mod transcripts;
mod watch;
