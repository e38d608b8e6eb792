//! The untyped operations that a [`Store`](crate::Store) needs. Their arguments are within the
//! limits of [`hearth_api::limits`].

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;

use crate::{Entry, Event, Result};

/// The media type of every value that is written.
pub const CONTENT_TYPE: &str = "application/json";

/// The events of a watch, before they are decoded.
pub type Changes = BoxStream<'static, Result<Event<Bytes>>>;

/// Returns an entry, which other crates cannot write as a literal.
pub fn entry(
    name: String,
    value: Bytes,
    revision: u64,
    expires_in: Option<Duration>,
) -> Entry<Bytes> {
    Entry { name, value, revision, expires_in }
}

/// Returns an [`Event::Delete`], which other crates cannot write as a literal.
pub fn deletion(name: String, revision: u64, is_expired: bool) -> Event<Bytes> {
    Event::Delete { name, revision, is_expired }
}

/// A way to reach the store. The name of an entry or event is its whole key.
pub trait Backend: Send + Sync {
    /// Reads a key.
    fn get(&self, key: String, is_local: bool) -> BoxFuture<'_, Result<Option<Entry<Bytes>>>>;
    /// Reads one page of a prefix.
    fn list(&self, request: PageRequest) -> BoxFuture<'_, Result<Page>>;
    /// Applies a write, at most once for an `idempotency_key`.
    fn write(
        &self,
        write: Write,
        idempotency_key: Option<String>,
    ) -> BoxFuture<'_, Result<Written>>;
    /// Returns the changes of a prefix after a revision, or after the call. The stream ends after
    /// an error.
    fn watch(&self, prefix: String, after: Option<u64>) -> BoxFuture<'_, Result<Changes>>;
}

/// The selection of a page.
#[derive(Debug, Clone)]
pub struct PageRequest {
    /// The prefix of the keys.
    pub prefix: String,
    /// The key after which the page starts.
    pub after: Option<String>,
    /// The revision to read, or `None` for the current one.
    pub revision: Option<u64>,
    /// Maximum number of entries.
    pub limit: u16,
    /// Whether the order is descending.
    pub is_reverse: bool,
    /// Whether to count the keys instead of reading them.
    pub is_count: bool,
    /// Whether the result may be stale.
    pub is_local: bool,
}

/// Consecutive entries of a prefix.
#[derive(Debug)]
pub struct Page {
    /// The revision that was read.
    pub revision: u64,
    /// The entries.
    pub entries: Vec<Entry<Bytes>>,
    /// Whether more entries follow.
    pub has_more: bool,
    /// The number of keys with the prefix, if they were counted.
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
    Put { key: String, value: Bytes, expiry: Expiry, only_if: Option<Condition> },
    Delete { key: String, only_if: Option<Condition> },
    Txn { conditions: Vec<(String, Condition)>, operations: Vec<Operation> },
}

/// A part of a transaction.
#[derive(Debug, Clone)]
#[allow(missing_docs, reason = "the fields are the arguments of the methods of Txn")]
pub enum Operation {
    Put { key: String, value: Bytes, ttl: Option<Duration> },
    Delete { key: String },
    Add { key: String, by: i64, ttl: Option<Duration>, max: Option<i64> },
}

/// The result of a [`Write`].
#[derive(Debug, Default)]
pub struct Written {
    /// The revision of the store after a put or a transaction.
    pub revision: u64,
    /// Whether a condition did not hold.
    pub is_conflict: bool,
    /// Whether a delete found its key.
    pub is_deleted: bool,
    /// The result of the last operation, if that is an addition.
    pub sum: Option<i64>,
}
