//! The etcd v3 API: a translation between etcd's messages and the
//! [request layer](crate::request).
//!
//! The listener is a [`Server`](crate::server::Server) like that of the HTTP API, with another
//! service. [`server`] finds the call in the table of [`methods`], authenticates it with [`auth`]
//! and records [`metrics`]. The [`transport`] is [`grpc`] or the JSON [`gateway`]. The handlers in
//! [`kv`], [`watch`], [`lease`], [`cluster`] and [`import`] know neither: they take a [`call`] and
//! a message, and return a message or an [`error`].
//!
//! **Invariants.** The adapter stores nothing: both APIs share one key space, and leases are
//! sessions. An error has etcd's exact code and text wherever etcd has one, because clients match
//! the text. A method that Hearth lacks fails with `UNIMPLEMENTED` and never pretends to succeed.

mod auth;
pub(crate) mod call;
mod cluster;
mod convert;
mod error;
mod gateway;
mod grpc;
mod import;
mod kv;
mod lease;
mod methods;
pub(crate) mod metrics;
pub(crate) mod server;
mod transport;
mod watch;
