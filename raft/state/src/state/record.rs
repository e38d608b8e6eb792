//! The record stored under a key.

use std::cell::Cell;
use std::num::NonZeroU64;
use std::ops::Deref;
use std::sync::Arc;
use std::{fmt, io};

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

/// Returns the maximum size of a new value that a store with this number of `keys` keeps in memory.
///
/// The state hash covers inline values and the digests of the others, so a change to this rule
/// needs a feature level.
pub fn inline_bytes_max(keys: usize) -> usize {
    if keys < SMALL_STORE_KEYS_MAX { INLINE_VALUE_BYTES_MAX } else { TINY_VALUE_BYTES_MAX }
}

/// A key with its [`terms`], its [`Metadata`], and either its value or a reference to the value.
/// There may be millions of records, so each is a single allocation, and an entry of a tree is only
/// a pointer to it. Cheap to clone.
///
/// This layout exists only in memory. Numbers and lengths are LEB128.
///
/// | Part | Contents |
/// |---|---|
/// | Key | its length and its bytes |
/// | Terms | their length and their frozen layout |
/// | Form | one byte: the size of the numbers, plus `STORED` if the value is in the value log |
/// | Numbers | see `Packed` |
/// | Content type | its position in `COMMON_TYPES`, or their count plus its length, and its bytes |
/// | Value | its bytes, or its digest, its length and its distance from the record's address |
#[derive(Clone)]
pub struct Record(ThinArc<RecordHeader, u8>);

/// The field of a [`Record`] that the trees read on every write, and that is therefore not packed.
#[derive(Debug)]
pub struct RecordHeader {
    pub revision: u64,
}

/// The numbers of a record, in their order.
#[derive(Clone, Copy)]
enum Packed {
    Expiry,
    /// The distance from the created revision to the revision.
    CreatedDistance,
    Address,
    Version,
    SkipAddress,
}

/// The flag of a record's form that marks a [`ValueRef`].
const STORED: u8 = 0x80;
/// The content types that take one byte in a record.
const COMMON_TYPES: [&str; 6] = [
    "",
    "application/json",
    "application/octet-stream",
    "application/x-www-form-urlencoded",
    "text/plain",
    "text/plain; charset=utf-8",
];
/// Size of the reference count, the slice's length and the [`RecordHeader`].
const HEADER_BYTES: usize = size_of::<[usize; 2]>() + size_of::<RecordHeader>();

/// Returns an upper bound on [`Record::allocation_bytes`], given the sizes of a record's parts.
/// `value_bytes` is `None` if the value is not inline.
pub(super) fn allocation_bytes_max(
    key_bytes: usize,
    terms_bytes: usize,
    content_type: &str,
    value_bytes: Option<usize>,
) -> usize {
    /// The three lengths, the form, an expiry, and four numbers below 2^49.
    const PACKED_BYTES_MAX: usize = 3 * 3 + 1 + 10 + 4 * 7;
    const REFERENCE_BYTES_MAX: usize = 8 + 4 + 7;
    let type_bytes = if COMMON_TYPES.contains(&content_type) { 0 } else { content_type.len() };
    let value_bytes = value_bytes.unwrap_or(REFERENCE_BYTES_MAX);
    HEADER_BYTES + PACKED_BYTES_MAX + key_bytes + terms_bytes + type_bytes + value_bytes
}

/// The metadata of a value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Metadata {
    /// The value's media type, or empty if none was specified.
    pub content_type: SmolStr,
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

impl Metadata {
    pub fn new(
        content_type: SmolStr,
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

    pub fn to_record(self, key: &[u8]) -> Record {
        self.to_indexed_record(key, &[])
    }

    pub(crate) fn to_indexed_record(self, key: &[u8], encoded_terms: &[u8]) -> Record {
        thread_local!(static BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) });
        let mut slice = BUFFER.take();
        for part in [key, encoded_terms] {
            leb128::append(&mut slice, part.len() as u64);
            slice.extend_from_slice(part);
        }
        let form_at = slice.len();
        slice.push(0);
        leb128::append(&mut slice, self.expires_at_ms.map_or(0, NonZeroU64::get));
        leb128::append(&mut slice, self.revision.wrapping_sub(self.created_revision));
        leb128::append(&mut slice, self.address);
        leb128::append(&mut slice, self.version);
        leb128::append(&mut slice, self.skip_address);
        slice[form_at] = (slice.len() - form_at - 1).to_le_bytes()[0];
        if let Some(position) = COMMON_TYPES.iter().position(|it| *it == self.content_type) {
            leb128::append(&mut slice, position as u64);
        } else {
            leb128::append(&mut slice, (COMMON_TYPES.len() + self.content_type.len()) as u64);
            slice.extend_from_slice(self.content_type.as_bytes());
        }
        match self.value {
            ValueV1::Inline(bytes) => slice.extend_from_slice(bytes),
            ValueV1::Stored(value) => {
                slice[form_at] |= STORED;
                slice.put_u64_le(value.digest);
                leb128::append(&mut slice, value.bytes.into());
                leb128::append(&mut slice, value.address.wrapping_sub(self.address));
            }
        }
        let header = RecordHeader { revision: self.revision };
        let record = Record(ThinArc::from_header_and_slice(header, &slice));
        slice.clear();
        slice.shrink_to(2 * INLINE_VALUE_BYTES_MAX);
        BUFFER.set(slice);
        record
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
        let (mut numbers, content_type, _) = record.body();
        let mut next = || leb128::take(&mut numbers).unwrap_or_default();
        Self {
            revision: record.revision,
            expires_at_ms: NonZeroU64::new(next()),
            created_revision: record.revision.wrapping_sub(next()),
            address: next(),
            version: next(),
            skip_address: next(),
            content_type,
            value: record.value(),
        }
    }
}

/// Splits off a part that its length precedes.
#[inline]
fn split_part(mut bytes: &[u8]) -> (&[u8], &[u8]) {
    match bytes {
        [length @ ..0x80, rest @ ..] => rest.split_at(usize::from(*length)),
        _ => {
            let length = take_length(&mut bytes);
            bytes.split_at(length)
        }
    }
}

#[inline]
fn take_length(bytes: &mut &[u8]) -> usize {
    leb128::take(bytes).and_then(|length| length.try_into().ok()).unwrap_or_default()
}

// Lists in other crates call the accessors several times for each key, and builds have no LTO.
impl Record {
    /// Creates a record without terms. The key and an inline value are copied.
    pub fn new(key: &[u8], metadata: &Metadata, value: ValueV1<'_>) -> Self {
        RecordV1::new(metadata, value).to_record(key)
    }

    /// Returns the key.
    #[inline]
    pub fn key(&self) -> &[u8] {
        split_part(&self.0.slice).0
    }

    /// Returns the frozen layout of the terms. A record that was read from the history has none.
    #[inline]
    pub fn encoded_terms(&self) -> &[u8] {
        split_part(split_part(&self.0.slice).1).0
    }

    /// Returns the form and all that follows it.
    #[inline]
    fn tail(&self) -> &[u8] {
        split_part(split_part(&self.0.slice).1).1
    }

    /// Returns the numbers, the content type, and the value or its reference.
    #[inline]
    fn body(&self) -> (&[u8], &str, &[u8]) {
        let tail = self.tail();
        let (numbers, mut rest) = tail[1..].split_at(usize::from(tail[0] & !STORED));
        let code = take_length(&mut rest);
        if let Some(content_type) = COMMON_TYPES.get(code) {
            return (numbers, content_type, rest);
        }
        let (content_type, value) = rest.split_at(code - COMMON_TYPES.len());
        (numbers, str::from_utf8(content_type).unwrap_or_default(), value)
    }

    #[inline]
    fn packed(&self, field: Packed) -> u64 {
        let mut rest = &self.tail()[1..];
        for _ in 0..field as u8 {
            leb128::take(&mut rest);
        }
        leb128::take(&mut rest).unwrap_or_default()
    }

    /// Returns the value's media type, which may be empty.
    #[inline]
    pub fn content_type(&self) -> &str {
        self.body().1
    }

    /// Returns [`Metadata::address`].
    #[inline]
    pub fn address(&self) -> u64 {
        self.packed(Packed::Address)
    }

    /// Returns [`Metadata::expires_at_ms`], which is a time or a session.
    #[inline]
    pub fn expiry(&self) -> Option<NonZeroU64> {
        NonZeroU64::new(self.packed(Packed::Expiry))
    }

    /// Returns the revision that created the key.
    #[inline]
    pub fn created_revision(&self) -> u64 {
        self.revision.wrapping_sub(self.packed(Packed::CreatedDistance))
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
        RecordV1::from(self).to_indexed_record(self.key(), encoded_terms)
    }

    #[inline]
    fn is_stored(&self) -> bool {
        self.tail()[0] & STORED != 0
    }

    #[inline]
    fn value(&self) -> ValueV1<'_> {
        let (_, _, mut value) = self.body();
        if !self.is_stored() {
            return ValueV1::Inline(value);
        }
        let digest = value.get_u64_le();
        let bytes = leb128::take(&mut value).and_then(|it| it.try_into().ok()).unwrap_or_default();
        let distance = leb128::take(&mut value).unwrap_or_default();
        ValueV1::Stored(ValueRef { digest, bytes, address: self.address().wrapping_add(distance) })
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

    /// Returns the position of the row in index `id`, or `None` if it is not in that index.
    pub fn position(&self, id: IndexId) -> Option<Key> {
        Some(Key::concat(self.term(id)?, self.key()))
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
        Ok(Self::new(key, &metadata, value))
    }

    /// Returns the length of the value.
    #[inline]
    pub fn value_bytes(&self) -> usize {
        match self.value() {
            ValueV1::Inline(value) => value.len(),
            ValueV1::Stored(value) => value.bytes as usize,
        }
    }

    /// Returns the value if it is in memory. Otherwise, use
    /// [`State::pin`](crate::state::contents::State::pin) and `RaftStore::read_value`.
    #[inline]
    pub fn inline_value(&self) -> Option<&[u8]> {
        (!self.is_stored()).then(|| self.body().2)
    }

    /// Returns whether the value is in the value log only because the store is large.
    pub fn is_small_but_stored(&self) -> bool {
        self.is_stored() && self.value_bytes() <= INLINE_VALUE_BYTES_MAX
    }

    /// Returns the reference to the value if the value is in the value log.
    #[inline]
    pub fn stored_value(&self) -> Option<ValueRef> {
        match self.value() {
            ValueV1::Inline(_) => None,
            ValueV1::Stored(value) => Some(value),
        }
    }

    /// Computes the record's contribution to the state hash, without reading a stored value.
    pub fn hash(&self) -> u64 {
        match self.encoded_terms() {
            [] => self.hash_without_terms(),
            terms => xxh3_64_with_seed(terms, self.hash_without_terms()),
        }
    }

    /// Computes a hash that stays the same when the record is read from the history.
    pub(crate) fn hash_without_terms(&self) -> u64 {
        let fields = RecordV1::from(self);
        let seed = xxh3_64_with_seed(self.key(), self.revision);
        let seed = seed ^ fields.created_revision.rotate_left(32);
        let mut hash = xxh3_64_with_seed(fields.content_type.as_bytes(), seed);
        hash = splitmix64(hash ^ fields.version);
        if let Some(expires_at_ms) = fields.expires_at_ms {
            hash = splitmix64(hash ^ expires_at_ms.get());
        }
        match fields.value {
            ValueV1::Inline(value) => xxh3_64_with_seed(value, hash),
            ValueV1::Stored(ValueRef { digest, bytes, .. }) => {
                // The address differs between nodes.
                let mut identity = [0; 12];
                identity[..8].copy_from_slice(&digest.to_le_bytes());
                identity[8..].copy_from_slice(&bytes.to_le_bytes());
                xxh3_64_with_seed(&identity, !hash)
            }
        }
    }

    /// Returns the size of the record's allocation, before the allocator rounds it up.
    pub(super) fn allocation_bytes(&self) -> usize {
        HEADER_BYTES + self.0.slice.len()
    }

    /// Returns the address of that allocation in memory.
    pub(super) fn heap_address(&self) -> usize {
        self.0.heap_ptr().addr()
    }

    /// Returns a copy in a new allocation.
    pub(super) fn reallocated(&self) -> Self {
        let header = RecordHeader { revision: self.revision };
        Self(ThinArc::from_header_and_slice(header, &self.0.slice))
    }

    /// Returns whether both records share their allocation. Reads neither.
    pub fn is_same(&self, other: &Self) -> bool {
        self.0.heap_ptr() == other.0.heap_ptr()
    }

    /// Returns the reference count.
    pub fn ref_count(&self) -> usize {
        ThinArc::strong_count(&self.0)
    }
}

impl fmt::Debug for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (key, fields) = (Key::from(self.key()), RecordV1::from(self));
        f.debug_tuple("Record").field(&key).field(&fields).field(&self.encoded_terms()).finish()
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
        self.key() == other.key()
            && replicated(self) == replicated(other)
            && self.encoded_terms() == other.encoded_terms()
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
    /// `None` if the value is inline, or if the record came from another member.
    segment: Option<Arc<Segment>>,
}

impl PinnedRecord {
    /// Pins a record that is current in `log` or was replaced after its compacted revision.
    pub fn new(record: Record, log: &ValueLog) -> Self {
        let value = record.stored_value().filter(|value| value.address < log.end());
        let segment = value.and_then(|value| log.segment_at(value.address)).cloned();
        Self { record, segment }
    }

    /// Returns the segment with the value, if this node has one.
    pub fn segment(&self) -> Option<&Segment> {
        self.segment.as_deref()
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
            key: self.key().into(),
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
        let key = String::from_utf8_lossy(self.key());
        with_message(cause, format!("cannot read the value of {key:?}: {cause}"))
    }

    fn read_with(
        &self,
        read: impl FnOnce(&Segment, ValueRef) -> io::Result<Bytes>,
    ) -> io::Result<Bytes> {
        match (self.value(), self.segment()) {
            (ValueV1::Inline(value), _) => Ok(Bytes::copy_from_slice(value)),
            (ValueV1::Stored(value), Some(segment)) => read(segment, value),
            (ValueV1::Stored(ValueRef { address, .. }), None) => {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_keeps_every_number_at_any_size() {
        let numbers = [0, 1, 2, 3, 127, 128, 255, 256, 1 << 52, u64::MAX];
        for (a, b) in numbers.into_iter().flat_map(|a| numbers.map(|b| (a, b))) {
            let mut metadata = Metadata::new("t".into(), a, b, !a, NonZeroU64::new(b));
            (metadata.address, metadata.skip_address) = (a, !b);
            for value in [ValueV1::Inline(b"value"), ValueV1::Stored(ValueRef::new(b, b"value"))] {
                let record = Record::new(b"key", &metadata, value);
                assert_eq!(RecordV1::from(&record), RecordV1::new(&metadata, value));
                assert_eq!((record.address(), record.skip_address()), (a, !b));
                assert_eq!((record.created_revision(), record.version()), (b, !a));
            }
        }
    }

    #[test]
    fn record_keeps_its_parts_at_any_length() {
        let texts = [0, 1, 121, 122, 127, 128, 16_384].map(|length| "x".repeat(length));
        let types = texts.iter().map(String::as_str).chain(COMMON_TYPES);
        for (content_type, text) in types.flat_map(|it| texts.iter().map(move |text| (it, text))) {
            let large = (1 << 49) - 1;
            let mut metadata =
                Metadata::new(content_type.into(), large, 0, large, Some(NonZeroU64::MAX));
            (metadata.address, metadata.skip_address) = (large, large);
            let bytes = text.as_bytes();
            let fields = RecordV1::new(&metadata, ValueV1::Inline(bytes));
            let record = fields.to_indexed_record(bytes, bytes);
            assert_eq!(RecordV1::from(&record), fields);
            assert_eq!([record.key(), record.encoded_terms()], [bytes; 2]);
            let length = bytes.len();
            let bound = allocation_bytes_max(length, length, content_type, Some(length));
            assert!(record.allocation_bytes() <= bound);
        }
    }
}
