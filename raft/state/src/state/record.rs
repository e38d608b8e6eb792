//! The record stored under a key.

use std::cell::{Cell, RefCell};
use std::io;
use std::num::NonZeroU64;
use std::ops::Deref;
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use hearthdb_io::storage_error::{corruption, with_message};
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;
use triomphe::ThinArc;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::command::key::{INTERNAL_KEY_PREFIX, Key};
use crate::state::hash::splitmix64;
use crate::state::leb128;
use crate::state::terms::{self, IndexId, Terms};
use crate::value_log::builder::ValueImporter;
use crate::value_log::replicas::ReplicaRequestV1;
use crate::value_log::segment::OpenFile;
use crate::value_log::{Segment, ValueLog, ValueRef};

/// Maximum size of a value that is kept in memory. Larger values are only in the value log.
pub const INLINE_VALUE_BYTES_MAX: usize = 512;
/// The same for a value that is written while there are at least [`SMALL_STORE_KEYS_MAX`] keys.
const TINY_VALUE_BYTES_MAX: usize = 64;
/// The small values of this many keys take at most 20 MiB.
const SMALL_STORE_KEYS_MAX: usize = 40_000;
/// Size of a [`ValueRef`] in a record: the digest, the length and the address.
pub(super) const VALUE_REF_BYTES: usize = 20;
/// Size of the part of a [`ValueRef`] that is the same on every node.
const VALUE_IDENTITY_BYTES: usize = 12;

/// Returns the maximum size of a new value that a store with this number of `keys` keeps in memory.
///
/// The state hash covers inline values and the digests of the others, so a change to this rule
/// needs a feature level.
pub fn inline_bytes_max(keys: usize) -> usize {
    if keys < SMALL_STORE_KEYS_MAX { INLINE_VALUE_BYTES_MAX } else { TINY_VALUE_BYTES_MAX }
}

/// A key's [`Metadata`], either its value or a reference to the value, and its [`terms`]. There may
/// be millions of records, so each is a single allocation. Cheap to clone.
///
/// The slice has the form of the value, the offset of the value, the [`Packed`] fields, the value,
/// and the terms. This layout exists only in memory.
#[derive(Debug, Clone)]
pub struct Record(ThinArc<RecordHeader, u8>);

/// The fields of a record's [`Metadata`] that have a fixed size.
#[derive(Debug)]
pub struct RecordHeader {
    pub content_type: ContentType,
    pub revision: u64,
    pub address: u64,
}

/// The other fields, in their order. They are mostly small, so each is stored as LEB128.
#[derive(Clone, Copy)]
enum Packed {
    Expiry,
    /// The distance from the created revision to the revision.
    Age,
    Version,
    SkipAddress,
}

/// The offset of the packed fields.
const PACKED_START: usize = 2;

/// The form of an inline value without terms.
const INLINE: u8 = 0;
/// The form of an inline value with terms. Its length precedes it.
const INLINE_WITH_TERMS: u8 = 1;
/// Size of that length.
const VALUE_LENGTH_BYTES: usize = size_of::<u32>();
/// The form of a [`ValueRef`]. A higher byte replaces the value's address
/// with its distance from [`Metadata::address`], so that typical terms fit a smaller size class.
const STORED: u8 = 2;

/// The metadata of a value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Metadata {
    /// The value's media type, or empty if none was specified.
    pub content_type: ContentType,
    /// The revision that last wrote the key.
    pub revision: u64,
    /// The revision that created the key.
    pub created_revision: u64,
    /// Number of times the key was written since it was created, starting at 1.
    pub version: u64,
    /// Either the expiry time, measured by
    /// [`State::clock_ms`](crate::state::contents::State::clock_ms), or the encoded session that
    /// the key is attached to. `None` if the key never expires. See [`Record::expires_at_ms`] and
    /// [`Record::session`].
    pub expires_at_ms: Option<NonZeroU64>,
    /// The address of the change that wrote this record, or 0 if it is not in the value log.
    pub address: u64,
    /// The address of an earlier change of the same key, or 0. See [`crate::mvcc`].
    pub(crate) skip_address: u64,
}

/// Size of the packed fields of a key that has a TTL and has been overwritten. A new key needs 4.
const TYPICAL_PACKED_BYTES: usize = 15;
/// Size of the reference count, the slice's length, and all that precedes the value.
pub(super) const HEADER_BYTES: usize =
    size_of::<[usize; 2]>() + size_of::<RecordHeader>() + PACKED_START + TYPICAL_PACKED_BYTES;
const _: () = assert!(HEADER_BYTES + VALUE_REF_BYTES <= 80, "the next size class is 96");

impl Metadata {
    pub fn new(
        content_type: ContentType,
        revision: u64,
        created_revision: u64,
        version: u64,
        expires_at_ms: Option<NonZeroU64>,
    ) -> Self {
        Self {
            content_type,
            revision,
            created_revision,
            version,
            expires_at_ms,
            address: 0,
            skip_address: 0,
        }
    }
}

/// Frozen layout of a value or its reference.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ValueV1<'a> {
    Inline(#[serde(with = "serde_bytes")] &'a [u8]),
    Stored(ValueRef),
}

impl<'a> ValueV1<'a> {
    /// Returns the form in which `key` holds `value`. A stored value has address 0.
    pub fn new(key: &[u8], value: &'a [u8], inline_bytes_max: usize) -> Self {
        if is_inline(key, value, inline_bytes_max) {
            Self::Inline(value)
        } else {
            Self::Stored(ValueRef::new(0, value))
        }
    }
}

/// Internal keys are always inline, because applying commands decodes them.
fn is_inline(key: &[u8], value: &[u8], bytes_max: usize) -> bool {
    value.len() <= bytes_max || key.starts_with(INTERNAL_KEY_PREFIX.as_bytes())
}

/// Frozen layout of a record in bases, journals and the value log. See [`Metadata`] for the fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordV1<'a> {
    pub revision: u64,
    pub created_revision: u64,
    pub version: u64,
    pub expires_at_ms: Option<NonZeroU64>,
    pub address: u64,
    pub(crate) skip_address: u64,
    pub content_type: &'a str,
    #[serde(borrow)]
    pub value: ValueV1<'a>,
}

impl<'a> RecordV1<'a> {
    pub fn new(metadata: &'a Metadata, value: ValueV1<'a>) -> Self {
        Self {
            revision: metadata.revision,
            created_revision: metadata.created_revision,
            version: metadata.version,
            expires_at_ms: metadata.expires_at_ms,
            address: metadata.address,
            skip_address: metadata.skip_address,
            content_type: &metadata.content_type,
            value,
        }
    }

    pub(crate) fn to_record(self) -> Record {
        self.to_indexed_record(&[])
    }

    pub(crate) fn to_indexed_record(self, encoded_terms: &[u8]) -> Record {
        Record::indexed(self.metadata(), self.value, encoded_terms)
    }

    fn metadata(&self) -> Metadata {
        Metadata {
            address: self.address,
            skip_address: self.skip_address,
            ..Metadata::new(
                self.content_type.into(),
                self.revision,
                self.created_revision,
                self.version,
                self.expires_at_ms,
            )
        }
    }
}

impl<'a> From<&'a Record> for RecordV1<'a> {
    fn from(record: &'a Record) -> Self {
        let inline = || ValueV1::Inline(record.payload());
        Self {
            revision: record.revision,
            created_revision: record.created_revision(),
            version: record.version(),
            expires_at_ms: record.expiry(),
            address: record.address,
            skip_address: record.skip_address(),
            content_type: &record.content_type,
            value: record.stored_value().map_or_else(inline, ValueV1::Stored),
        }
    }
}

impl Record {
    /// Creates a record without terms. An inline value is copied.
    pub fn new(metadata: Metadata, value: ValueV1<'_>) -> Self {
        Self::indexed(metadata, value, &[])
    }

    /// Creates a record with the encoded `terms`.
    pub(crate) fn indexed(metadata: Metadata, value: ValueV1<'_>, terms: &[u8]) -> Self {
        thread_local!(static BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) });
        let Metadata { content_type, revision, address, .. } = metadata;
        let mut slice = BUFFER.take();
        slice.extend_from_slice(&[INLINE, 0]);
        leb128::append(&mut slice, metadata.expires_at_ms.map_or(0, NonZeroU64::get));
        leb128::append(&mut slice, revision.wrapping_sub(metadata.created_revision));
        leb128::append(&mut slice, metadata.version);
        leb128::append(&mut slice, metadata.skip_address);
        slice[1] = slice.len().to_le_bytes()[0];
        match value {
            ValueV1::Inline(bytes) => {
                if !terms.is_empty() {
                    slice[0] = INLINE_WITH_TERMS;
                    slice.extend_from_slice(&bytes.len().to_le_bytes()[..VALUE_LENGTH_BYTES]);
                }
                slice.extend_from_slice(bytes);
            }
            ValueV1::Stored(value) => {
                let distance = u8::try_from(value.address.wrapping_sub(address));
                slice[0] = distance.unwrap_or(STORED).max(STORED);
                slice.put_u64_le(value.digest);
                slice.put_u32_le(value.bytes);
                if slice[0] == STORED {
                    slice.put_u64_le(value.address);
                }
            }
        }
        slice.extend_from_slice(terms);
        let header = RecordHeader { content_type, revision, address };
        let record = Self(ThinArc::from_header_and_slice(header, &slice));
        slice.clear();
        slice.shrink_to(2 * INLINE_VALUE_BYTES_MAX);
        BUFFER.set(slice);
        record
    }

    // Lists in other crates call the accessors several times for each key, and builds have no LTO.
    #[inline]
    fn packed(&self, field: Packed) -> u64 {
        let mut rest = &self.0.slice[PACKED_START..];
        for _ in 0..field as u8 {
            leb128::take(&mut rest);
        }
        leb128::take(&mut rest).unwrap_or_default()
    }

    /// Returns [`Metadata::expires_at_ms`], which is a time or a session.
    #[inline]
    pub fn expiry(&self) -> Option<NonZeroU64> {
        NonZeroU64::new(self.packed(Packed::Expiry))
    }

    /// Returns the revision that created the key.
    #[inline]
    pub fn created_revision(&self) -> u64 {
        self.revision.wrapping_sub(self.packed(Packed::Age))
    }

    /// Returns the number of times the key was written since it was created.
    #[inline]
    pub fn version(&self) -> u64 {
        self.packed(Packed::Version)
    }

    pub(crate) fn skip_address(&self) -> u64 {
        self.packed(Packed::SkipAddress)
    }

    /// Returns a copy of the metadata.
    pub fn metadata(&self) -> Metadata {
        RecordV1::from(self).metadata()
    }

    /// Returns this record with other terms.
    #[must_use]
    pub fn with_terms(&self, encoded_terms: &[u8]) -> Self {
        if self.encoded_terms() == encoded_terms {
            return self.clone();
        }
        RecordV1::from(self).to_indexed_record(encoded_terms)
    }

    #[inline]
    fn is_stored(&self) -> bool {
        self.0.slice[0] >= STORED
    }

    /// Returns the value or its reference, and the encoded terms.
    #[inline]
    fn parts(&self) -> (&[u8], &[u8]) {
        let slice = &self.0.slice;
        let mut rest = &slice[usize::from(slice[1])..];
        let payload_bytes = match slice[0] {
            INLINE => rest.len(),
            INLINE_WITH_TERMS => rest.get_u32_le() as usize,
            STORED => VALUE_REF_BYTES,
            _ => VALUE_IDENTITY_BYTES,
        };
        rest.split_at(payload_bytes)
    }

    #[inline]
    fn payload(&self) -> &[u8] {
        self.parts().0
    }

    /// Returns the frozen layout of the terms. A record that was read from the history has none.
    pub fn encoded_terms(&self) -> &[u8] {
        self.parts().1
    }

    /// Returns the terms in ascending order of ID.
    pub fn terms(&self) -> impl Iterator<Item = (IndexId, &[u8])> {
        terms::decode(self.encoded_terms())
    }

    /// Returns the term in index `id`, or `None` if the row is not in that index.
    pub fn term(&self, id: IndexId) -> Option<&[u8]> {
        self.terms().find(|it| it.0 == id).map(|it| it.1)
    }

    /// Returns the terms, with that of index `id` set or removed.
    pub fn terms_with(&self, id: IndexId, term: Option<&[u8]>) -> Terms {
        self.terms().filter(|it| it.0 != id).chain(term.map(|term| (id, term))).collect()
    }

    /// Returns the position of the row `key` in index `id`, or `None` if it is not in that index.
    pub fn position(&self, id: IndexId, key: &[u8]) -> Option<Key> {
        Some(Key::concat(self.term(id)?, key))
    }

    /// Creates a record without history. A value above `inline_bytes_max` goes to `importer`.
    ///
    /// # Errors
    /// Returns any file system error.
    pub fn import(
        key: &[u8],
        mut metadata: Metadata,
        value: &[u8],
        inline_bytes_max: usize,
        importer: &mut ValueImporter,
    ) -> io::Result<Self> {
        (metadata.address, metadata.skip_address) = (0, 0);
        let value = if is_inline(key, value, inline_bytes_max) {
            ValueV1::Inline(value)
        } else {
            ValueV1::Stored(importer.add(value)?)
        };
        Ok(Self::new(metadata, value))
    }

    /// Returns the length of the value.
    #[inline]
    pub fn value_bytes(&self) -> usize {
        self.stored_value().map_or_else(|| self.payload().len(), |value| value.bytes as usize)
    }

    /// Returns the value if it is in memory. Otherwise, use
    /// [`State::pin`](crate::state::contents::State::pin) and `RaftStore::read_value`.
    pub fn inline_value(&self) -> Option<&[u8]> {
        (!self.is_stored()).then(|| self.payload())
    }

    /// Returns whether the value is in the value log only because the store is large.
    pub fn is_small_but_stored(&self) -> bool {
        self.is_stored() && self.value_bytes() <= INLINE_VALUE_BYTES_MAX
    }

    /// Returns the reference to the value if the value is in the value log.
    #[inline]
    pub fn stored_value(&self) -> Option<ValueRef> {
        let mut reference = self.is_stored().then(|| self.payload())?;
        Some(ValueRef {
            digest: reference.get_u64_le(),
            bytes: reference.get_u32_le(),
            address: match self.0.slice[0] {
                STORED => reference.get_u64_le(),
                distance => self.address.wrapping_add(distance.into()),
            },
        })
    }

    /// Computes the record's contribution to the state hash, without reading a stored value.
    pub fn hash(&self, key: &[u8]) -> u64 {
        match self.encoded_terms() {
            [] => self.hash_without_terms(key),
            terms => xxh3_64_with_seed(terms, self.hash_without_terms(key)),
        }
    }

    /// Computes a hash that stays the same when the record is read from the history.
    pub(crate) fn hash_without_terms(&self, key: &[u8]) -> u64 {
        let seed = xxh3_64_with_seed(key, self.revision) ^ self.created_revision().rotate_left(32);
        let mut hash = xxh3_64_with_seed(self.content_type.as_bytes(), seed);
        hash = splitmix64(hash ^ self.version());
        if let Some(expires_at_ms) = self.expiry() {
            hash = splitmix64(hash ^ expires_at_ms.get());
        }
        if self.is_stored() {
            xxh3_64_with_seed(&self.payload()[..VALUE_IDENTITY_BYTES], !hash)
        } else {
            xxh3_64_with_seed(self.payload(), hash)
        }
    }

    /// Returns the reference count.
    pub fn ref_count(&self) -> usize {
        ThinArc::strong_count(&self.0)
    }
}

/// Compares the replicated contents, and ignores addresses.
impl PartialEq for Record {
    fn eq(&self, other: &Self) -> bool {
        let replicated = |record| {
            let mut fields = RecordV1::from(record);
            (fields.address, fields.skip_address) = (0, 0);
            if let ValueV1::Stored(value) = &mut fields.value {
                value.address = 0;
            }
            fields
        };
        replicated(self) == replicated(other) && self.encoded_terms() == other.encoded_terms()
    }
}

impl Eq for Record {}

impl Deref for Record {
    type Target = RecordHeader;

    fn deref(&self) -> &RecordHeader {
        &self.0.header.header
    }
}

/// A record whose value stays readable even after garbage collection has discarded it. It keeps one
/// file from being deleted, and holds no large value in memory. Cheap to clone.
#[derive(Debug, Clone)]
pub struct PinnedRecord {
    record: Record,
    /// `None` if the value is inline.
    location: Option<ValueLocation>,
}

/// The places in which a stored value can be found.
#[derive(Debug, Clone)]
struct ValueLocation {
    /// Identifies the value to other members.
    key: Key,
    /// `None` if the record came from another member.
    segment: Option<Arc<Segment>>,
}

impl PinnedRecord {
    /// Pins a record of `key` that is current in `log` or was replaced after its compacted
    /// revision.
    pub fn new(key: &Key, record: Record, log: &ValueLog) -> Self {
        let location = record.stored_value().map(|value| {
            let segment = log.segment_at(value.address);
            let segment = segment.filter(|_| value.address < log.end()).cloned();
            let key = key.clone();
            ValueLocation { key, segment }
        });
        Self { record, location }
    }

    /// Returns the key if the value is stored.
    pub fn stored_key(&self) -> Option<&Key> {
        self.location.as_ref().map(|location| &location.key)
    }

    /// Returns the segment with the value, if this node has one.
    pub fn segment(&self) -> Option<&Segment> {
        self.location.as_ref()?.segment.as_deref()
    }

    /// Returns the value if it is inline, cached or not yet written to disk.
    pub fn try_read(&self) -> Option<Bytes> {
        match self.stored_value() {
            None => self.inline_value().map(Bytes::copy_from_slice),
            Some(value) => self.segment()?.try_read_value(value),
        }
    }

    /// Reads and verifies this node's copy of the value, through the cache. Blocks on disk I/O.
    ///
    /// # Errors
    /// Reports corruption, naming the file, if the value is corrupt. Other errors come from the
    /// file system.
    pub fn read_blocking(&self) -> io::Result<Bytes> {
        self.read_with(Segment::read_value)
    }

    /// Like [`PinnedRecord::read_blocking`], but leaves the cache alone. Use it to scan all values.
    pub fn read_uncached(&self) -> io::Result<Bytes> {
        self.read_with(|segment, value| {
            segment.read_value_uncached(value, &mut OpenFile::default())
        })
    }

    /// Like [`PinnedRecord::read_uncached`], but then turns to the other members of `log`'s node.
    ///
    /// # Errors
    /// Names the key. See [`ValueLog::fetch_blocking`].
    pub fn read_or_fetch(&self, log: &ValueLog) -> io::Result<Bytes> {
        let read = self.try_read().map_or_else(|| self.read_uncached(), Ok);
        read.or_else(|local| {
            let Some(request) = self.replica_request() else {
                return Err(local);
            };
            let fetched = log.fetch_blocking(request, local);
            fetched.map_err(|error| self.unreadable(&error))
        })
    }

    /// Returns the request for another member's copy of the value, or `None` if it is inline.
    pub fn replica_request(&self) -> Option<ReplicaRequestV1> {
        let ValueRef { bytes, digest, .. } = self.stored_value()?;
        Some(ReplicaRequestV1::Value {
            key: self.stored_key()?.clone(),
            revision: self.revision,
            bytes,
            digest,
        })
    }

    /// Adds the verified `bytes` of the value to the cache.
    pub(crate) fn cache(&self, bytes: &Bytes) {
        if let (Some(segment), Some(value)) = (self.segment(), self.stored_value()) {
            segment.cache(value, bytes);
        }
    }

    /// Returns an error that names the key.
    pub(crate) fn unreadable(&self, cause: &io::Error) -> io::Error {
        let key = self.stored_key().map(Key::to_string_lossy);
        let key = key.unwrap_or_default();
        with_message(cause, format!("cannot read the value of {key:?}: {cause}"))
    }

    fn read_with(
        &self,
        read: impl FnOnce(&Segment, ValueRef) -> io::Result<Bytes>,
    ) -> io::Result<Bytes> {
        match (self.stored_value(), self.segment()) {
            (None, _) => Ok(Bytes::copy_from_slice(self.payload())),
            (Some(value), Some(segment)) => read(segment, value),
            (Some(ValueRef { address, .. }), None) => {
                Err(corruption(format!("no value file covers address {address}")))
            }
        }
    }
}

impl PartialEq for PinnedRecord {
    fn eq(&self, other: &Self) -> bool {
        self.record == other.record
    }
}

impl Eq for PinnedRecord {}

impl Deref for PinnedRecord {
    type Target = Record;

    fn deref(&self) -> &Record {
        &self.record
    }
}

/// A media type, which may be empty. Cheap to clone.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ContentType(Option<triomphe::Arc<SmolStr>>);

/// Shares the allocation of the previous call if it can, because most keys have the same type.
impl From<&str> for ContentType {
    fn from(text: &str) -> Self {
        thread_local!(static LAST: RefCell<ContentType> = RefCell::default());
        if text.is_empty() {
            return Self(None);
        }
        LAST.with_borrow_mut(|last| {
            if **last != *text {
                *last = Self(Some(triomphe::Arc::new(text.into())));
            }
            last.clone()
        })
    }
}

impl Deref for ContentType {
    type Target = str;

    fn deref(&self) -> &str {
        self.0.as_ref().map_or("", |text| text)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_keeps_every_field_at_any_size() {
        let numbers = [0, 1, 2, 3, 127, 128, 255, 256, 1 << 52, u64::MAX];
        for (a, b) in numbers.into_iter().flat_map(|a| numbers.map(|b| (a, b))) {
            let mut metadata = Metadata::new("t".into(), a, b, !a, NonZeroU64::new(b));
            (metadata.address, metadata.skip_address) = (a, !b);
            for value in [ValueV1::Inline(b"value"), ValueV1::Stored(ValueRef::new(b, b"value"))] {
                for terms in [&b""[..], b"terms"] {
                    let record = Record::indexed(metadata.clone(), value, terms);
                    assert_eq!(RecordV1::from(&record), RecordV1::new(&metadata, value));
                    assert_eq!(record.encoded_terms(), terms);
                }
            }
        }
    }
}
