//! The typed interface to Hearth's store. The crates `hearthdb` and `hearthdb-client` re-export it, so
//! the same code runs within a node and in another process.
//!
//! A [`Store`] validates and encodes its arguments, and passes them to a backend: the node's request
//! layer, or the HTTP client. The tests of both are in `node/library/hearthdb/tests/library`.

#![warn(missing_debug_implementations)]

mod argument;
#[doc(hidden)]
pub mod backend;
mod blob;
mod bulk;
mod catalog;
mod error;
mod event;
mod guard;
mod id;
mod index;
mod key;
mod list;
mod name;
mod packed_keys;
#[doc(hidden)]
pub mod queue;
mod range;
mod read;
#[doc(hidden)]
pub mod schema;
mod selection;
mod sequenced_key;
mod stream;
mod term;
mod transaction;
mod value;
mod watch;
mod write;

use std::fmt;
use std::sync::Arc;

pub use argument::{Argument, Bounds};
use axum_core::extract::FromRequestParts;
pub use blob::Blob;
pub use bulk::{Among, JobStep};
pub use error::{Error, Result};
pub use event::Event;
pub use hearthdb_api::columns::ColumnType;
pub use hearthdb_api::error::{Code, Outcome};
use http::request::Parts;
pub use id::Id;
pub use index::{Composite, Index};
pub use key::{Entry, Key, Table};
pub use list::List;
pub use name::{Name, NamePart, NamePrefix, ToName};
pub use queue::Queue;
pub use read::Get;
pub use schema::table::Column;
pub use selection::{ByName, ByValue, Selection};
pub use transaction::Transaction;
pub use transaction::enqueue::Enqueue;
pub use transaction::live::QueryResult;
pub use transaction::puts::TransactionPut;
pub use transaction::shared_query::{QueryFn, SharedResult};
pub use watch::{Events, Watch};
pub use write::{Add, Delete, Insert, Put};

/// The replicated key-value store. Values are JSON. Cloning it is cheap.
///
/// Reads are linearizable: they reflect every write that was acknowledged on any node before they
/// began. Only the layer `LocalReads` relaxes that. A write returns after a majority of the voters
/// have synced it to disk. To read or write several keys together, use [`Store::transact`].
///
/// Most methods return a request that has options, and does nothing until it is awaited:
/// `store.put(key, &value).ttl(ttl).await`. To spawn one, call `into_future`.
///
/// ```
/// use hearth::Table;
///
/// const LINKS: Table<String> = Table::new("links/");
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), hearth::BoxError> {
/// # let cluster = hearth::testing::Cluster::start(1, || hearth::App::new("doc", "0")).await?;
/// # let store = cluster.store(0);
/// let revision = store.insert(LINKS.key("home"), "https://example.com").await?;
/// let entry = store.get(LINKS.key("home")).await?.ok_or("no such link")?;
/// assert_eq!((entry.value.as_str(), entry.revision), ("https://example.com", revision));
///
/// assert_eq!(store.list(LINKS).await?, [entry]);
/// assert!(store.delete(LINKS.key("home")).await?);
/// # Ok(()) }
/// ```
///
/// TTLs follow the leader's clock. A key never expires early, but it exists for reads and conditions
/// until the leader deletes it, normally within a second. A key with a TTL that is [inserted](Store::insert)
/// is therefore a lease.
///
/// # As an extractor
/// In a node, a handler receives a store that may read and write every key. Behind a `Role`, that and
/// every other store act as the client, and so does a clone that is made there. In any other axum server, add `Extension(client.store())` as a layer.
///
/// # Errors
/// Any call may fail with [`Code::NoLeader`] if no leader is reached in time, with
/// [`Code::Overloaded`], or with [`Code::Forbidden`] if the principal may not access the key. Within
/// the closure of a transaction, every call fails with [`Code::Internal`].
///
/// A write is sent again if the leader fails, and is applied once. Only if an outage outlasts the
/// request timeout can it fail although it was applied: see [`Error::outcome`]. A write that is
/// dropped before it completes may also be applied.
pub struct Store(
    Arc<dyn backend::Backend>,
    /// Set if it is the store of a job.
    Option<Arc<queue::JobAttempt>>,
);

impl Store {
    #[doc(hidden)]
    pub fn new(backend: Arc<dyn backend::Backend>) -> Self {
        Self(backend, None)
    }

    /// Returns this store with reads that always ask the leader first.
    ///
    /// Behind the layer `LocalReads`, use it for a read that must not be stale, such as the check of a
    /// login: `store.current().get(key)`. Anywhere, it keeps a long read-only
    /// [transaction](Store::transact) from running twice. A transaction that writes then takes one more
    /// round trip.
    #[must_use = "this store is unchanged"]
    pub fn current(&self) -> Self {
        Self(Arc::clone(&self.0).current(), self.1.clone())
    }

    /// Returns this store with the rights of the application, which may read and write every key, also
    /// behind a `Role`. The handler must then do its own checks.
    ///
    /// ```
    /// use hearth::{Key, Result, Store};
    ///
    /// // The client's token may be unable to write this key.
    /// async fn count_download(store: Store) -> Result<()> {
    ///     store.as_application().add(Key::new("downloads"), 1).await.map(drop)
    /// }
    /// ```
    ///
    /// A remote store keeps the rights of its credential.
    #[must_use = "this store is unchanged"]
    pub fn as_application(&self) -> Self {
        let backend = Arc::clone(&self.0).for_application();
        Self(backend.unwrap_or_else(|| Arc::clone(&self.0)), self.1.clone())
    }
}

impl Clone for Store {
    fn clone(&self) -> Self {
        // The clone may move to another task, which must still know its request or job.
        let backend = self.0.for_clone().unwrap_or_else(|| Arc::clone(&self.0));
        Self(backend, self.1.clone().or_else(queue::JobAttempt::current))
    }
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Store")
    }
}

impl<S: Sync> FromRequestParts<S> for Store {
    type Rejection = Error;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self> {
        let detail = "this route has no store. Serve it with App::serve or, outside a node, add \
            the layer Extension(client.store())";
        parts.extensions.get().cloned().ok_or_else(|| Error::new(Code::Internal, detail))
    }
}
