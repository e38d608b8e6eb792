//! The one file that says what counts of all that lies in the directory.
//!
//! Layout: the 8 bytes `HEARTHM` 1, then one frame with a [`ManifestV2`]. It is replaced as a whole.

use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};

use crate::checkpoint::files::missing;
use crate::codec;
use crate::disk::marker;
use crate::snapshot::frames;
use crate::snapshot::items::{KindV1, MetaV2, Position};

const MAGIC: &[u8; 8] = b"HEARTHM\x01";

/// What counts.
///
/// **Invariants.**
/// - The ranges of the bases follow each other without a gap: each ends where the next begins, the first begins at
///   [`START`](crate::snapshot::items::START).
/// - Every journal behind the oldest base is there.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ManifestV2 {
    /// The newest journal when this was written, or the number that it would have. There may be later ones.
    pub(super) journal: u64,
    /// The state as of that journal.
    pub(super) meta: MetaV2,
    /// In the order of their ranges; never empty.
    pub(super) bases: Vec<BaseV1>,
}

/// A range of keys as it was when a certain journal was written.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct BaseV1 {
    /// Where its range begins. There may be more before that in its files, which does not count any more.
    pub(super) from: (KindV1, String),
    /// The last journal that it includes.
    pub(super) journal: u64,
    /// Of its directory.
    pub(super) number: u32,
    /// In its directory; none when its range was empty, and then there is no directory.
    pub(super) files: Vec<FileV1>,
}

/// A file that is not written any more.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FileV1 {
    pub(super) name: String,
    pub(super) bytes: u64,
    /// XXH3 of its content, 64 bits.
    pub(super) hash: u64,
}

impl BaseV1 {
    pub(super) fn from(&self) -> Position<'_> {
        (self.from.0, &self.from.1)
    }

    /// Bytes on disk.
    pub(super) fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.bytes).sum()
    }
}

impl ManifestV2 {
    /// Reads the manifest in `dir`.
    ///
    /// # Errors
    /// `InvalidData` naming the file when it is missing or damaged; what the file system says otherwise.
    pub(super) fn read(dir: &Path) -> io::Result<Self> {
        let path = path(dir);
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(missing(&path)),
            other => other?,
        };
        Self::parse(&bytes)
            .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))
    }

    fn parse(bytes: &[u8]) -> io::Result<Self> {
        let Some(mut frame) = bytes.strip_prefix(MAGIC) else {
            return Err(frames::damaged(0, "it does not begin like one, or a newer Hearth wrote it"));
        };
        let mut body = Vec::new();
        frames::read(&mut frame, MAGIC.len() as u64, &mut body)?;
        let manifest = codec::decode_v2::<Self>("manifest", &body)?;
        if !frame.is_empty() || manifest.bases.is_empty() {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "it is damaged"));
        }
        Ok(manifest)
    }

    /// Replaces the manifest in `dir`, durably. What it names must be durable itself.
    pub(super) fn write(&self, dir: &Path) -> io::Result<()> {
        let mut bytes = MAGIC.to_vec();
        let body = codec::encode_v2("manifest", self)?;
        frames::write(&mut bytes, &[&body])?;
        marker::write_atomically(&path(dir), &bytes)
    }

    /// The base in whose range `position` lies.
    pub(super) fn base_of(&self, position: Position<'_>) -> Option<&BaseV1> {
        let behind = self.bases.partition_point(|base| base.from() <= position);
        self.bases.get(behind.checked_sub(1)?)
    }

    /// The base that includes the fewest journals; the first of several.
    pub(super) fn oldest(&self) -> Option<&BaseV1> {
        self.bases.iter().min_by_key(|base| base.journal)
    }

    /// Puts `new` in place of what lies between the beginning of its range, which is that of another base, and
    /// `until`; to the end when that is `None`.
    pub(super) fn replace(&mut self, new: BaseV1, until: Option<(KindV1, String)>) {
        let first = self.bases.partition_point(|base| base.from < new.from);
        let next = match &until {
            Some(until) => self.bases.partition_point(|base| base.from < *until),
            None => self.bases.len(),
        };
        let mut replaced: Vec<BaseV1> = self.bases.splice(first..next, [new]).collect();
        // The rest of the last one counts on, unless its range ends there.
        if let (Some(until), Some(last)) = (until, replaced.pop())
            && self.bases.get(first + 1).is_none_or(|base| base.from != until)
        {
            self.bases.insert(first + 1, BaseV1 { from: until, ..last });
        }
    }
}

pub(super) fn path(dir: &Path) -> PathBuf {
    dir.join("manifest")
}
