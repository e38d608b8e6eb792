//! Run your own [axum] handlers on every node of a cluster that has a replicated key-value store.
//! There is no external database: your program is the node.
//!
//! ```no_run
//! use axum::{Router, extract::Path, routing::post};
//! use hearth::{App, Result, Store, Table};
//!
//! const VISITS: Table<i64> = Table::new("visits/");
//!
//! fn main() -> std::process::ExitCode {
//!     let router = Router::new().route("/visit/{page}", post(visit));
//!     App::new("visits", "1.0.0").serve(router).main()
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
//! | serve a router, add jobs, and run | [`App`] |
//! | require the cluster's credentials | [`Role`], [`Principal`] |
//! | read, write and watch | [`Store`], [`Table`], [`Txn`] |
//! | add settings, metrics or background tasks | [`App::setup`], [`App::on_shutdown`], [`settings`] |
//! | keep your own `main` | [`App::start`], [`Node`] |
//! | test on three nodes | [`testing::Cluster`] |
//!
//! # Features
//! | Feature | Adds |
//! |---|---|
//! | `console` (default) | the web console, on `http_listen` |
//! | `etcd` | the etcd v3 API |
//! | `otlp` | the export of traces |
//! | `s3` | backups in S3 |
//!
//! # Guarantees
//! - No code of the application runs on the threads of consensus, or in the state machine. A handler
//!   that panics gets a 500. One that blocks causes no election, but can delay the other handlers and
//!   the jobs. Use `spawn_blocking`.
//! - Only [`App::main`] changes the process. No code chooses an allocator.
//! - The router has its own address, `app.listen`. Hearth's API, which can read and write every key,
//!   is on `http_listen`. Both are loopback addresses by default.

// Hearth's own release build does not optimise this crate. A generic or async function is compiled
// by the crate that calls it, so enter anything that must be fast through a plain function.

mod app;
mod backups;
mod compute_only;
mod config;
mod dev;
mod embedded;
mod hosting;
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

pub use app::{App, Context};
pub use axum::BoxError;
pub use dev::DevCluster;
pub use embedded::Node;
pub use hearth_http::application::{Principal, RequestId, RequireRole, Role, label_route};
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
