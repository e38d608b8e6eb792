//! The etcd v3 API: a translation between etcd's messages and the
//! [request layer](hearthdb_server::request).
//!
//! The listener is a [`Server`](hearthdb_server::connections::Server) like that of the HTTP API, with another
//! service. [`server`] finds the call in the table of [`methods`], authenticates it with [`auth`]
//! and records its outcome. The [`transport`] is [`grpc`] or the JSON [`gateway`]. The handlers,
//! such as those in [`kv`], [`watch`] and [`lease`], know neither: they take a [`call`] and a
//! message, and return a message or an [`error`]. A large response is sent in [`pieces`]. etcd's
//! clients do not retry, so every call is [patient](hearthdb_server::request::buffers).
//!
//! **Invariants.** The adapter stores nothing: both APIs share one key space, and leases are
//! sessions. An error has etcd's exact code and text wherever etcd has one, because clients match
//! the text. A method that Hearth lacks fails with `UNIMPLEMENTED` and never pretends to succeed.

#![allow(
    missing_docs,
    rustdoc::private_intra_doc_links,
    reason = "many items are public only for the crates above this one"
)]

mod accounts;
mod auth;
pub mod call;
mod concurrency;
mod convert;
mod error;
mod gateway;
mod grpc;
mod kv;
pub mod leader;
mod lease;
mod maintenance;
mod members;
pub mod methods;
mod pieces;
mod probes;
pub mod server;
pub mod snapshot;
mod transport;
mod watch;

// The protocol's crate checks these before it decodes a request, and does not depend on the store.
const _: () = {
    assert!(hearthdb_etcd_api::TXN_DEPTH_MAX == hearthdb_state::command::nesting::TXN_DEPTH_MAX);
    assert!(hearthdb_etcd_api::TXN_TOTAL_OPS_MAX == hearthdb_state::command::op::TXN_TOTAL_OPS_MAX);
};
