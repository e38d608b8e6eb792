//! Items, the serialized elements of a state, and the item stream format of journals and backups.
//!
//! Layout of a stream: 8 magic bytes that identify its kind, followed by [`frames`] with one item
//! each. The first item is [`ItemV2::Meta`]. The last is [`ItemV2::End`], which holds the item
//! count and a checksum of the frames' checksums, so that a truncated stream or a missing,
//! duplicated or reordered frame is detected.
//!
//! The items of a base or a backup are sorted by [`Position`]. In a journal, they are sorted only
//! within each kind.

use std::cmp::Ordering;
use std::io::{self, Read, Write};
use std::num::NonZeroU64;
use std::ops::Bound;

use hearthdb_io::codec;
use serde::{Deserialize, Serialize};

use crate::command::key::KeyRange;
use crate::command::reply::Reply;
use crate::snapshot::frames;
use crate::state::ages::AgeList;
use crate::state::contents::State;
use crate::state::idempotency_table::{CachedResponse, IdempotencyEntry};
use crate::state::record::{Record, RecordV1};
use crate::types::id_codec::LogIdV1;
use crate::types::membership_codec::StoredMembershipV2;

/// Maximum number of ages in one item.
const AGES_PER_ITEM_MAX: usize = 64 * 1024;

/// Metadata that describes the entire state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetaV3 {
    pub last_applied: Option<LogIdV1>,
    pub membership: StoredMembershipV2,
    pub clock_ms: u64,
    pub keys: u64,
    pub age_lists: u64,
    pub cached_responses: u64,
    pub data_bytes: u64,
    pub hash: u64,
    pub revision: u64,
    /// The oldest readable revision. In a backup, it is 0.
    pub compacted_revision: u64,
    /// The address after the last byte of the value log. In a backup, it is 0.
    pub value_log_end: u64,
}

impl From<&State> for MetaV3 {
    fn from(state: &State) -> Self {
        Self {
            last_applied: state.last_applied.map(Into::into),
            membership: (&*state.membership).into(),
            clock_ms: state.clock_ms,
            keys: state.keys.len() as u64,
            age_lists: state.ages.len() as u64,
            cached_responses: state.cached_responses.len() as u64,
            data_bytes: state.data_bytes,
            hash: state.hash,
            revision: state.revision,
            compacted_revision: state.history.compacted_revision,
            value_log_end: state.history.log.end(),
        }
    }
}

/// Serialized form of a response cached under an idempotency key.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CachedResponseV2 {
    fingerprint: u128,
    revision: u64,
    expires_at_ms: u64,
    reply: Reply,
}

impl From<CachedResponse> for CachedResponseV2 {
    fn from(response: CachedResponse) -> Self {
        let CachedResponse { fingerprint, revision, expires_at_ms, reply } = response;
        Self { fingerprint, revision, expires_at_ms, reply }
    }
}

impl From<CachedResponseV2> for CachedResponse {
    fn from(response: CachedResponseV2) -> Self {
        let CachedResponseV2 { fingerprint, revision, expires_at_ms, reply } = response;
        Self { fingerprint, revision, expires_at_ms, reply }
    }
}

/// One element of a state, or one change to a state.
#[derive(Debug, Serialize, Deserialize)]
pub enum ItemV2<'a> {
    /// A key with its metadata, and its value or a reference into the value log. Never appears in
    /// backups.
    Key {
        #[serde(with = "serde_bytes")]
        key: &'a [u8],
        #[serde(borrow)]
        record: RecordV1<'a>,
    },
    /// A key with its metadata and its value, however large. Appears only in backups.
    KeyWithValue {
        #[serde(with = "serde_bytes")]
        key: &'a [u8],
        revision: u64,
        created_revision: u64,
        version: u64,
        expires_at_ms: Option<NonZeroU64>,
        content_type: &'a str,
        #[serde(with = "serde_bytes")]
        value: &'a [u8],
    },
    /// A chunk of an age list. It is appended to the existing list if that has the same creation
    /// revision, and replaces the existing list otherwise.
    Ages {
        name: &'a str,
        revision: u64,
        created_revision: u64,
        #[serde(with = "serde_bytes")]
        ages: &'a [u8],
    },
    /// A response cached under an idempotency key.
    CachedResponse { key: &'a str, response: CachedResponseV2 },
    /// The key was removed. Appears only in journals.
    KeyRemoved {
        #[serde(with = "serde_bytes")]
        key: &'a [u8],
    },
    /// The age list was removed. Appears only in journals.
    AgesRemoved { name: &'a str },
    /// The cached response was removed. Appears only in journals.
    CachedResponseRemoved { key: &'a str },
    /// The first item of a stream. In a backup, the membership is empty, so backups do not depend
    /// on the serialized layout of a member.
    Meta(Box<MetaV3>),
    /// The last item of a stream.
    End { items: u64, checksum: u32 },
    /// Precedes a `KeyWithValue` whose value belongs in the value log although it is small, which
    /// affects the state hash. Appears only in backups, from format 3.
    StoredValue,
    /// A `Key` whose record has [terms](crate::state::terms). Needs feature level 10.
    IndexedKey {
        #[serde(with = "serde_bytes")]
        key: &'a [u8],
        #[serde(borrow)]
        record: RecordV1<'a>,
        #[serde(with = "serde_bytes")]
        terms: &'a [u8],
    },
    /// The terms of the next `KeyWithValue`. Appears only in backups, from format 4.
    Terms(#[serde(with = "serde_bytes")] &'a [u8]),
}

/// The kind of data that an item holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ItemKindV1 {
    Key,
    Ages,
    CachedResponse,
}

/// The sort key of an item.
pub type Position<'a> = (ItemKindV1, &'a [u8]);

/// A position that sorts before every item, since keys are never empty.
pub const START: Position<'static> = (ItemKindV1::Key, b"");

impl<'a> ItemV2<'a> {
    /// Returns the metadata item that starts a stream for `state`.
    pub fn meta(state: &State) -> Self {
        Self::Meta(Box::new(state.into()))
    }

    /// Returns the item's position, or `None` if it holds no data.
    pub fn position(&self) -> Option<Position<'a>> {
        match *self {
            Self::Key { key, .. }
            | Self::IndexedKey { key, .. }
            | Self::KeyWithValue { key, .. }
            | Self::KeyRemoved { key } => Some((ItemKindV1::Key, key)),
            Self::Ages { name, .. } | Self::AgesRemoved { name } => {
                Some((ItemKindV1::Ages, name.as_bytes()))
            }
            Self::CachedResponse { key, .. } | Self::CachedResponseRemoved { key } => {
                Some((ItemKindV1::CachedResponse, key.as_bytes()))
            }
            Self::Meta(_) | Self::End { .. } | Self::StoredValue | Self::Terms(_) => None,
        }
    }
}

/// A destination for a sequence of items.
pub trait ItemSink {
    fn put(&mut self, item: &ItemV2<'_>) -> io::Result<()>;
}

/// A reference to one key, age list or cached response of a state.
pub enum StateEntry<'a> {
    Key(&'a Record),
    Ages(&'a str, &'a AgeList),
    CachedResponse(&'a IdempotencyEntry),
}

/// Returns the entries of `state` in order, starting at `from`.
pub fn entries<'a>(state: &'a State, from: Position<'_>) -> impl Iterator<Item = StateEntry<'a>> {
    // Keys sort first, so they are either scanned from `from` or skipped.
    let keys = (from.0 == ItemKindV1::Key)
        .then(|| state.keys.range(&KeyRange { start: from.1.into(), end: None }));
    // The other kinds have text names, so a position among them is valid UTF-8.
    let name = str::from_utf8(from.1).unwrap_or_default();
    // The range to scan in the map for `kind`. It is empty if `kind` sorts before `from`.
    let range = |kind| match from.0.cmp(&kind) {
        Ordering::Less => (Bound::Included(""), Bound::Unbounded),
        Ordering::Equal => (Bound::Included(name), Bound::Unbounded),
        Ordering::Greater => (Bound::Included(""), Bound::Excluded("")),
    };
    let ages = state.ages.range::<_, str>(range(ItemKindV1::Ages));
    let responses = state.cached_responses.range(range(ItemKindV1::CachedResponse));
    let keys = keys.into_iter().flatten();
    let keys = keys.map(StateEntry::Key);
    let ages = ages.map(|(name, list)| StateEntry::Ages(name, list));
    keys.chain(ages).chain(responses.map(StateEntry::CachedResponse))
}

impl<'a> StateEntry<'a> {
    pub fn position(&self) -> Position<'a> {
        match *self {
            Self::Key(record) => (ItemKindV1::Key, record.key()),
            Self::Ages(name, _) => (ItemKindV1::Ages, name.as_bytes()),
            Self::CachedResponse(entry) => (ItemKindV1::CachedResponse, entry.key().as_bytes()),
        }
    }

    /// Writes this entry to `sink` as one or more items.
    ///
    /// # Errors
    /// Propagates errors from `sink`.
    pub fn write_to(&self, sink: &mut impl ItemSink) -> io::Result<()> {
        match *self {
            Self::Key(record) => sink.put(&match record.encoded_terms() {
                [] => ItemV2::Key { key: record.key(), record: record.into() },
                terms => ItemV2::IndexedKey { key: record.key(), record: record.into(), terms },
            }),
            Self::Ages(name, list) => write_ages(name, list, 0, sink),
            Self::CachedResponse(entry) => sink.put(&ItemV2::CachedResponse {
                key: entry.key(),
                response: entry.to_response()?.into(),
            }),
        }
    }
}

/// Writes the ages of `list` to `sink`, starting at index `start`.
///
/// # Errors
/// Propagates errors from `sink`.
pub fn write_ages(
    name: &str,
    list: &AgeList,
    start: usize,
    sink: &mut impl ItemSink,
) -> io::Result<()> {
    let (revision, created_revision) = (list.revision(), list.created_revision());
    let mut ages = list.iter_from(start);
    loop {
        let chunk: Vec<u8> = ages.by_ref().take(AGES_PER_ITEM_MAX).collect();
        if chunk.is_empty() {
            return Ok(());
        }
        sink.put(&ItemV2::Ages { name, revision, created_revision, ages: &chunk })?;
    }
}

/// The kind of an item stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StreamKind {
    /// A file of incremental changes to the state.
    Journal,
    /// A file that holds an entire state and is readable by other versions of Hearth.
    Backup,
}

impl StreamKind {
    fn magic(self) -> &'static [u8; 8] {
        match self {
            Self::Journal => b"HEARTHJ\x04",
            Self::Backup => hearthdb_model::backup::ITEMS_MAGIC,
        }
    }
}

/// A writer for an item stream.
pub struct ItemWriter<W> {
    out: W,
    item_count: u64,
    checksum: crc32fast::Hasher,
    body: Vec<u8>,
}

impl<W: Write> ItemWriter<W> {
    /// Starts a stream by writing its magic bytes.
    pub fn new(mut out: W, kind: StreamKind) -> io::Result<Self> {
        out.write_all(kind.magic())?;
        Ok(Self { out, item_count: 0, checksum: crc32fast::Hasher::new(), body: Vec::new() })
    }

    /// Returns the underlying writer.
    pub fn get_mut(&mut self) -> &mut W {
        &mut self.out
    }

    /// Writes the `End` item and returns the underlying writer without flushing it.
    pub fn finish(mut self) -> io::Result<W> {
        let (items, checksum) = (self.item_count, self.checksum.clone().finalize());
        self.put(&ItemV2::End { items, checksum })?;
        Ok(self.out)
    }
}

impl<W: Write> ItemSink for ItemWriter<W> {
    fn put(&mut self, item: &ItemV2<'_>) -> io::Result<()> {
        self.body.clear();
        self.body.push(codec::FORMAT_V2);
        codec::append_v2(&mut self.body, "item", item)?;
        let checksum = frames::write(&mut self.out, &self.body)?;
        self.item_count += 1;
        self.checksum.update(&checksum.to_le_bytes());
        Ok(())
    }
}

/// A reader for an item stream.
pub struct ItemReader<R> {
    input: R,
    offset: u64,
    item_count: u64,
    checksum: crc32fast::Hasher,
    body: Vec<u8>,
}

impl<R: Read> ItemReader<R> {
    /// Opens a stream and checks its magic bytes.
    ///
    /// # Errors
    /// See [`ItemReader::next_item`].
    pub fn new(mut input: R, kind: StreamKind) -> io::Result<Self> {
        let mut magic = [0; 8];
        input.read_exact(&mut magic).map_err(|error| frames::map_eof(0, error))?;
        if &magic != kind.magic() {
            return Err(frames::corruption_error(
                0,
                "invalid magic bytes: the data is corrupt or was written by another version of \
                 Hearth",
            ));
        }
        let (offset, checksum) = (magic.len() as u64, crc32fast::Hasher::new());
        Ok(Self { input, offset, item_count: 0, checksum, body: Vec::new() })
    }

    /// Reads the metadata, which is the first item.
    ///
    /// # Errors
    /// See [`ItemReader::next_item`].
    pub fn read_meta(&mut self) -> io::Result<MetaV3> {
        let offset = self.offset;
        match self.read()? {
            ItemV2::Meta(meta) => Ok(*meta),
            _ => Err(frames::corruption_error(offset, "expected a metadata item")),
        }
    }

    /// Returns the next item, or `None` at the end of an intact stream. Must not be called again
    /// after it returns `None`.
    ///
    /// # Errors
    /// Reports corruption, with the offset, if the stream is corrupt or truncated. Propagates
    /// errors from the underlying reader.
    pub fn next_item(&mut self) -> io::Result<Option<ItemV2<'_>>> {
        let (offset, items, checksum) =
            (self.offset, self.item_count, self.checksum.clone().finalize());
        match self.read()? {
            ItemV2::End { items: expected_items, checksum: expected_checksum } => {
                if (expected_items, expected_checksum) == (items, checksum) {
                    Ok(None)
                } else {
                    let reason = format!(
                        "item count or checksum mismatch: read {items} items, expected \
                         {expected_items}"
                    );
                    Err(frames::corruption_error(offset, reason))
                }
            }
            ItemV2::Meta(_) => Err(frames::corruption_error(offset, "unexpected metadata item")),
            item => Ok(Some(item)),
        }
    }

    fn read(&mut self) -> io::Result<ItemV2<'_>> {
        let offset = self.offset;
        let checksum = frames::read(&mut self.input, offset, &mut self.body)?;
        self.offset += frames::encoded_len(&self.body);
        self.item_count += 1;
        self.checksum.update(&checksum.to_le_bytes());
        codec::decode_v2("item", &self.body)
            .map_err(|error| frames::corruption_error(offset, error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// These bytes are frozen, so that backups in format 2 stay readable.
    #[test]
    fn golden_bytes() {
        assert_eq!(codec::encode_v2("item", &ItemV2::StoredValue).unwrap(), [2, 9]);
        let item = ItemV2::KeyWithValue {
            key: b"k",
            revision: 5,
            created_revision: 4,
            version: 2,
            expires_at_ms: NonZeroU64::new(9),
            content_type: "t",
            value: b"v",
        };
        assert_eq!(
            codec::encode_v2("item", &item).unwrap(),
            [2, 1, 1, b'k', 5, 4, 2, 1, 9, 1, b't', 1, b'v']
        );
    }
}
