//! The manifest, which lists the live files in the checkpoint directory. Replacing it is the only
//! way to change the on-disk state.
//!
//! Layout: 8 magic bytes (`HEARTHM` and the byte 2), then one frame with a [`ManifestV3`]. From
//! feature level 10, the frame ends with the cluster ID, in 16 little-endian bytes. Release 0.4.0
//! then takes the file for that of another version, and leaves it untouched.

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use hearthdb_io::codec::{self, MIGRATION_ADVICE};
use hearthdb_io::fs;
use hearthdb_io::storage_error::{corruption, with_path};
use hearthdb_state::snapshot::frames;
use hearthdb_state::snapshot::items::{self, ItemKindV1, MetaV3, Position};
use hearthdb_state::value_log::ValueFileV1;
use serde::{Deserialize, Serialize};

use crate::disk::files::{RemoveOnDrop, missing_file_error, sync_directory};

const MAGIC: &[u8; 8] = b"HEARTHM\x02";
/// The magic bytes of manifests that did not list journals and value files.
const OLDER_MAGIC: &[u8; 8] = b"HEARTHM\x01";

/// Maximum number of files in a base. sled creates three.
const BASE_FILES_MAX: usize = 16;
/// Maximum length of the name of a file in a base.
const FILE_NAME_BYTES_MAX: usize = 64;

/// The state metadata and all files that hold the state.
///
/// **Invariants.**
/// - The ranges of the bases are contiguous: each ends where the next begins, and the first begins
///   at [`START`](items::START).
/// - `journals` lists every journal after the oldest base, up to `journal`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ManifestV3 {
    /// Number of the newest journal, even if that journal has no file. It never decreases.
    pub(super) journal: u64,
    /// State metadata as of that journal.
    pub(super) meta: MetaV3,
    /// Bases in range order. Never empty.
    pub(super) bases: Vec<BaseV1>,
    /// Journals that at least one base does not include, in order.
    pub(super) journals: Vec<JournalV1>,
    /// Files of the value log, in address order.
    pub(super) value_files: Vec<ValueFileV1>,
    /// The cluster that owns the files, from feature level 10.
    #[serde(skip)]
    pub(super) cluster_id: Option<u128>,
}

/// A committed journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct JournalV1 {
    /// Journals are numbered consecutively.
    pub(super) number: u64,
    pub(super) bytes: u64,
    /// 64-bit XXH3 hash of the contents.
    pub(super) hash: u64,
}

/// Contents of a key range as of a given journal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct BaseV1 {
    /// Start of the range. The files may also contain obsolete items before this position.
    pub(super) from: (ItemKindV1, Vec<u8>),
    /// Last journal that the base includes.
    pub(super) journal: u64,
    /// Number of the base's directory.
    pub(super) number: u32,
    /// Files in the directory, by name. If the range was empty, there are no files and no
    /// directory.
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

    /// Returns whether the files have distinct names that cannot lead out of the base's directory.
    fn has_valid_files(&self) -> bool {
        let is_valid = |name: &str| {
            let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
            (1..=FILE_NAME_BYTES_MAX).contains(&name.len())
                && !name.starts_with('.')
                && name.bytes().all(is_allowed)
        };
        self.files.len() <= BASE_FILES_MAX
            && self.files.is_sorted_by(|a, b| a.name < b.name)
            && self.files.iter().all(|file| is_valid(&file.name))
    }
}

impl ManifestV3 {
    /// Creates the manifest of `bases` that all include `journal`, without value files.
    pub(super) fn of_bases(journal: u64, meta: MetaV3, bases: Vec<BaseV1>) -> Self {
        Self {
            journal,
            meta,
            bases,
            journals: Vec::new(),
            value_files: Vec::new(),
            cluster_id: None,
        }
    }

    /// Reads the manifest in `dir`.
    ///
    /// # Errors
    /// Reports corruption, naming the file, if it is missing or corrupt. Other errors come from
    /// the file system.
    pub(super) fn read(dir: &Path) -> io::Result<Self> {
        let path = path(dir);
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(missing_file_error(&path));
            }
            other => other?,
        };
        Self::parse(&bytes).map_err(|error| with_path(&path, &error))
    }

    /// Decodes the output of [`ManifestV3::to_bytes`], which may come from a peer.
    ///
    /// # Errors
    /// Fails if the bytes are corrupt, have another format or violate an invariant.
    pub(super) fn parse(bytes: &[u8]) -> io::Result<Self> {
        if bytes.starts_with(OLDER_MAGIC) {
            return Err(corruption(format!(
                "an older Hearth wrote this manifest; it was left untouched. {MIGRATION_ADVICE}"
            )));
        }
        let Some(mut frame) = bytes.strip_prefix(MAGIC) else {
            return Err(frames::corruption_error(
                0,
                "the file is not a manifest, or a newer Hearth wrote it",
            ));
        };
        let mut body = Vec::new();
        frames::read(&mut frame, MAGIC.len() as u64, &mut body)?;
        let manifest = match codec::decode_v2::<(Self, [u8; 16])>("manifest", &body) {
            Ok((manifest, id)) => Self { cluster_id: Some(u128::from_le_bytes(id)), ..manifest },
            Err(_) => codec::decode_v2("manifest", &body)?,
        };
        if !frame.is_empty() || !manifest.is_valid() {
            return Err(corruption("the manifest is corrupt"));
        }
        Ok(manifest)
    }

    fn is_valid(&self) -> bool {
        let (bases, oldest) = (&self.bases, self.oldest_journal());
        let numbers = self.journals.iter().map(|journal| journal.number);
        bases.first().map(BaseV1::range_start) == Some(items::START)
            && bases.is_sorted_by(|a, b| a.from < b.from)
            && bases.iter().all(|base| base.journal <= self.journal)
            && bases.iter().all(BaseV1::has_valid_files)
            && numbers.eq((oldest..self.journal).map(|number| number + 1))
    }

    /// Returns the contents of the manifest file.
    pub(super) fn to_bytes(&self) -> io::Result<Vec<u8>> {
        let mut bytes = MAGIC.to_vec();
        let mut body = codec::encode_v2("manifest", self)?;
        body.extend(self.cluster_id.into_iter().flat_map(u128::to_le_bytes));
        frames::write(&mut bytes, &body)?;
        Ok(bytes)
    }

    /// Durably replaces the manifest in `dir`. See [`ManifestV3::rename_into_place`].
    pub(super) fn write(&self, dir: &Path) -> io::Result<()> {
        self.rename_into_place(dir)?;
        sync_directory(dir)
    }

    /// Atomically replaces the manifest in `dir`. The change is durable once `dir` is synced. The
    /// contents of the listed files must already be durable.
    ///
    /// # Errors
    /// Returns any file system error. The previous manifest is then still in place.
    pub(super) fn rename_into_place(&self, dir: &Path) -> io::Result<()> {
        assert!(self.is_valid(), "startup would reject this manifest");
        let temp_file = RemoveOnDrop::new(path(dir).with_extension("new"));
        let mut file = fs::create(temp_file.path())?;
        file.write_all(&self.to_bytes()?)?;
        file.sync_all()?;
        // The directory entries of the listed files must be durable before the rename is.
        sync_directory(dir)?;
        fs::rename(temp_file.path(), path(dir))?;
        temp_file.persist();
        Ok(())
    }

    /// Returns the last journal that every base includes.
    pub(super) fn oldest_journal(&self) -> u64 {
        self.oldest_base().map_or(0, |base| base.journal)
    }

    /// Returns the base whose range contains `position`.
    pub(super) fn base_containing(&self, position: Position<'_>) -> Option<&BaseV1> {
        let next = self.bases.partition_point(|base| base.range_start() <= position);
        self.bases.get(next.checked_sub(1)?)
    }

    /// Returns the base that includes the fewest journals, or the first such base in a tie.
    pub(super) fn oldest_base(&self) -> Option<&BaseV1> {
        self.bases.iter().min_by_key(|base| base.journal)
    }

    /// Replaces the range from the start of `new` to `until` (or to the end, if `None`) with `new`.
    /// `new` must start where an existing base starts. Drops the journals that every base then
    /// includes.
    pub(super) fn replace_range(&mut self, new: BaseV1, until: Option<(ItemKindV1, Vec<u8>)>) {
        let first = self.bases.partition_point(|base| base.from < new.from);
        let next = match &until {
            Some(until) => self.bases.partition_point(|base| base.from < *until),
            None => self.bases.len(),
        };
        let mut replaced: Vec<BaseV1> = self.bases.splice(first..next, [new]).collect();
        // The remainder of the last replaced base stays live, unless its range ends at `until`.
        if let (Some(until), Some(last)) = (until, replaced.pop())
            && self.bases.get(first + 1).is_none_or(|base| base.from != until)
        {
            self.bases.insert(first + 1, BaseV1 { from: until, ..last });
        }
        let oldest = self.oldest_journal();
        self.journals.retain(|journal| journal.number > oldest);
    }
}

/// Returns whether `bytes` are the intact manifest of another version of Hearth.
pub(super) fn is_other_version(bytes: &[u8]) -> bool {
    let [name @ .., known] = MAGIC;
    let Some(version) = bytes.strip_prefix(name).and_then(<[u8]>::first) else {
        return false;
    };
    // Erased storage reads as one of these, so they are never used as versions.
    if matches!(version, 0x00 | 0xff) {
        return false;
    }
    let is_current_layout = ManifestV3::parse(&[MAGIC, &bytes[MAGIC.len()..]].concat()).is_ok();
    match (version ^ known).count_ones() {
        0 => has_checksum(bytes) && !is_current_layout,
        // No checksum covers the version. One flipped bit is corruption, unless it gives the next.
        1 if is_current_layout => *version == known + 1,
        _ => true,
    }
}

/// Like [`is_other_version`], but excludes older versions, and anything without a valid checksum. The
/// answer rules out even a rejoin.
pub(super) fn is_newer_version(bytes: &[u8]) -> bool {
    is_other_version(bytes) && !bytes.starts_with(OLDER_MAGIC) && has_checksum(bytes)
}

fn has_checksum(bytes: &[u8]) -> bool {
    let mut frame = bytes.get(MAGIC.len()..).unwrap_or_default();
    frames::read(&mut frame, 0, &mut Vec::new()).is_ok() && frame.is_empty()
}

pub(super) fn path(dir: &Path) -> PathBuf {
    dir.join("manifest")
}
