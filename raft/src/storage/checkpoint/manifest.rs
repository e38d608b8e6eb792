//! The manifest, which records the live files in the checkpoint directory.
//!
//! Layout: 8 magic bytes (`HEARTHM` and the byte 1), then one frame with a [`ManifestV2`]. The file
//! is replaced atomically.

use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};

use crate::codec;
use crate::storage::checkpoint::files::missing_file_error;
use crate::storage::disk::marker;
use crate::storage::snapshot::frames;
use crate::storage::snapshot::items::{ItemKindV1, MetaV2, Position};

const MAGIC: &[u8; 8] = b"HEARTHM\x01";

/// Description of the live bases and the state metadata.
///
/// **Invariants.**
/// - The ranges of the bases are contiguous: each ends where the next begins, and the first begins
///   at [`START`](crate::storage::snapshot::items::START).
/// - Every journal after the oldest base exists.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ManifestV2 {
    /// Number of the newest journal when the manifest was written, even if that journal has no
    /// file. Later journals may exist.
    pub(super) journal: u64,
    /// State metadata as of that journal.
    pub(super) meta: MetaV2,
    /// Bases in range order. Never empty.
    pub(super) bases: Vec<BaseV1>,
}

/// Contents of a key range as of a given journal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct BaseV1 {
    /// Start of the range. The files may also contain obsolete items before this position.
    pub(super) from: (ItemKindV1, String),
    /// Last journal that the base includes.
    pub(super) journal: u64,
    /// Number of the base's directory.
    pub(super) number: u32,
    /// Files in the directory. If the range was empty, there are no files and no directory.
    pub(super) files: Vec<FileV1>,
}

/// An immutable file of a base.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FileV1 {
    pub(super) name: String,
    pub(super) bytes: u64,
    /// 64-bit XXH3 hash of the contents.
    pub(super) hash: u64,
}

impl BaseV1 {
    pub(super) fn range_start(&self) -> Position<'_> {
        (self.from.0, &self.from.1)
    }

    /// Returns the size on disk.
    pub(super) fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.bytes).sum()
    }
}

impl ManifestV2 {
    /// Reads the manifest in `dir`.
    ///
    /// # Errors
    /// Returns `InvalidData`, naming the file, if it is missing or corrupt. Other errors come from
    /// the file system.
    pub(super) fn read(dir: &Path) -> io::Result<Self> {
        let path = path(dir);
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(missing_file_error(&path));
            }
            other => other?,
        };
        Self::parse(&bytes)
            .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))
    }

    fn parse(bytes: &[u8]) -> io::Result<Self> {
        let Some(mut frame) = bytes.strip_prefix(MAGIC) else {
            return Err(frames::corruption_error(
                0,
                "the file is not a manifest, or a newer Hearth wrote it",
            ));
        };
        let mut body = Vec::new();
        frames::read(&mut frame, MAGIC.len() as u64, &mut body)?;
        let manifest = codec::decode_v2::<Self>("manifest", &body)?;
        if !frame.is_empty() || manifest.bases.is_empty() {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the manifest is corrupt",
            ));
        }
        Ok(manifest)
    }

    /// Durably replaces the manifest in `dir`. The files that it references must already be
    /// durable.
    pub(super) fn write(&self, dir: &Path) -> io::Result<()> {
        let mut bytes = MAGIC.to_vec();
        let body = codec::encode_v2("manifest", self)?;
        frames::write(&mut bytes, &[&body])?;
        marker::write_atomically(&path(dir), &bytes)
    }

    /// Returns the base whose range contains `position`.
    pub(super) fn base_containing(&self, position: Position<'_>) -> Option<&BaseV1> {
        let next = self
            .bases
            .partition_point(|base| base.range_start() <= position);
        self.bases.get(next.checked_sub(1)?)
    }

    /// Returns the base that includes the fewest journals, or the first such base in a tie.
    pub(super) fn oldest_base(&self) -> Option<&BaseV1> {
        self.bases.iter().min_by_key(|base| base.journal)
    }

    /// Replaces the range from the start of `new` to `until` (or to the end, if `None`) with `new`.
    /// `new` must start where an existing base starts.
    pub(super) fn replace_range(&mut self, new: BaseV1, until: Option<(ItemKindV1, String)>) {
        let first = self.bases.partition_point(|base| base.from < new.from);
        let next = match &until {
            Some(until) => self.bases.partition_point(|base| base.from < *until),
            None => self.bases.len(),
        };
        let mut replaced: Vec<BaseV1> = self.bases.splice(first..next, [new]).collect();
        // The remainder of the last replaced base stays live, unless its range ends at `until`.
        if let (Some(until), Some(last)) = (until, replaced.pop())
            && self
                .bases
                .get(first + 1)
                .is_none_or(|base| base.from != until)
        {
            self.bases.insert(
                first + 1,
                BaseV1 {
                    from: until,
                    ..last
                },
            );
        }
    }
}

pub(super) fn path(dir: &Path) -> PathBuf {
    dir.join("manifest")
}
