//! Discards the checkpoint of a node, if a snapshot fits on its disk only in that place.
//!
//! **Safety.** The log and the vote are kept, so the node goes on voting. The snapshot must end after this
//! node's log. Its last entry was then committed by a majority without this node, so that majority holds
//! everything that is discarded. The caller also has the sender read its copies of the values.
//!
//! **Crashes.** The commit point is the renaming of the manifest, which needs no free space. A
//! directory with only the renamed manifest opens without a state, until the installation of a
//! snapshot writes a manifest again.

use std::collections::HashSet;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hearthdb_io::fs;
use hearthdb_io::storage_error::with_path;
use hearthdb_state::snapshot::items;
use hearthdb_state::state::contents::State;

use crate::checkpoint::Checkpoints;
use crate::checkpoint::live_files::LiveFiles;
use crate::checkpoint::manifest::{self, BaseV1, ManifestV3};
use crate::checkpoint::position::CheckpointPosition;
use crate::disk::files::sync_directory;

/// Returns the path to which the manifest in `dir` is renamed.
pub(super) fn path(dir: &Path) -> PathBuf {
    dir.join("manifest-discarded")
}

/// Returns a manifest without files and its position, if the state in `dir` was discarded.
pub(super) fn load(dir: &Path) -> io::Result<Option<(ManifestV3, CheckpointPosition)>> {
    let path = path(dir);
    if manifest::path(dir).try_exists()? || !path.try_exists()? {
        return Ok(None);
    }
    let loaded = fs::read(&path).and_then(|bytes| without_files(&ManifestV3::parse(&bytes)?));
    loaded.map(Some).map_err(|error| with_path(&path, &error))
}

fn without_files(old: &ManifestV3) -> io::Result<(ManifestV3, CheckpointPosition)> {
    let membership = Arc::new(old.meta.membership.clone().try_into()?);
    let last_applied = old.meta.last_applied.map(Into::into);
    let empty = State { last_applied, membership, ..State::default() };
    // A new number makes any compaction in progress abort.
    let journal = old.journal + 1;
    let empty_base = BaseV1 {
        from: (items::START.0, items::START.1.to_vec()),
        journal,
        number: 0,
        files: Vec::new(),
    };
    let manifest = ManifestV3::of_bases(journal, (&empty).into(), vec![empty_base]);
    let mut position = CheckpointPosition::from(&empty);
    position.is_discarded = true;
    Ok((manifest, position))
}

impl Checkpoints {
    /// Durably discards the checkpoint. Each file is deleted once nothing uses it, so the caller
    /// must discard the state in memory too. Blocks on disk I/O.
    ///
    /// # Errors
    /// Returns any file system error. No file is deleted then, and the state remains usable.
    pub fn discard(&self) -> io::Result<()> {
        let _commit = self.begin_commit()?;
        let old = self.live();
        let (manifest, position) = without_files(&old.manifest)?;
        let (live_path, discarded_path) = (manifest::path(&self.dir), path(&self.dir));
        fs::rename(&live_path, &discarded_path)?;
        if let Err(error) = sync_directory(&self.dir) {
            // A restart may find either name, and both describe a valid state.
            fs::rename(&discarded_path, &live_path)?;
            return Err(error);
        }
        let position = Arc::new(position);
        let new = LiveFiles::new(
            &self.value_directory,
            manifest,
            Arc::clone(&position),
            Vec::new(),
            None,
        );
        old.mark_replaced_by(&new);
        old.value_files.iter().for_each(|file| file.mark_obsolete());
        self.live_files.store(Arc::new(new));
        self.last_position.store(position);
        self.finish_index_replacement(old);
        Ok(())
    }
}

/// Returns the size of the files at or under `dir` in bytes. Hard links count once.
pub(super) fn directory_bytes(dir: &Path) -> io::Result<u64> {
    let (mut pending, mut inodes, mut bytes) = (vec![dir.to_owned()], HashSet::new(), 0);
    while let Some(path) = pending.pop() {
        let counted = std::fs::metadata(&path).and_then(|metadata| {
            if metadata.is_dir() {
                for entry in fs::read_dir(&path)? {
                    pending.push(entry?.path());
                }
            } else if inodes.insert(metadata.ino()) {
                bytes += metadata.len();
            }
            Ok(())
        });
        match counted {
            // Obsolete files are deleted concurrently.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            counted => counted?,
        }
    }
    Ok(bytes)
}
