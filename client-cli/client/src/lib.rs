//! The typed HTTP client for Hearth.
//!
//! A [`Client`] holds several endpoints of one cluster. Any node can serve any request. The
//! client guarantees the following:
//!
//! - It fails over to the next endpoint when one is down, and starts with the endpoint that last
//!   worked. Calls and watches leave a silent node after two to three seconds, if another node
//!   responds. Only a write that was already sent without an idempotency key waits for its timeout.
//! - It discovers new members and forgets removed ones, so that it outlives the nodes that it was
//!   given: see [`Options::discovery_interval`].
//! - A write is retried only if the first attempt cannot have been applied (no connection was
//!   established, the request was never sent, or the server responded with `outcome: not_applied`
//!   and `retryable: true`), or if it has an [`idempotency::IdempotencyKey`], which makes it apply
//!   only once. Otherwise the client returns [`error::Error::OutcomeUnknown`] and the caller
//!   decides.
//! - Once a write may have been applied, a later rejection never reports it as not applied.
//! - Retries on the same endpoint back off, and wait at least as long as the server's
//!   `Retry-After`. Every call, including all its attempts, ends within the request timeout.
//!   Response sizes are limited.
//! - With `https://` endpoints, the node is authenticated before anything is sent: see [`tls`]. The
//!   token or password is sent with every request and never appears in errors or logs.
//! - A [`watch::Watch`] neither loses nor duplicates events, even when it switches endpoints.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use hearth_client::store::Key;
//! use hearth_client::{Client, Options};
//!
//! const GREETING: Key<String> = Key::new("greeting");
//!
//! let endpoints = vec!["127.0.0.1:8080".parse()?, "127.0.0.1:8081".parse()?];
//! let store = Client::new(endpoints, Options::default())?.store();
//! let revision = store.insert(GREETING, "hello").await?;
//! assert_eq!(store.get(GREETING).await?.map(|entry| entry.revision), Some(revision));
//! # Ok(())
//! # }
//! ```
//!
//! Most programs need only the typed [`store`]. For raw bytes and everything else, each API resource
//! has its own module: [`kv`], [`list`], [`txn`], [`batch`], [`watch`], [`age`],
//! [`compute`], [`cluster`], [`membership`], [`verification`], [`health`], [`backup`], [`logs`],
//! [`diagnosis`], [`tokens`], [`sessions`], [`locks`].
//!
//! Known limitations: only HTTP/1.1 is supported, a date in `Retry-After` is ignored, and a renewed
//! client certificate requires a new client.

#![warn(missing_debug_implementations)]

pub mod age;
mod attempts;
pub mod backup;
pub mod batch;
pub mod client;
pub mod cluster;
pub mod compute;
mod connection;
pub mod diagnosis;
mod discovery;
pub mod endpoint;
mod endpoint_set;
pub mod error;
pub mod fence;
pub mod health;
pub mod history;
pub mod idempotency;
pub mod indexes;
pub mod kv;
pub mod list;
mod liveness;
pub mod locks;
pub mod logs;
pub mod membership;
#[cfg(any(test, feature = "mock-server"))]
#[allow(missing_debug_implementations, reason = "only tests use it")]
pub mod mock_server;
pub mod options;
mod path;
mod plaintext;
mod raw_page;
mod retry;
pub mod sessions;
pub mod store;
mod stream_opener;
pub mod tables;
pub mod tls;
pub mod tokens;
pub mod txn;
pub mod verification;
pub mod watch;
mod wire;

pub use hearthdb_model::limits;

#[doc(inline)]
pub use crate::{client::Client, error::Error, options::Options};

/// Raw requests, for Hearth's own tools. Any release may change them.
#[doc(hidden)]
pub mod unstable {
    pub use crate::connection::{HttpResponse, describe_io_error};
    pub use crate::path::{Query, resource_path};
    pub use crate::retry::{RequestKind, backoff_delay};
    pub use crate::wire::format_ms;
}
