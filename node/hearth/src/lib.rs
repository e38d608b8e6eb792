//! Run your own [axum] handlers on every node of a cluster that has a replicated key-value store.
//! There is no external database: your program is the node.
//!
//! ```no_run
//! use axum::{Router, extract::Path, routing::post};
//! use hearth::{App, Result, Role, Store, Table};
//!
//! const VISITS: Table<i64> = Table::new("visits/");
//!
//! fn main() -> std::process::ExitCode {
//!     let routes = Router::new().route("/visit/{page}", post(visit));
//!     App::new("visits", "1.0.0").routes(Role::Public, routes).main()
//! }
//!
//! async fn visit(store: Store, Path(page): Path<String>) -> Result<String> {
//!     Ok(store.add(VISITS.key(page), 1).await?.to_string())
//! }
//! ```
//!
//! `cargo run -- dev` starts three nodes of this program. It has the flags and subcommands of
//! `hearthd`, and works with the `hearth` CLI, Prometheus and the deployment files. The tutorial is
//! `docs/build-an-application.md` in the repository.
//!
//! | To | Use |
//! |---|---|
//! | add routes and jobs, and run | [`App`] |
//! | read, write and watch | [`Store`], [`Table`], [`Txn`] |
//! | add settings, metrics or background tasks | [`App::setup`], [`settings`] |
//! | keep your own `main` | [`App::start`], [`Node`] |
//! | test on three nodes | [`testing::Cluster`] |
//!
//! # Features
//! | Feature | Adds |
//! |---|---|
//! | `console` (default) | the web console, at `/console/index.html`, and at `/` unless you use it |
//! | `etcd` | the etcd v3 API |
//! | `otlp` | the export of traces |
//! | `s3` | backups in S3 |
//!
//! # Guarantees
//! - No code of the application runs on the threads of consensus, or in the state machine. A handler
//!   that panics gets a 500. One that blocks causes no election, but can delay the other handlers, the
//!   jobs, and any request on a connection that has used a handler. Use `spawn_blocking`.
//! - Only [`App::main`] changes the process. No code chooses an allocator.
//! - Only loopback addresses are open by default. Any other requires TLS and tokens, or an explicit
//!   opt-out, because a node also serves Hearth's own API, which can read and write every key.

// Hearth's own release build does not optimise this crate. A generic or async function is compiled
// by the crate that calls it, so enter anything that must be fast through a plain function.

mod app;
mod backups;
mod config;
mod dev;
mod embedded;
mod node;
#[cfg(feature = "otlp")]
mod otlp;
mod process;
mod quorum_guard;
mod reaper;
mod recovery;
pub mod settings;
mod singleton;
pub mod testing;

pub use app::{App, Context, Role};
pub use axum::BoxError;
pub use dev::DevCluster;
pub use embedded::Node;
pub use hearth_store::{
    Code, Entry, Error, Event, Events, Key, Outcome, Result, Store, Table, Txn,
};
pub use prometheus;

/// The requests that a [`Store`] returns, with their options.
pub mod request {
    pub use hearth_store::{Add, Delete, Get, List, Put, Watch};
}

#[cfg(doctest)]
#[doc = include_str!("../../../README.md")]
#[doc = include_str!("../../../docs/build-an-application.md")]
struct Guides;
