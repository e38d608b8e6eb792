//! The record stored under a key.

use std::num::NonZeroU64;
use std::ops::Deref;
use std::sync::Arc;

use bytes::Bytes;
use triomphe::ThinArc;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::state::hash::splitmix64;

/// A key's value and its [`Metadata`]. There may be millions of records, so each is a single
/// allocation, 64 bytes larger than the value. Cheap to clone.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record(ThinArc<Metadata, u8>);

/// The metadata of a value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Metadata {
    /// The value's media type, or empty if none was specified.
    pub content_type: Arc<str>,
    /// Log index of the entry that last wrote the key.
    pub revision: u64,
    /// Log index of the entry that created the key.
    pub created_revision: u64,
    /// Either the expiry time, measured by
    /// [`State::clock_ms`](crate::state::contents::State::clock_ms), or the encoded session that
    /// the key is attached to. `None` if the key never expires. See [`Metadata::expires_at_ms`] and
    /// [`Metadata::session`].
    pub(crate) expires_at_ms: Option<NonZeroU64>,
    /// The record's contribution to [`State::hash`](crate::state::contents::State::hash).
    /// [`Record::new`] computes it, so that overwriting a value does not have to read it again.
    pub(crate) hash: u64,
}

/// Size of the reference count, the value length and the metadata. With this header, a 256-byte
/// value exactly fills a jemalloc size class.
const HEADER_BYTES: usize = size_of::<[usize; 2]>() + size_of::<Metadata>();
const _: () = assert!(HEADER_BYTES == 64);

impl Record {
    /// Creates the record for `key` from a copy of `value`.
    pub(crate) fn new(key: &str, mut metadata: Metadata, value: &[u8]) -> Self {
        metadata.hash = record_hash(key, &metadata, value);
        Self(ThinArc::from_header_and_slice(metadata, value))
    }

    /// Returns the value.
    pub fn value(&self) -> &[u8] {
        &self.0.slice
    }

    /// Returns the value for use in a response. Small values are copied, so that a slow client's
    /// connection does not keep the record alive.
    pub fn to_value(&self) -> Bytes {
        const COPIED_BYTES_MAX: usize = 4096;
        match self.value().len() {
            ..=COPIED_BYTES_MAX => Bytes::copy_from_slice(self.value()),
            _ => Bytes::from_owner(self.clone()),
        }
    }

    /// Returns the reference count.
    #[cfg(test)]
    pub(crate) fn ref_count(&self) -> usize {
        ThinArc::strong_count(&self.0)
    }

    /// Returns the record's memory usage in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        HEADER_BYTES + self.value().len()
    }
}

impl Deref for Record {
    type Target = Metadata;

    fn deref(&self) -> &Metadata {
        &self.0.header.header
    }
}

impl AsRef<[u8]> for Record {
    fn as_ref(&self) -> &[u8] {
        self.value()
    }
}

/// Computes a key's contribution to [`State::hash`](crate::state::contents::State::hash). Ignores
/// [`Metadata::hash`].
pub(crate) fn record_hash(key: &str, metadata: &Metadata, value: &[u8]) -> u64 {
    let Metadata {
        content_type,
        revision,
        created_revision,
        expires_at_ms,
        hash: _,
    } = metadata;
    let mut hash = xxh3_64_with_seed(key.as_bytes(), *revision);
    hash = xxh3_64_with_seed(
        content_type.as_bytes(),
        hash ^ created_revision.rotate_left(32),
    );
    if let Some(expires_at_ms) = expires_at_ms {
        hash = splitmix64(hash ^ expires_at_ms.get());
    }
    xxh3_64_with_seed(value, hash)
}

/// Returns the media type `new`, reusing the allocation of `old` if they are equal, which is almost
/// always the case.
pub(crate) fn reuse_content_type(new: &str, old: Option<&Arc<str>>) -> Arc<str> {
    match old {
        Some(old) if **old == *new => Arc::clone(old),
        // The default value does not allocate.
        _ if new.is_empty() => Arc::default(),
        _ => new.into(),
    }
}
