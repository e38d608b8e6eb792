//! Finds corrupt checkpoint files.
//!
//! A file is corrupt only if it is missing or fails a checksum. An intact file that cannot be
//! decoded comes from another version, and a failed read says nothing about the contents.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use hearthdb_io::fs;
use hearthdb_io::storage_error::{is_corruption, newer_version, with_path};
use hearthdb_io::sys::is_media_error;
use hearthdb_state::types::id_codec::LogIdV1;
use hearthdb_state::types::raft::StoredMembership;
use hearthdb_state::value_log::directory::{file_name, parse_file_number};
use prometheus::IntCounter;

use crate::checkpoint::manifest::{self, ManifestV3};
use crate::checkpoint::{Checkpoints, base, discard, journal};
use crate::disk::files::verify_file;

/// A file that a manifest lists, with its size and hash.
type ListedFile = (PathBuf, (u64, u64));

fn index_files(dir: &Path, manifest: &ManifestV3) -> Vec<ListedFile> {
    let bases = manifest.bases.iter().flat_map(|base| {
        let (dir, files) = (base::path(dir, base.number), base.files.iter());
        files.map(move |file| (dir.join(&file.name), (file.bytes, file.hash)))
    });
    let journals = manifest.journals.iter();
    let journals = journals.map(|file| (journal::path(dir, file.number), (file.bytes, file.hash)));
    bases.chain(journals).collect()
}

/// Returns whether a file of the checkpoint in `dir`, which is not open, is corrupt. Reads all
/// files if none is. Blocks on disk I/O.
///
/// # Errors
/// Returns `Unsupported` if another version wrote the manifest, or any file system error.
pub fn is_corrupt(dir: &Path) -> io::Result<bool> {
    let verified = ManifestV3::read(dir).and_then(|manifest| {
        let values = manifest.value_files.iter();
        let values = values.map(|file| (dir.join(file_name(file.number)), (file.bytes, file.hash)));
        let mut files = index_files(dir, &manifest).into_iter().chain(values);
        files.try_for_each(|(path, expected)| {
            verify_file(&path, expected).map_err(|error| with_path(&path, &error))
        })
    });
    match verified {
        Err(error) if is_corruption(&error) => {}
        verified => return verified.map(|()| false),
    }
    let path = manifest::path(dir);
    match fs::read(&path) {
        Ok(bytes) if manifest::is_other_version(&bytes) => {
            let reason = format!(
                "{}: another version of Hearth wrote this file; it was left untouched. Run that \
                 version, or start the node once with --rejoin to fetch a new copy of the data",
                path.display()
            );
            Err(io::Error::new(io::ErrorKind::Unsupported, reason))
        }
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(with_path(&path, &error)),
        _ => Ok(true),
    }
}

/// Returns whether the manifest, the bases and the journals in `dir` are readable and intact.
pub fn has_intact_index(dir: &Path) -> bool {
    ManifestV3::read(dir).is_ok_and(|manifest| {
        let files = index_files(dir, &manifest);
        files.iter().all(|(path, expected)| verify_file(path, *expected).is_ok())
    })
}

/// Returns the membership in the manifest in `dir`, without loading the state.
///
/// # Errors
/// Reports corruption if the manifest is missing or corrupt, a [`newer_version`] if its feature level
/// is not supported, or any file system error.
pub fn stored_membership(dir: &Path) -> io::Result<StoredMembership> {
    let membership = StoredMembership::try_from(ManifestV3::read(dir)?.meta.membership);
    membership.map_err(|error| with_path(&manifest::path(dir), &error.into()))
}

/// Reads the manifest in `dir`, even a discarded one, to find out whether a newer release wrote it.
/// That covers the other files, because a new format needs a new feature level.
///
/// # Errors
/// Reports a [`newer_version`] or corruption, or returns any file system error.
pub(crate) fn check_version(dir: &Path) -> io::Result<()> {
    for path in manifest_paths(dir) {
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            read => read?,
        };
        if manifest::is_newer_version(&bytes) {
            let reason = "the file has the format of another version; a newer Hearth wrote it";
            return Err(with_path(&path, &newer_version(reason)));
        }
        break;
    }
    if discard::load(dir)?.is_none() {
        stored_membership(dir)?;
    }
    Ok(())
}

/// Returns the log index of the last entry in the checkpoint in `dir`, or 0 if there is none.
///
/// # Errors
/// See [`stored_membership`].
pub fn stored_index(dir: &Path) -> io::Result<u64> {
    Ok(stored_log_id(dir)?.map_or(0, |id| id.index))
}

/// Like [`stored_index`], but returns the ID of the entry.
pub fn stored_log_id(dir: &Path) -> io::Result<Option<LogIdV1>> {
    Ok(ManifestV3::read(dir)?.meta.last_applied)
}

/// Returns the paths that a manifest in `dir` can have.
pub(crate) fn manifest_paths(dir: &Path) -> [PathBuf; 2] {
    [manifest::path(dir), discard::path(dir)]
}

/// Returns the cluster that an encoded manifest names. A damaged one names none.
pub(crate) fn named_cluster(manifest: &[u8]) -> Option<u128> {
    ManifestV3::parse(manifest).ok()?.cluster_id
}

/// Returns whether `dir` has a base, a journal or a value file, whatever its manifest says.
///
/// # Errors
/// Fails if the directory cannot be listed.
pub fn has_data_files(dir: &Path) -> io::Result<bool> {
    let is_data = |name: &str| {
        base::parse_number(name).is_some()
            || journal::parse_number(name).is_some()
            || parse_file_number(name).is_some()
    };
    fs::read_dir(dir)?.try_fold(false, |found, entry| {
        Ok(found || entry?.file_name().to_str().is_some_and(is_data))
    })
}

impl Checkpoints {
    /// Verifies the manifest, the bases and the journals, and calls `pause` after each file. If one
    /// is corrupt or persistently unreadable, the next checkpoint replaces them all. Blocks on disk
    /// I/O.
    ///
    /// # Errors
    /// Returns file system errors that do not indicate damage.
    pub fn scrub(&self, mut pause: impl FnMut()) -> io::Result<()> {
        self.scrub_file(&manifest::path(&self.dir), || {
            let _commit = self.begin_commit()?;
            if self.last_position().is_discarded {
                Ok(())
            } else {
                ManifestV3::read(&self.dir).map(drop)
            }
        })?;
        let live = self.live();
        for (path, expected) in index_files(&self.dir, &live.manifest) {
            self.scrub_file(&path, || verify_file(&path, expected))?;
            pause();
        }
        Ok(())
    }

    fn scrub_file(&self, path: &Path, verify: impl Fn() -> io::Result<()>) -> io::Result<()> {
        if self.is_index_corrupt() {
            return Ok(());
        }
        match verify().or_else(|_| verify()) {
            Err(error) if is_corruption(&error) || is_media_error(&error) => {
                self.is_index_corrupt.store(true, Ordering::Relaxed);
                tracing::error!(
                    %error,
                    path = %path.display(),
                    "a checkpoint file is corrupt; rewriting it from memory"
                );
                Ok(())
            }
            verified => verified.map_err(|error| with_path(path, &error)),
        }
    }

    /// Sets the counter for [`Checkpoints::record_repair`].
    pub fn set_repair_counter(&self, counter: &IntCounter) {
        self.repairs.get_or_init(|| counter.clone());
    }

    /// Counts and logs the replacement of the corrupt `part` of the data directory.
    pub fn record_repair(&self, part: &str) {
        self.repairs.get().into_iter().for_each(IntCounter::inc);
        tracing::warn!("replaced the corrupt {part}. Check the disk");
    }

    /// Returns whether the manifest, a base or a journal is corrupt. A checkpoint then rewrites
    /// them, even if nothing was applied since the last one.
    pub fn is_index_corrupt(&self) -> bool {
        self.is_index_corrupt.load(Ordering::Relaxed)
    }
}
