//! Finds the deletions of a few keys in a value file, without reading its whole index.
//!
//! The index ends with the list of deletions, in the order of their changes. That list is read in
//! *blocks*. A block's summary has its lowest and highest key, and a Bloom filter. For
//! example, a get among 400,000 deletions checks 1,563 summaries and reads about five blocks.
//!
//! The summaries take about two bytes per deletion. They are not stored: they are cached,
//! and are derived from the index again after a miss.

use std::io;
use std::ops::RangeInclusive;

use bytes::Bytes;
use hearthdb_io::codec;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::command::key::KeyRange;
use crate::value_log::{Deletion, ValueFile};

/// Maximum number of deletions in a block.
const BLOCK_DELETIONS: usize = 256;
/// Size of a block's filter. With four bits per key, it has 0.24 % false positives.
const FILTER_BYTES: usize = 512;

/// Selects deletions.
#[derive(Debug, Clone)]
pub(crate) struct DeletionQuery {
    pub range: KeyRange,
    /// The last revision that may have created the key.
    pub created_revision_max: u64,
    /// The revisions that may have deleted the key. They must not be compacted.
    pub revisions: RangeInclusive<u64>,
    /// Whether the caller narrows `range` from its start, and so wants the last keys first.
    pub reverse: bool,
}

impl DeletionQuery {
    pub(crate) fn new(
        range: KeyRange,
        created_revision_max: u64,
        revisions: RangeInclusive<u64>,
    ) -> Self {
        Self { range, created_revision_max, revisions, reverse: false }
    }

    pub(crate) fn selects(&self, key: &[u8], created_revision: u64, revision: u64) -> bool {
        created_revision <= self.created_revision_max
            && self.revisions.contains(&revision)
            && self.range.contains(key)
    }
}

/// The summary of a block.
#[derive(Serialize, Deserialize)]
struct BlockSummary<'a> {
    /// The position of the block in its file.
    offset: u64,
    bytes: usize,
    count: u64,
    /// The hash of the block, after it is prefixed with `count` to make a list.
    digest: u64,
    #[serde(with = "serde_bytes")]
    min_key: &'a [u8],
    #[serde(with = "serde_bytes")]
    max_key: &'a [u8],
    #[serde(with = "serde_bytes")]
    filter: &'a [u8],
}

/// The layout of a [`Deletion`], decoded without an allocation.
type BorrowedDeletion<'a> = (&'a [u8], u64, u64, u64);

impl BlockSummary<'_> {
    /// Returns whether the block may have a key in `range`. If the range is a single key, `key_hash`
    /// is its hash.
    fn may_have(&self, range: &KeyRange, key_hash: Option<u64>) -> bool {
        let is_set = |(byte, mask): (usize, u8)| self.filter[byte] & mask != 0;
        key_hash.is_none_or(|hash| filter_bits(hash).into_iter().all(is_set))
            && *range.start <= *self.max_key
            && range.end.as_ref().is_none_or(|end| *self.min_key < **end)
    }
}

/// Returns the byte and the mask of each bit that a key with this hash sets in a filter.
fn filter_bits(key_hash: u64) -> [(usize, u8); 4] {
    [0, 16, 32, 48].map(|shift| {
        let bit = (key_hash >> shift & 0xffff) as usize;
        (bit / 8 % FILTER_BYTES, 1 << (bit % 8))
    })
}

impl ValueFile {
    /// Derives and caches the summaries of this finished file, whose index has `deletions`.
    pub(super) fn cache_summaries(&self, deletions: &[Deletion]) -> io::Result<Bytes> {
        let blocks = deletions.chunks(BLOCK_DELETIONS);
        let filters = Vec::from_iter(blocks.clone().map(build_filter));
        let mut summaries = Vec::with_capacity(filters.len());
        // The last deletion ends the file.
        let mut offset = self.descriptor().bytes;
        for (block, filter) in blocks.zip(&filters).rev() {
            let count = block.len() as u64;
            let list = codec::encode_v2("deletions", &block)?;
            let bytes = list.len() - list_header(count)?.len();
            let keys = block.iter().map(|deletion| &*deletion.key);
            offset -= bytes as u64;
            summaries.push(BlockSummary {
                offset,
                bytes,
                count,
                digest: xxh3_64(&list),
                min_key: keys.clone().min().unwrap_or_default(),
                max_key: keys.max().unwrap_or_default(),
                filter,
            });
        }
        summaries.reverse();
        let encoded = Bytes::from(codec::encode_v2("summaries", &summaries)?);
        self.directory.summaries.insert(self.number, encoded.clone());
        Ok(encoded)
    }

    /// Passes `visit` the deletions in this finished file that `query` selects, and the query's range,
    /// which it may narrow. Blocks on disk I/O.
    ///
    /// # Errors
    /// Reports corruption, naming the file, if the index is corrupt. Other errors come from the file
    /// system. Either marks the file as suspect.
    pub(super) fn visit_deletions(
        &self,
        query: &mut DeletionQuery,
        visit: &mut impl FnMut(Deletion, &mut KeyRange),
    ) -> io::Result<()> {
        let encoded = match self.directory.summaries.get(&self.number) {
            Some(cached) => cached,
            None => self.cache_summaries(&self.read_with_retry(Self::read_index)?.deletions)?,
        };
        let mut summaries: Vec<BlockSummary<'_>> = codec::decode_v2("summaries", &encoded)?;
        if query.reverse {
            summaries.reverse();
        }
        let key_hash = query.range.is_single().then(|| xxh3_64(&query.range.start));
        for summary in &summaries {
            if !summary.may_have(&query.range, key_hash) {
                continue;
            }
            let list = self.read_with_retry(|file| file.read_block(summary))?;
            let block: Vec<BorrowedDeletion<'_>> = codec::decode_v2("deletions", &list)?;
            for (key, created_revision, revision, address) in block {
                if query.selects(key, created_revision, revision) {
                    let deletion =
                        Deletion { key: key.into(), created_revision, revision, address };
                    visit(deletion, &mut query.range);
                }
            }
        }
        Ok(())
    }

    /// Returns a verified block as an encoded list.
    fn read_block(&self, summary: &BlockSummary<'_>) -> io::Result<Vec<u8>> {
        #[cfg(test)]
        self.directory.counters.deletion_blocks.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        let mut list = list_header(summary.count)?;
        let header_bytes = list.len();
        list.resize(header_bytes + summary.bytes, 0);
        self.read_at(&self.open_for_reading()?, &mut list[header_bytes..], summary.offset)?;
        if xxh3_64(&list) != summary.digest {
            return Err(self.corruption_error("the checksum of its deletions does not match"));
        }
        Ok(list)
    }
}

/// Returns the bytes that precede the items in the encoding of a list.
fn list_header(count: u64) -> io::Result<Vec<u8>> {
    Ok(codec::encode_v2("deletions", &count)?)
}

fn build_filter(block: &[Deletion]) -> [u8; FILTER_BYTES] {
    let mut filter = [0; FILTER_BYTES];
    for (byte, mask) in block.iter().flat_map(|deletion| filter_bits(xxh3_64(&deletion.key))) {
        filter[byte] |= mask;
    }
    filter
}
