//! The sending side of a snapshot: the files of a durable checkpoint, read as they are.
//!
//! Both sides derive the same list of files from the manifest; see [`distinct_files`]. A file is
//! identified by its contents, because its name is local to each node. The sender computes no
//! hashes unless the receiver rejects a file.

use std::collections::HashSet;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use hearthdb_io::fs;
use hearthdb_io::storage_error::{corruption, is_malformed, with_path};
use hearthdb_io::sys::is_media_error;
use hearthdb_io::threads::background;
use hearthdb_state::types::raft::SnapshotMeta;
use hearthdb_state::value_log::ValueFile;

use crate::checkpoint::live_files::LiveFiles;
use crate::checkpoint::manifest::ManifestV3;
use crate::checkpoint::{Checkpoints, base, journal};
use crate::disk::files::{MANIFEST_MISMATCH, hash_file};

/// Identifies the contents of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct ContentId {
    /// 64-bit XXH3 hash.
    pub(super) hash: u64,
    pub(super) bytes: u64,
}

/// The entry of a manifest that lists a file, as indexes into its lists.
#[derive(Debug, Clone, Copy)]
pub(super) enum ManifestEntry {
    Base { base: usize, file: usize },
    Journal(usize),
    Values(usize),
}

/// Returns every file that `manifest` lists. Several may have the same contents.
pub(super) fn all_files(manifest: &ManifestV3) -> Vec<(ContentId, ManifestEntry)> {
    let mut all = Vec::new();
    let mut add = |hash, bytes, entry| all.push((ContentId { hash, bytes }, entry));
    // Value files come first, because they are the most likely to be part of a later checkpoint.
    for (index, file) in manifest.value_files.iter().enumerate() {
        add(file.hash, file.bytes, ManifestEntry::Values(index));
    }
    for (base, listed) in manifest.bases.iter().enumerate() {
        for (file, listed) in listed.files.iter().enumerate() {
            add(listed.hash, listed.bytes, ManifestEntry::Base { base, file });
        }
    }
    for (index, journal) in manifest.journals.iter().enumerate() {
        add(journal.hash, journal.bytes, ManifestEntry::Journal(index));
    }
    all
}

/// Returns the files of a snapshot in the order in which they are sent. Equal contents are sent
/// only once.
pub(super) fn distinct_files(manifest: &ManifestV3) -> Vec<(ContentId, ManifestEntry)> {
    let (mut files, mut seen) = (all_files(manifest), HashSet::new());
    files.retain(|(id, _)| seen.insert(*id));
    files
}

/// A durable checkpoint whose files are not removed while this exists.
pub struct PinnedCheckpoint {
    dir: PathBuf,
    live: Arc<LiveFiles>,
    is_index_corrupt: Arc<AtomicBool>,
}

impl std::fmt::Debug for PinnedCheckpoint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "PinnedCheckpoint({:?})", self.live.position.last_applied)
    }
}

impl Checkpoints {
    /// Pins the last durable checkpoint. Never blocks.
    pub fn pin(&self) -> PinnedCheckpoint {
        PinnedCheckpoint {
            dir: self.dir.clone(),
            live: self.live(),
            is_index_corrupt: Arc::clone(&self.is_index_corrupt),
        }
    }
}

impl PinnedCheckpoint {
    pub fn meta(&self) -> SnapshotMeta {
        self.live.position.meta()
    }

    /// Returns the encoded manifest, for [`Checkpoints::begin_receiving`].
    ///
    /// # Errors
    /// Fails while a corrupt base or journal has not been rewritten, or if the state was discarded.
    pub fn manifest(&self) -> io::Result<Vec<u8>> {
        if self.is_index_corrupt.load(Ordering::Relaxed) {
            let reason = "a checkpoint file is corrupt and is being rewritten";
            return Err(io::Error::other(reason));
        }
        if self.live.position.is_discarded {
            return Err(io::Error::other("this node has discarded its state"));
        }
        self.live.manifest.to_bytes()
    }

    /// Returns the files to send, in order.
    pub fn into_files(self) -> OutgoingFiles {
        let (dir, live) = (&self.dir, &self.live);
        let manifest = &live.manifest;
        let files = distinct_files(manifest).into_iter().map(|(id, entry)| {
            let (path, value_file) = match entry {
                ManifestEntry::Base { base, file } => {
                    let base = &manifest.bases[base];
                    let path = base::path(dir, base.number).join(&base.files[file].name);
                    (path, None)
                }
                ManifestEntry::Journal(index) => {
                    (journal::path(dir, manifest.journals[index].number), None)
                }
                ManifestEntry::Values(index) => {
                    let file = &live.value_files[index];
                    (file.path().to_owned(), Some(Arc::clone(file)))
                }
            };
            OutgoingFile { id, path, value_file }
        });
        OutgoingFiles {
            files: files.collect(),
            is_index_corrupt: self.is_index_corrupt,
            live: Some(self.live),
        }
    }
}

/// The pinned files of a snapshot that is being sent.
pub struct OutgoingFiles {
    files: Vec<OutgoingFile>,
    is_index_corrupt: Arc<AtomicBool>,
    /// `None` only during drop.
    live: Option<Arc<LiveFiles>>,
}

struct OutgoingFile {
    id: ContentId,
    path: PathBuf,
    value_file: Option<Arc<ValueFile>>,
}

impl Drop for OutgoingFiles {
    fn drop(&mut self) {
        self.files.clear();
        // The last pin removes the files that became obsolete during the transfer, which is slow.
        if let Some(live) = self.live.take().and_then(Arc::into_inner) {
            drop(background::dispose(live));
        }
    }
}

impl OutgoingFiles {
    /// Returns the size of each file in bytes.
    pub fn sizes(&self) -> impl Iterator<Item = u64> {
        self.files.iter().map(|file| file.id.bytes)
    }

    /// Fills `buffer` from file `index`, starting at `offset`. Blocks on disk I/O.
    ///
    /// # Errors
    /// Returns any file system error. A missing, truncated or unreadable file is also reported as
    /// corrupt.
    pub fn read(&self, index: usize, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let file = self.file(index)?;
        let read = fs::open(&file.path).and_then(|input| input.read_exact_at(buffer, offset));
        read.map_err(|error| self.handle_read_error(file, error))
    }

    /// Checks file `index` against its hash, and reports it if it is corrupt: a value file is
    /// repaired, and a base or journal is replaced by the next checkpoint. Blocks on
    /// disk I/O.
    ///
    /// # Errors
    /// Reports corruption, naming the file, if it is corrupt. Other errors come from the file
    /// system.
    pub fn verify(&self, index: usize) -> io::Result<()> {
        let file = self.file(index)?;
        let expected = (file.id.bytes, file.id.hash);
        let verified = hash_file(&file.path).and_then(|found| {
            if found == expected { Ok(()) } else { Err(corruption(MANIFEST_MISMATCH)) }
        });
        verified.map_err(|error| self.handle_read_error(file, error))
    }

    fn file(&self, index: usize) -> io::Result<&OutgoingFile> {
        let unknown = || io::Error::other(format!("the snapshot has no file {index}"));
        self.files.get(index).ok_or_else(unknown)
    }

    fn handle_read_error(&self, file: &OutgoingFile, error: io::Error) -> io::Error {
        if is_malformed(&error) || error.kind() == io::ErrorKind::NotFound || is_media_error(&error)
        {
            if let Some(value_file) = &file.value_file {
                return value_file.report_damage(with_path(&file.path, &error));
            } else if !self.is_index_corrupt.swap(true, Ordering::Relaxed) {
                tracing::error!(
                    %error,
                    path = %file.path.display(),
                    "a checkpoint file is corrupt; the next checkpoint rewrites it from memory"
                );
            }
        }
        with_path(&file.path, &error)
    }
}
