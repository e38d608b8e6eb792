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
//! `cargo run -- dev` starts three nodes of this program. `--help` lists its settings and
//! subcommands, and it works with the `hearth` CLI, Prometheus and the deployment files. The tutorial
//! is `docs/applications/tutorial.md` in the repository. The package is called `hearthdb`.
//!
//! | To | Use |
//! |---|---|
//! | serve a router, add jobs, and run | [`App`] |
//! | require the cluster's credentials | [`Role`], [`Principal`] |
//! | read, write and watch | [`Store`], [`Table`], [`Id`] |
//! | read and write several keys together | [`Store::transact`], [`Transaction`] |
//! | keep a page up to date | [`Store::live`], [`Store::live_shared`], [`sse`] |
//! | read without a round trip to the leader | [`LocalReads`], [`Store::current`] |
//! | apply a repeated request only once | [`Once`] |
//! | run work after a commit, with retries | [`Queue`], [`App::worker`], [`Job`] |
//! | find rows by their fields, and keep those unique | [`Index`], [`App::index`] |
//! | filter, sort and search a list page | `Search`, with the feature `search` |
//! | change a table, and check its rows before a release serves | [`App::table`], [`App::backfill`] |
//! | add settings, metrics or background tasks | [`App::setup`], [`App::on_shutdown`], [`settings`] |
//! | keep your own `main` | [`App::start`], [`Config`], [`Node`], [`NodeError`] |
//! | test on three nodes | [`testing::Cluster`] |
//!
//! # Features
//! | Feature | Adds |
//! |---|---|
//! | `console` (default) | the web console, on `http_listen` |
//! | `completions` | the subcommands `completions` and `man` |
//! | `etcd` | the etcd v3 API |
//! | `otlp` | the export of traces, and `trace_layer` for your own subscriber |
//! | `s3` | backups in S3 |
//! | `search` | `Search` and `App::search`, for list pages and text search; compiles SQLite |
//! | `tower-sessions` | `WebSessionStore`, for cookie sessions and `axum-login` |
//!
//! # Guarantees
//! - No code of the application runs on the threads of consensus, or in the state machine. A handler
//!   that panics gets a 500. One that blocks causes no election, but can delay the other handlers and
//!   the jobs. Use `spawn_blocking`.
//! - Only [`App::main`] changes the process. No code chooses an allocator, but a node warns of
//!   glibc's, with which lasting load can double the memory. The tutorial sets one.
//! - The router has its own address, `app.listen`. Hearth's API, which can read and write every key,
//!   is on `http_listen`. Both are loopback addresses by default.

#![warn(missing_debug_implementations)]

mod app;
mod backups;
mod command_line;
mod config;
mod context;
mod dev;
mod error;
mod jobs;
mod node;
#[cfg(feature = "otlp")]
mod otlp;
mod process;
mod schema;
pub mod settings;
mod skip_empty;
pub mod testing;
#[doc(hidden)]
pub mod unstable;
#[cfg(feature = "tower-sessions")]
mod web_sessions;

pub use app::App;
pub use axum::BoxError;
pub use config::builder::Config;
pub use context::Context;
pub use dev::DevCluster;
pub use error::{NodeError, NodeErrorKind};
pub use hearthdb_http::application::{
    LiveResult, LocalReads, Once, OnceHandle, Principal, RequestId, RequireRole, Role,
    TrackPosition, label_route, live_script, sse,
};
#[cfg(feature = "search")]
pub use hearthdb_search::{Fragment, Hits, Search};
pub use hearthdb_store::{
    Argument, Blob, Bounds, Code, Column, ColumnType, Composite, Entry, Error, Event, Events, Id,
    Index, Key, Name, NamePart, NamePrefix, Outcome, QueryFn, QueryResult, Queue, Result,
    SharedResult, Store, Table, ToName, Transaction,
};
pub use jobs::schedule::slots::Schedule;
pub use jobs::worker::job::Job;
pub use node::embedded::Node;
#[cfg(feature = "otlp")]
pub use otlp::layer::trace_layer;
pub use skip_empty::SkipEmpty;
#[cfg(feature = "tower-sessions")]
pub use web_sessions::WebSessionStore;
pub use {axum, clap, prometheus};

/// The requests that a [`Store`] returns, with their options.
pub mod request {
    #[cfg(feature = "search")]
    pub use hearthdb_search::Find;
    pub use hearthdb_store::{
        Add, Among, ByName, ByValue, Delete, Enqueue, Get, Insert, JobStep, List, Put, Selection,
        TransactionPut, Watch,
    };
}

#[cfg(doctest)]
#[doc = include_str!("../../../../README.md")]
#[doc = include_str!("../../../../docs/applications/tutorial.md")]
#[doc = include_str!("../../../../docs/applications/transactions.md")]
#[doc = include_str!("../../../../docs/applications/coming-from-sql.md")]
#[doc = include_str!("../../../../docs/applications/queues.md")]
#[doc = include_str!("../../../../docs/applications/indexes.md")]
#[doc = include_str!("../../../../docs/applications/live-queries.md")]
#[doc = include_str!("../../../../docs/applications/hosting.md")]
struct Guides;
