//! Decodes the keys and age lists of a backup, so that an export needs no server program.
//!
//! The layout is frozen, and defined in `raft/state/src/snapshot/items.rs`. The checksums of the
//! frames are not checked, because that of the file covers them.

use std::path::Path;

use bincode::Options;
use hearth_client::backup::Header;
use hearthdb_model::backup::ITEMS_MAGIC;
use hearthdb_model::keys::INDEX_PREFIX;
use hearthdb_model::limits::RESERVED_PREFIX;

use super::read_verified;
use crate::support::failure::Failure;

/// A frame begins with the length and the checksum of its item.
const FRAME_HEADER_BYTES: usize = 8;
/// The server's limit on an item.
const FRAME_BYTES_MAX: usize = FRAME_HEADER_BYTES + (32 << 20);
/// The first byte of an item. The second is its kind.
const ENCODING: u8 = 2;
const KEY: u8 = 1;
const AGES: u8 = 2;
const END: u8 = 8;
/// An expiry from this value on is not a time, but identifies a session.
pub(crate) const SESSION_EXPIRY_MIN: u64 = 1 << 46;

/// A part of a backup.
pub(crate) enum Item<'a> {
    /// The first item. See [`Header::clock_offset_ms`].
    Header { revision: u64, clock_offset_ms: i64 },
    /// A key that clients can read. The expiry is a reading of the cluster clock, in milliseconds.
    Key {
        key: &'a [u8],
        revision: u64,
        expiry: Option<u64>,
        content_type: &'a str,
        value: &'a [u8],
    },
    /// The name of an index.
    Index(&'a [u8]),
    /// The next ages of a list.
    Ages { name: &'a str, ages: &'a [u8] },
    /// Anything that is not exported.
    Other,
}

/// Passes each item to `visit`. The items can be trusted only if the result is `Ok`.
pub(crate) async fn read_items(
    file: &Path,
    mut visit: impl FnMut(Item<'_>) -> Result<(), Failure>,
) -> Result<Header, Failure> {
    let mut decoder = ItemDecoder::default();
    let header = read_verified(file, |chunk| {
        decoder.push(chunk);
        while let Some(item) = decoder.next_item() {
            visit(item)?;
        }
        Ok(())
    })
    .await?;
    if !decoder.is_complete() {
        return Err(Failure::Failed(format!(
            "cannot decode {}. Restore it with Hearth {}, and save a new backup",
            file.display(),
            header.hearth.escape_debug()
        )));
    }
    Ok(header)
}

#[derive(Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Header,
    Frames,
    Complete,
    /// The rest is discarded. The file's checksum then explains the failure better.
    Invalid,
}

/// Splits chunks of a backup into items. Holds at most one item and one chunk.
#[derive(Default)]
pub(crate) struct ItemDecoder {
    buffer: Vec<u8>,
    consumed: usize,
    stage: Stage,
}

impl ItemDecoder {
    /// Adds a chunk. Call [`Self::next_item`] until it returns `None` before adding another.
    pub(crate) fn push(&mut self, chunk: &[u8]) {
        self.buffer.drain(..std::mem::take(&mut self.consumed));
        if self.buffer.len() > FRAME_BYTES_MAX {
            self.stage = Stage::Invalid;
        } else {
            self.buffer.extend_from_slice(chunk);
        }
    }

    /// Returns whether all items were decoded.
    pub(crate) fn is_complete(&self) -> bool {
        self.stage == Stage::Complete
    }

    /// Returns the next item of the chunks so far.
    pub(crate) fn next_item(&mut self) -> Option<Item<'_>> {
        let rest = &self.buffer[self.consumed..];
        let item = match self.stage {
            Stage::Complete | Stage::Invalid => return None,
            Stage::Header => {
                let mut lines = rest.splitn(3, |byte| *byte == b'\n');
                let (header, frames) = (lines.nth(1)?, lines.next()?.strip_prefix(ITEMS_MAGIC)?);
                self.consumed += rest.len() - frames.len();
                self.stage = Stage::Frames;
                let header = serde_json::from_slice::<Header>(header);
                let header = header.ok().filter(|header| header.unsupported_level().is_none());
                header.map(|header| Item::Header {
                    revision: header.revision,
                    clock_offset_ms: header.clock_offset_ms(),
                })
            }
            Stage::Frames => {
                let length = u32::from_le_bytes(*rest.first_chunk()?) as usize;
                let body = rest.get(FRAME_HEADER_BYTES..)?.get(..length)?;
                self.consumed += FRAME_HEADER_BYTES + length;
                if body.starts_with(&[ENCODING, END]) {
                    self.stage = Stage::Complete;
                }
                decode(body).ok()
            }
        };
        if item.is_none() {
            self.stage = Stage::Invalid;
        }
        item
    }
}

fn decode(body: &[u8]) -> bincode::Result<Item<'_>> {
    let options = bincode::DefaultOptions::new();
    Ok(match body {
        [ENCODING, KEY, fields @ ..] => {
            let (key, [revision, ..], expiry, content_type, value): (&[u8], [u64; 3], _, _, _) =
                options.deserialize(fields)?;
            if key.starts_with(RESERVED_PREFIX) {
                return Ok(key
                    .strip_prefix(INDEX_PREFIX.as_bytes())
                    .map_or(Item::Other, Item::Index));
            }
            Item::Key { key, revision, expiry, content_type, value }
        }
        [ENCODING, AGES, fields @ ..] => {
            let (name, _revisions, ages): (_, [u64; 2], _) = options.deserialize(fields)?;
            Item::Ages { name, ages }
        }
        _ => Item::Other,
    })
}
