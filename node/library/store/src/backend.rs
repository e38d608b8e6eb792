//! The untyped operations that a [`Store`](crate::Store) needs. Their arguments are within the
//! limits of [`hearthdb_model::limits`].
//!
//! This module also re-exports what a node needs of `index` and `transaction`, although they use the backend.

use std::any::Any;
use std::collections::BTreeSet;
use std::fmt;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::{BoxFuture, try_join_all};
use futures_util::stream::BoxStream;
use hearthdb_api::cluster::ClusterClock;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

pub use crate::catalog::Catalog;
pub use crate::error::UnloggedError;
pub use crate::guard::StreamGuard;
pub use crate::index::declaration::Declaration;
pub use crate::index::violations::Violations;
pub use crate::range::{KeyRange, UnicodeRange};
pub use crate::sequenced_key::SequencedKey;
pub use crate::transaction::shared_query::SharedQueries;
pub use crate::value::loss::LaterReleases;
use crate::{Code, Entry, Error, Event, Result};

/// The media type of every value that is put.
pub const CONTENT_TYPE: &str = "application/json";

/// The memory of a listed row besides its key and value: its entry before and after it is decoded.
pub const LISTED_ROW_BYTES: usize = 256;

/// Maximum number of keys that the library reads at once. For a client, each is a request.
pub(crate) const CONCURRENT_READS_MAX: usize = 16;

/// The events of a watch, before they are decoded.
pub type Changes = BoxStream<'static, Result<Event<Bytes>>>;

/// An entry whose key the caller has already.
pub type UnnamedEntry = Entry<Bytes, ()>;

/// Returns an entry, which other crates cannot write as a literal.
pub fn entry<K>(
    name: K,
    value: Bytes,
    revision: u64,
    expires_in: Option<Duration>,
) -> Entry<Bytes, K> {
    Entry { name, value, revision, expires_in }
}

/// Returns an [`Event::Delete`], which other crates cannot write as a literal.
pub fn deletion(name: String, revision: u64, is_expired: bool) -> Event<Bytes> {
    Event::Delete { name, revision, is_expired }
}

/// A way to reach the store. The name of an entry or event is its whole key.
pub trait Backend: Any + Send + Sync {
    /// Reads a key.
    fn get(&self, key: String, is_local: bool) -> BoxFuture<'_, Result<Option<Entry<Bytes>>>>;
    /// Reads one page of a range of keys. Only an [`Attempt`] reads indexes.
    fn list(&self, request: PageRequest) -> BoxFuture<'_, Result<Page>>;
    /// Returns an empty reservation for the rows of a list, if they would be in the memory of a node.
    fn list_memory(&self) -> Option<Box<dyn ListMemory>> {
        None
    }
    /// Applies a write at most once, by resending it with a [`SequencedKey`].
    fn write(&self, write: Write) -> BoxFuture<'_, Result<Written>>;
    /// Returns a catalog on which a write can be conditional. Without one, a put must read its row.
    fn catalog(&self) -> BoxFuture<'_, Result<Option<Arc<Catalog>>>>;
    /// Returns the newer releases of this program that have started, as of the earlier reads.
    fn later_releases(&self) -> BoxFuture<'_, Result<LaterReleases>> {
        Box::pin(std::future::ready(Ok(LaterReleases::default())))
    }
    /// Returns the changes of a prefix after a revision, or after the call. The stream ends after
    /// an error.
    fn watch(&self, prefix: String, after: Option<u64>) -> BoxFuture<'_, Result<Changes>>;
    /// Begins an attempt of a transaction. Under contention, waits until it is likely to succeed.
    fn begin(self: Arc<Self>, progress: Progress) -> BoxFuture<'static, Result<Box<dyn Attempt>>>;
    /// Opens a live query.
    fn subscribe(self: Arc<Self>) -> BoxFuture<'static, Result<Box<dyn Subscription>>> {
        let detail = "a live query needs the store of a node, but this is a remote one. Run the query \
            in a handler of the application, or use Store::watch";
        Box::pin(std::future::ready(Err(Error::new(Code::Internal, detail).misuse())))
    }
    /// Returns this backend with reads that are linearizable, and attempts that need no confirmation.
    fn current(self: Arc<Self>) -> Arc<dyn Backend>;
    /// Returns the backend of [`Store::as_application`](crate::Store::as_application), unless that is this one.
    fn for_application(self: Arc<Self>) -> Option<Arc<dyn Backend>> {
        None
    }
    /// Returns the backend for a clone of the store, if that must remember the calling request.
    fn for_clone(&self) -> Option<Arc<dyn Backend>> {
        None
    }
    /// Returns the condition under which a live query or a watch that begins now continues.
    fn stream_guard(&self) -> Option<Arc<dyn StreamGuard>> {
        None
    }
    /// Returns the span for all attempts of a transaction, which is disabled unless it is traced.
    fn transaction_span(&self) -> tracing::Span {
        tracing::Span::none()
    }
}

/// A part of a node's memory for rows that are collected. Dropping it returns the memory.
pub trait ListMemory: Send + Sync {
    /// Waits until this holds `bytes` in total. Fails at once with [`Code::ResultTooLarge`] and the
    /// `remedy` if the node could never spare them.
    fn hold(&mut self, bytes: usize, remedy: &'static str) -> BoxFuture<'_, Result<()>>;
    /// Fails with [`Code::Overloaded`] if the node, with `more_bytes`, would be near its memory limit. It is cheap
    /// to repeat.
    fn check_reserve(&mut self, more_bytes: usize) -> Result<()>;
    /// Returns the present size of up to `limit` rows of a table, with [`LISTED_ROW_BYTES`] for each. It
    /// reads no value, ignores the offset, and may stop at a size that [`ListMemory::hold`] refuses.
    fn measure(&self, request: PageRequest, limit: usize) -> BoxFuture<'_, Result<usize>>;
}

/// A list or a transaction needs no [`ListMemory`] up to this size, which is that of a stream's page.
pub const UNRESERVED_BYTES_MAX: usize = 256 * 1024;

/// A transaction that reads no more is not refused for the node's reserve.
pub(crate) const UNCHECKED_TRANSACTION_BYTES_MAX: usize = 4 << 20;

/// The runs of a live query.
pub trait Subscription: Send {
    /// Begins a run. The first snapshot is linearizable, and none is older than the one before. A rerun
    /// waits for its [`Turn`].
    fn begin(&mut self) -> BoxFuture<'_, Result<Run>>;
    /// Waits until the `reads` of the last run are no longer valid.
    fn changed<'a>(&'a mut self, reads: &'a ReadSet) -> BoxFuture<'a, Result<()>>;
    /// Makes this the subscription of a shared query. It needs no further round trip to the leader.
    fn share(&mut self) -> BoxFuture<'_, Result<Sharing>>;
    /// Checks whether another subscription's run, which made `reads` at `revision`, can be the first
    /// result of this one. If so, returns a revision that is linearizable and has that result.
    fn reuse<'a>(
        &'a mut self,
        reads: &'a ReadSet,
        revision: u64,
    ) -> BoxFuture<'a, Result<Option<u64>>>;
    /// Returns a copy that makes the reruns of a shared query, and counts towards no limit.
    fn fork(&self) -> Result<Box<dyn Subscription>>;
    /// Waits until a subscriber of a shared query may send a result.
    fn wait_for_turn(&self) -> BoxFuture<'static, Turn>;
}

/// One run of a live query.
#[expect(missing_debug_implementations, reason = "an attempt has none")]
pub struct Run {
    /// The attempt, which is never committed or confirmed.
    pub attempt: Box<dyn Attempt>,
    /// The position of its snapshot.
    pub position: WirePosition,
    /// `None` for the first run, which is part of a request.
    pub turn: Option<Turn>,
}

/// The permission to work for a live query. It ends when this is dropped, or when the node's time for it
/// is over and no upgrade of `computing` exists.
#[derive(Debug)]
pub struct Turn {
    /// To be upgraded during each poll of the work.
    pub computing: Weak<()>,
    /// Nothing is sent. Dropping it tells the node.
    pub drop_signal: oneshot::Sender<()>,
}

/// The place of a shared query in its node.
#[derive(Debug)]
pub struct Sharing {
    /// The node's shared queries.
    pub queries: Arc<SharedQueries>,
    /// Equal for subscriptions that always have the same permissions.
    pub authorization: String,
    /// The runtime for the reruns.
    pub runtime: Handle,
}

/// A revision of a cluster. Its text is `REVISION-CLUSTER`, as 12 and 8 hexadecimal digits. Clients keep
/// that through deployments, so the format is frozen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct WirePosition {
    /// The revision.
    pub revision: u64,
    /// Random bits of the cluster's ID.
    pub cluster: u32,
}

impl fmt::Display for WirePosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:012x}-{:08x}", self.revision, self.cluster)
    }
}

/// The retry state of a transaction, from which a backend schedules its next attempt.
#[derive(Debug, Clone)]
pub struct Progress {
    /// The start of the first attempt.
    pub started: Instant,
    /// The number of earlier attempts, other than a stale one.
    pub conflicts: u32,
    /// Whether an attempt has ended with [`CommitOutcome::Stale`].
    pub has_caught_up: bool,
    /// Whether the closure is known to write nothing.
    pub is_read_only: bool,
    /// Whether it is one page of a larger change, and must give way to ordinary writes.
    pub is_bulk: bool,
    /// The time for which the closure ran in the previous attempt.
    pub run_time: Duration,
    /// A key that the transaction is going to write.
    pub key: Option<String>,
    /// The number of earlier attempts that have ended with [`CommitOutcome::Busy`].
    pub refusals: u32,
    /// The key or prefix that most likely caused the conflict of the previous attempt.
    pub busy_key: Option<String>,
}

impl Progress {
    /// Returns the state of a transaction that starts now.
    pub fn start() -> Self {
        Self {
            started: Instant::now(),
            conflicts: 0,
            has_caught_up: false,
            is_read_only: false,
            is_bulk: false,
            run_time: Duration::ZERO,
            key: None,
            refusals: 0,
            busy_key: None,
        }
    }

    /// Waits for a random time that grows with the age of the transaction.
    pub async fn back_off(&self) {
        const PAUSE_MAX: Duration = Duration::from_millis(200);
        tokio::time::sleep(self.started.elapsed().min(PAUSE_MAX).mul_f64(rand::random())).await;
    }
}

/// One run of a transaction's closure. All of its reads see one snapshot. Unless the attempt
/// [needs confirmation](Attempt::needs_confirmation), that is as current as its backend promises.
///
/// A read that fails with [`Code::PreconditionFailed`] ends the
/// attempt like a conflict, and the closure does not see the error.
pub trait Attempt: Send + Sync {
    /// Reads a key.
    fn get<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Option<UnnamedEntry>>>;
    /// Like [`Attempt::get`], but returns `None` instead of waiting or failing. It needs no future,
    /// whose allocation would cost as much as the read.
    fn try_get(&self, _key: &str) -> Option<Option<UnnamedEntry>> {
        None
    }
    /// Reads the first of `keys`, and as many of the next ones as is cheap, for a change of many rows.
    fn get_many<'a>(
        &'a self,
        keys: &'a [String],
    ) -> BoxFuture<'a, Result<Vec<Option<UnnamedEntry>>>> {
        let reads = Vec::from_iter(keys.iter().take(CONCURRENT_READS_MAX).map(|key| self.get(key)));
        Box::pin(try_join_all(reads))
    }
    /// Returns whether the cluster is known to serve no requests, so that a page may be large.
    fn is_cluster_idle(&self) -> bool {
        false
    }
    /// Reads a key of a queue for an enqueue. A node authorizes that as the application.
    fn get_job_row<'a>(&'a self, key: &'a str) -> BoxFuture<'a, Result<Option<UnnamedEntry>>> {
        self.get(key)
    }
    /// Returns whether an insert should leave its check to the commit, and not read its key. The commit
    /// must then take a key without a revision as absent, whatever the snapshot has.
    fn skips_insert_reads(&self) -> bool {
        false
    }
    /// Returns whether `::lower` lowers every letter in the index that serves this name, and not only A to Z.
    fn lowers_every_letter<'a>(&'a self, index: &'a str) -> BoxFuture<'a, Result<bool>>;
    /// Reads one page of a range. The request has no revision, and is not local.
    fn list(&self, request: PageRequest) -> BoxFuture<'_, Result<Page>>;
    /// See [`Backend::list_memory`].
    fn list_memory(&self) -> Option<Box<dyn ListMemory>> {
        None
    }
    /// See [`Backend::catalog`]. After a conflict, it must be a current one.
    fn catalog(&self) -> BoxFuture<'_, Result<Option<Arc<Catalog>>>>;
    /// Like [`Attempt::catalog`], but returns `None` instead of reading it.
    fn cached_catalog(&self) -> Option<Arc<Catalog>>;
    /// See [`Backend::later_releases`].
    fn later_releases(&self) -> BoxFuture<'_, Result<LaterReleases>> {
        Box::pin(std::future::ready(Ok(LaterReleases::default())))
    }
    /// Reads the record of an exactly-once request. The commit then requires that there is none.
    fn once_record(&self, _: &OnceRequest) -> Result<Option<Bytes>> {
        let detail = "Once needs the store of a node, but this route has a remote one. Remove the \
            layer Extension(client.store())";
        Err(Error::new(Code::Internal, detail))
    }
    /// Returns whether the snapshot may include writes that have not committed. The reads must then
    /// be validated by a commit, even one without operations.
    fn is_speculative(&self) -> bool;
    /// Returns whether an attempt that commits nothing must be confirmed, because its snapshot may be
    /// older than the transaction. `is_write` says whether the closure has called a write.
    fn needs_confirmation(&self, _is_write: bool) -> bool {
        false
    }
    /// Returns [`CommitOutcome::Committed`] if the reads are still valid, or else
    /// [`CommitOutcome::Stale`]. `None` stands for reads that cannot be validated.
    fn confirm(self: Box<Self>, _: Option<ReadSet>) -> BoxFuture<'static, Result<CommitOutcome>> {
        Box::pin(std::future::ready(Ok(CommitOutcome::Committed)))
    }
    /// Returns the error once the snapshot keeps more memory than its node can spare. The attempt must then
    /// be dropped.
    fn snapshot_revoked(&self) -> BoxFuture<'_, Error> {
        Box::pin(std::future::pending())
    }
    /// Reads the cluster clock.
    fn cluster_clock(&self) -> BoxFuture<'_, Result<ClusterClock>>;
    /// Applies the operations if the reads are still valid.
    fn commit(self: Box<Self>, commit: Commit) -> BoxFuture<'static, Result<CommitOutcome>>;
}

/// The end of an [`Attempt`]. Unless it has committed, it is certain that its operations were not
/// applied, and never will be.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CommitOutcome {
    /// The reads were valid, and any operations were applied.
    Committed,
    /// Another writer has changed something that the attempt has read.
    Conflict,
    /// The snapshot may have been out of date. The backend has caught up, so the next one is not.
    Stale,
    /// The attempt would have overtaken transactions that are queued. This is the key for which it
    /// competes with them, if it has read one.
    Busy(Option<String>),
}

/// The reads that a commit validates.
#[derive(Debug, Default)]
pub struct ReadSet {
    /// The keys that were read, with their revisions if they existed. A commit omits those in `ranges`.
    pub keys: Vec<(String, Option<u64>)>,
    /// The ranges that were read, with their numbers of keys in the snapshot.
    pub ranges: Vec<(KeyRange, u64)>,
}

/// The reads and writes of an [`Attempt`].
#[derive(Debug, Default)]
pub struct Commit {
    /// The reads that must still be valid.
    pub reads: ReadSet,
    /// The range deletes, followed by at most one operation for each key.
    pub operations: Vec<Operation>,
    /// The keys in `operations` that an enqueue or a cancellation has written. A node authorizes them as the application.
    pub enqueued: BTreeSet<String>,
    /// The record to store for the request of [`Attempt::once_record`].
    pub once_record: Option<Bytes>,
    /// A catalog that must still be valid.
    pub catalog: Option<Arc<Catalog>>,
    /// Receives the revision of the commit.
    pub revision: Option<Arc<AtomicU64>>,
}

/// A request to an exactly-once route.
#[derive(Debug, Clone, Copy, Default)]
pub struct OnceRequest {
    /// Four bytes of a hash of the user, and nine of a hash of the user and the idempotency key.
    pub id: [u8; 13],
    /// A hash of those two and of the request.
    pub fingerprint: [u8; 16],
}

/// The selection of a page.
#[derive(Debug, Clone)]
pub struct PageRequest {
    /// The keys to list or count.
    pub range: KeyRange,
    /// The key after which the page starts, in list order. Not set for a count.
    pub after: Option<String>,
    /// The number of keys to skip. Zero for a count.
    pub offset: u64,
    /// The revision to read, or `None` for the current one.
    pub revision: Option<u64>,
    /// Maximum number of entries, at least 1.
    pub limit: u16,
    /// Whether the order is descending.
    pub is_reverse: bool,
    /// Whether the page has entries, keys or a count.
    pub projection: Projection,
    /// Whether the result may be stale.
    pub is_local: bool,
}

/// The contents of a [`Page`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Projection {
    /// Whole entries.
    Entries,
    /// Entries whose values are empty.
    Keys,
    /// Only the count.
    Count,
}

/// Consecutive entries of a range.
#[derive(Debug)]
pub struct Page {
    /// The revision that was read.
    pub revision: u64,
    /// The entries.
    pub entries: Vec<Entry<Bytes>>,
    /// Whether more entries follow.
    pub has_more: bool,
    /// The number of keys in the range, if they were counted.
    pub count: u64,
}

/// A precondition for a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    /// The key does not exist.
    Absent,
    /// The key exists.
    Exists,
    /// The key exists and has this revision.
    Revision(u64),
}

/// The time at which a key is removed after a put.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expiry {
    /// The key does not expire.
    Never,
    /// After this many milliseconds, at least 1.
    TtlMs(u64),
    /// The key keeps its expiry time.
    Keep,
}

/// An atomic change.
#[derive(Debug)]
#[allow(missing_docs, reason = "the fields are the arguments of the methods of Store")]
pub enum Write {
    Put {
        key: String,
        value: Bytes,
        expiry: Expiry,
        only_if: Option<Condition>,
    },
    /// A put that has a conflict if `catalog` is out of date, or if `must_exist` and the key does not.
    Overwrite {
        key: String,
        value: Bytes,
        expiry: Expiry,
        must_exist: bool,
        catalog: Arc<Catalog>,
    },
    Delete {
        key: String,
        only_if: Option<Condition>,
    },
    Add {
        key: String,
        by: i64,
        ttl_ms: Option<u64>,
        max: Option<i64>,
    },
}

/// A part of a transaction.
#[derive(Debug, Clone)]
#[allow(missing_docs, reason = "the fields are the arguments of the methods of Transaction")]
pub enum Operation {
    Put { key: String, value: Bytes, expiry: Expiry },
    Delete { key: String },
    Add { key: String, by: i64 },
    DeleteRange(KeyRange),
}

/// The result of a [`Write`].
#[derive(Debug, Default)]
pub struct Written {
    /// The revision of the store after a put.
    pub revision: u64,
    /// Whether a condition did not hold.
    pub is_conflict: bool,
    /// Whether a delete found its key.
    pub is_deleted: bool,
    /// The result of an addition.
    pub sum: Option<i64>,
}
