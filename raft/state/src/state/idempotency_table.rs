//! The idempotency table, which caches responses by idempotency key. See
//! [`crate::state::idempotency`].

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::ops::Bound;

use hearthdb_io::codec::{self, CodecError};
use imbl::OrdSet;
use triomphe::ThinArc;

use crate::command::reply::Reply;
use crate::state::usage::ResourceUsage;

/// Memory overhead of an entry in addition to its key and reply, including its slots in both sets.
/// With a million keys of 32 or 36 characters and jemalloc's size classes, an entry takes 137 bytes
/// in total.
pub const ENTRY_OVERHEAD_BYTES: u64 = 98;

/// The cached response to a write with an idempotency key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CachedResponse {
    /// A hash of the operation.
    pub fingerprint: u128,
    /// The revision after the original write.
    pub revision: u64,
    /// Expiry time, measured by [`State::clock_ms`](crate::state::contents::State::clock_ms).
    pub expires_at_ms: u64,
    /// The reply to the original write.
    pub reply: Reply,
}

/// The in-memory form of a [`CachedResponse`] and its key, packed into a single allocation because
/// there may be millions. Cheap to clone. Ordered by key.
#[derive(Debug, Clone)]
pub struct IdempotencyEntry(ThinArc<EntryHeader, u8>);

/// The fixed-size header of an [`IdempotencyEntry`]. It is followed by the key and then the reply,
/// encoded with codec version 2.
#[derive(Debug)]
struct EntryHeader {
    /// Stored as bytes because a `u128` would require 16-byte alignment.
    fingerprint: [u8; 16],
    revision: u64,
    expires_at_ms: u64,
    key_bytes: u32,
}

impl IdempotencyEntry {
    pub(super) fn new(key: &str, response: &CachedResponse) -> Result<Self, CodecError> {
        let bytes =
            codec::encode_v2_with_prefix(key.as_bytes(), "cached response", &response.reply)?;
        let key_bytes = u32::try_from(key.len()).map_err(|_| CodecError::Malformed {
            what: "cached response",
            source: Box::new(bincode::ErrorKind::SizeLimit),
        })?;
        let header = EntryHeader {
            fingerprint: response.fingerprint.to_le_bytes(),
            revision: response.revision,
            expires_at_ms: response.expires_at_ms,
            key_bytes,
        };
        Ok(Self(ThinArc::from_header_and_slice(header, &bytes)))
    }

    fn header(&self) -> &EntryHeader {
        &self.0.header.header
    }

    fn key_and_reply(&self) -> (&[u8], &[u8]) {
        self.0.slice.split_at(self.header().key_bytes as usize)
    }

    pub(super) fn key_bytes(&self) -> &[u8] {
        self.key_and_reply().0
    }

    /// Returns the idempotency key.
    pub fn key(&self) -> &str {
        // The key was valid UTF-8 when it was stored.
        std::str::from_utf8(self.key_bytes()).unwrap_or_default()
    }

    pub(crate) fn fingerprint(&self) -> u128 {
        u128::from_le_bytes(self.header().fingerprint)
    }

    /// Returns the revision after the original write.
    pub fn revision(&self) -> u64 {
        self.header().revision
    }

    pub fn expires_at_ms(&self) -> u64 {
        self.header().expires_at_ms
    }

    pub fn reply(&self) -> Result<Reply, CodecError> {
        codec::decode_v2("cached response", self.key_and_reply().1)
    }

    /// Decodes the cached response.
    ///
    /// # Errors
    /// Returns [`CodecError`] if the entry was corrupted in memory.
    pub(crate) fn to_response(&self) -> Result<CachedResponse, CodecError> {
        Ok(CachedResponse {
            fingerprint: self.fingerprint(),
            revision: self.revision(),
            expires_at_ms: self.expires_at_ms(),
            reply: self.reply()?,
        })
    }

    /// Returns the entry's memory usage, including its slots in the table.
    pub(super) fn memory_bytes(&self) -> u64 {
        ENTRY_OVERHEAD_BYTES + self.0.slice.len() as u64
    }
}

impl Borrow<[u8]> for IdempotencyEntry {
    fn borrow(&self) -> &[u8] {
        self.key_bytes()
    }
}

impl Ord for IdempotencyEntry {
    fn cmp(&self, other: &Self) -> Ordering {
        self.key_bytes().cmp(other.key_bytes())
    }
}

impl PartialOrd for IdempotencyEntry {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for IdempotencyEntry {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for IdempotencyEntry {}

/// An [`IdempotencyEntry`] ordered by revision, then by expiry time and key. Writes that change
/// nothing share a revision, and a later one must not delay the eviction of an earlier one.
#[derive(Debug, Clone)]
pub(crate) struct ByRevision(pub(super) IdempotencyEntry);

impl Ord for ByRevision {
    fn cmp(&self, other: &Self) -> Ordering {
        let age = |entry: &IdempotencyEntry| (entry.revision(), entry.expires_at_ms());
        (age(&self.0), &self.0).cmp(&(age(&other.0), &other.0))
    }
}

impl PartialOrd for ByRevision {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for ByRevision {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for ByRevision {}

/// Cached responses, indexed by idempotency key and by revision.
#[derive(Debug, Clone, Default)]
pub struct IdempotencyTable {
    pub(super) by_key: OrdSet<IdempotencyEntry>,
    pub(super) by_revision: OrdSet<ByRevision>,
    pub key_usage: ResourceUsage,
    /// Memory usage in bytes.
    pub byte_usage: ResourceUsage,
}

impl IdempotencyTable {
    /// Merges in another table. The two tables must have no keys in common.
    pub fn extend(&mut self, other: Self) {
        self.by_key.extend(other.by_key);
        self.by_revision.extend(other.by_revision);
        self.key_usage.merge(other.key_usage);
        self.byte_usage.merge(other.byte_usage);
    }

    /// Returns the number of entries.
    #[allow(clippy::len_without_is_empty, reason = "no caller needs it")]
    pub fn len(&self) -> usize {
        self.by_key.len()
    }

    /// Returns the memory usage of all entries in bytes.
    pub fn memory_bytes(&self) -> u64 {
        self.byte_usage.total()
    }

    /// Returns all entries in key order.
    pub fn iter(&self) -> impl Iterator<Item = &IdempotencyEntry> {
        self.by_key.iter()
    }

    /// Returns the entries whose keys are in the range `keys`, in key order.
    pub fn range(
        &self,
        keys: (Bound<&str>, Bound<&str>),
    ) -> impl Iterator<Item = &IdempotencyEntry> {
        let (from, to) = (keys.0.map(str::as_bytes), keys.1.map(str::as_bytes));
        self.by_key.range::<_, [u8]>((from, to))
    }

    /// Returns the entry for `key`, even if it has expired.
    pub fn get(&self, key: &str) -> Option<&IdempotencyEntry> {
        self.by_key.get(key.as_bytes())
    }

    /// Returns whether `key` has an entry that has not expired at `clock_ms`.
    pub fn contains_unexpired(&self, key: &str, clock_ms: u64) -> bool {
        self.get(key).is_some_and(|entry| entry.expires_at_ms() > clock_ms)
    }

    /// Returns the oldest entries that have expired at `clock_ms`. The next write evicts them.
    pub fn expired(&self, clock_ms: u64) -> impl Iterator<Item = &IdempotencyEntry> {
        let entries = self.by_revision.iter().map(|oldest| &oldest.0);
        entries.take_while(move |entry| entry.expires_at_ms() <= clock_ms)
    }

    /// Returns the expiry time of the oldest entry.
    pub fn oldest_expires_at_ms(&self) -> Option<u64> {
        self.by_revision.get_min().map(|oldest| oldest.0.expires_at_ms())
    }
}
