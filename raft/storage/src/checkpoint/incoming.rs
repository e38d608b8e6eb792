//! The receiving side of a snapshot: stores the leader's files, loads them and makes them live.
//!
//! | Entry in `state/incoming/` | Contents |
//! |---|---|
//! | `<hash>-<bytes>` | a complete file, verified and synced |
//! | `<hash>-<bytes>.part` | the start of a file; after a power loss, its end may be wrong |
//! | `index` | the snapshot's log index |
//!
//! **Resuming.** The directory outlives a failed transfer and a restart. Files are named after
//! their contents, so the next transfer reuses them even if it is of a newer checkpoint. The
//! directory is removed once this node has a checkpoint at the snapshot's log index.
//!
//! **Installing.** Complete files are moved to unused local numbers, [verified](super::staged),
//! and loaded like a checkpoint at startup. None of them is live until the manifest is replaced, so a
//! crash at any step leaves either the old or the new state. If the disk cannot hold both, the old one
//! is [discarded](discard) first.

use std::collections::{HashMap, HashSet, VecDeque};
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use hearthdb_io::fs;
use hearthdb_io::storage_error::corruption;
use hearthdb_io::sys::{free_disk_bytes, is_disk_full_error};
use hearthdb_state::state::contents::View;
use hearthdb_state::value_log::{ValueFileV1, ValueLog};
use xxhash_rust::xxh3::Xxh3;

use crate::checkpoint::manifest::ManifestV3;
use crate::checkpoint::outgoing::{ContentId, ManifestEntry, all_files, distinct_files};
use crate::checkpoint::position::CheckpointPosition;
use crate::checkpoint::{Checkpoints, SPACE_RESERVE_BYTES, base, discard, journal, load};
use crate::disk::files::{RemoveOnDrop, hash_rest, sync_directory};
use crate::disk::space::BALLAST_BYTES;

pub(super) const DIRECTORY: &str = "incoming";
const INDEX_FILE: &str = "index";

/// Maximum number of files in a snapshot.
const FILES_MAX: usize = 1 << 20;
/// Number of bytes between syncs. A single large sync at the end would delay syncs of the log,
/// which shares the disk.
const SYNC_BYTES: u64 = 8 << 20;

/// A received file did not match its hash and was removed. The payload of an `InvalidData` error.
#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("file {index} of the snapshot does not match its checksum and will be received again")]
pub struct FileMismatch {
    /// Position of the file among the snapshot's files.
    pub index: usize,
}

/// The exclusive right to use `incoming/`. It is shared with all work in flight, so that a
/// cancelled transfer cannot interfere with the next one.
struct Reservation(Arc<AtomicBool>);

impl Drop for Reservation {
    fn drop(&mut self) {
        self.0.store(false, Ordering::SeqCst);
    }
}

/// A snapshot whose files are being received. Dropping it keeps them for the next transfer.
pub struct IncomingSnapshot {
    dir: PathBuf,
    manifest: ManifestV3,
    /// Bytes of each file that were present when the transfer began.
    offsets: Vec<u64>,
    /// Incomplete files after `current`, with their positions.
    missing: VecDeque<(usize, ContentId)>,
    /// The file that receives the next byte, or `None` if all files are complete.
    current: Option<PartialFile>,
    reservation: Arc<Reservation>,
}

struct PartialFile {
    index: usize,
    id: ContentId,
    file: Arc<File>,
    hasher: Box<Xxh3>,
    written: u64,
    unsynced: u64,
}

/// A sync of a received file, which can run while later bytes are written. Syncs must run in order.
pub struct PendingSync {
    file: Arc<File>,
    path: PathBuf,
    /// The file's final name, if it is complete and verified.
    complete_path: Option<PathBuf>,
    _reservation: Arc<Reservation>,
}

impl PendingSync {
    /// Blocks on disk I/O.
    ///
    /// # Errors
    /// Returns any file system error.
    pub fn run(self) -> io::Result<()> {
        if let Err(error) = self.file.sync_data() {
            // The kernel may have discarded the data, and a later sync would not report it.
            drop(RemoveOnDrop::new(self.path));
            return Err(error);
        }
        self.complete_path.map_or(Ok(()), |complete| fs::rename(&self.path, complete))
    }
}

impl ContentId {
    fn complete_path(self, dir: &Path) -> PathBuf {
        dir.join(format!("{:016x}-{}", self.hash, self.bytes))
    }

    fn partial_path(self, dir: &Path) -> PathBuf {
        self.complete_path(dir).with_extension("part")
    }
}

impl IncomingSnapshot {
    /// Returns, for each file, the offset from which it must be sent.
    pub fn offsets(&self) -> &[u64] {
        &self.offsets
    }

    /// Appends the next missing bytes, which may span files. Returns the syncs that are now due,
    /// all of which must run before [`Checkpoints::stage`]. Blocks on disk I/O.
    ///
    /// # Errors
    /// Returns `InvalidData` if there are too many bytes or on a [`FileMismatch`]. Other errors
    /// come from the file system. The transfer cannot continue after an error.
    pub fn write(&mut self, mut bytes: &[u8]) -> io::Result<Vec<PendingSync>> {
        let mut syncs = Vec::new();
        while !bytes.is_empty() {
            let Some(current) = &mut self.current else {
                return Err(corruption("the snapshot is longer than its manifest states"));
            };
            let room = usize::try_from(current.id.bytes - current.written).unwrap_or(usize::MAX);
            let part;
            (part, bytes) = bytes.split_at(room.min(bytes.len()));
            current.hasher.update(part);
            (&*current.file).write_all(part)?;
            current.written += part.len() as u64;
            current.unsynced += part.len() as u64;
            if current.unsynced >= SYNC_BYTES && current.written < current.id.bytes {
                current.unsynced = 0;
                syncs.push(PendingSync {
                    file: Arc::clone(&current.file),
                    path: current.id.partial_path(&self.dir),
                    complete_path: None,
                    _reservation: Arc::clone(&self.reservation),
                });
            }
            self.advance(&mut syncs)?;
        }
        Ok(syncs)
    }

    /// Verifies complete files and opens the next one, until one lacks bytes or none is left.
    fn advance(&mut self, syncs: &mut Vec<PendingSync>) -> io::Result<()> {
        loop {
            if let Some(done) = self.current.take_if(|file| file.written >= file.id.bytes) {
                let path = done.id.partial_path(&self.dir);
                if (done.written, done.hasher.digest()) != (done.id.bytes, done.id.hash) {
                    fs::remove_file(path)?;
                    let mismatch = FileMismatch { index: done.index };
                    return Err(io::Error::new(io::ErrorKind::InvalidData, mismatch));
                }
                syncs.push(PendingSync {
                    file: done.file,
                    path,
                    complete_path: Some(done.id.complete_path(&self.dir)),
                    _reservation: Arc::clone(&self.reservation),
                });
            }
            if self.current.is_some() {
                return Ok(());
            }
            let Some((index, id)) = self.missing.pop_front() else {
                return Ok(());
            };
            let mut options = OpenOptions::new();
            options.read(true).append(true).create(true);
            let mut file = fs::open_with(id.partial_path(&self.dir), &options)?;
            let mut hasher = Box::new(Xxh3::new());
            let written = match self.offsets[index] {
                0 => 0,
                _ => hash_rest(&mut file, &mut hasher)?,
            };
            self.current =
                Some(PartialFile { index, id, file: Arc::new(file), hasher, written, unsynced: 0 });
        }
    }
}

/// A complete snapshot, in durable files that are not live yet. Dropping it removes them.
pub struct StagedCheckpoint {
    /// Has local numbers for bases and value files, but still the sender's for journals.
    pub(super) manifest: ManifestV3,
    /// The base directories and value files.
    staged: Vec<RemoveOnDrop>,
    /// `incoming/`, which holds the journals. Their local numbers depend on the checkpoints that
    /// are written until the snapshot is installed.
    pub(super) incoming: RemoveOnDrop,
    _reservation: Arc<Reservation>,
}

impl StagedCheckpoint {
    /// Returns the log index of the last included entry, or 0 if there is none.
    pub fn index(&self) -> u64 {
        self.manifest.meta.last_applied.map_or(0, |id| id.index)
    }
}

/// A [`StagedCheckpoint`] that has been loaded.
pub struct ReceivedSnapshot {
    view: View,
    files: StagedCheckpoint,
}

impl std::fmt::Debug for ReceivedSnapshot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ReceivedSnapshot({:?})", self.view.last_applied)
    }
}

impl ReceivedSnapshot {
    /// Returns the received state.
    pub fn view(&self) -> &View {
        &self.view
    }
}

impl Checkpoints {
    /// Prepares to receive the files of the peer's encoded `manifest`. Keeps what earlier transfers
    /// received of them, and removes everything else in `incoming/`. Blocks on disk I/O.
    ///
    /// # Errors
    /// Returns `InvalidData` if the manifest is invalid or on a [`FileMismatch`], `StorageFull` if
    /// the files do not fit, and `WouldBlock` if the previous transfer has not ended yet. Other
    /// errors come from the file system.
    pub fn begin_receiving(&self, manifest: &[u8]) -> io::Result<IncomingSnapshot> {
        let manifest = ManifestV3::parse(manifest)?;
        let total_bytes = total_bytes(&manifest)?;
        let _incoming_guard = self.incoming_lock.lock();
        drop(self.begin_commit()?);
        if self.is_receiving.swap(true, Ordering::SeqCst) {
            let reason = "the previous snapshot is still being stored";
            return Err(io::Error::new(io::ErrorKind::WouldBlock, reason));
        }
        let reservation = Arc::new(Reservation(Arc::clone(&self.is_receiving)));
        let dir = self.dir.join(DIRECTORY);
        fs::create_dir_all(&dir)?;
        // A follower that fell behind again during a transfer already has most files.
        for file in &self.live().value_files {
            if !file.is_suspect() {
                let ValueFileV1 { hash, bytes, .. } = file.descriptor();
                // Without the link, the file is transferred. Unneeded links are removed below.
                drop(fs::hard_link(file.path(), ContentId { hash, bytes }.complete_path(&dir)));
            }
        }
        let (offsets, missing) = keep_reusable_files(&dir, &manifest)?;
        let needed =
            (total_bytes - offsets.iter().sum::<u64>()).saturating_add(SPACE_RESERVE_BYTES);
        let free = free_disk_bytes(&self.dir)?;
        if free < needed {
            let reason = format!(
                "the snapshot needs {needed} bytes of disk space, but only {free} are free; free \
                 up space in {}",
                self.dir.display()
            );
            return Err(io::Error::new(io::ErrorKind::StorageFull, reason));
        }
        let index = manifest.meta.last_applied.map_or(0, |id| id.index);
        fs::write(dir.join(INDEX_FILE), index.to_le_bytes())?;
        let mut incoming =
            IncomingSnapshot { dir, manifest, offsets, missing, current: None, reservation };
        let mut syncs = Vec::new();
        incoming.advance(&mut syncs)?;
        syncs.into_iter().try_for_each(PendingSync::run)?;
        Ok(incoming)
    }

    /// Returns whether the files of the peer's encoded `manifest` do not fit beside the current
    /// state, but would fit in its place with room for the log. Blocks on disk I/O.
    ///
    /// # Errors
    /// Returns `InvalidData` if the manifest is invalid, and any file system error.
    pub fn fits_only_in_place(&self, manifest: &[u8]) -> io::Result<bool> {
        let (total, free) =
            (total_bytes(&ManifestV3::parse(manifest)?)?, free_disk_bytes(&self.dir)?);
        let available = free.saturating_add(discard::directory_bytes(&self.dir)?);
        Ok(!self.last_position().is_discarded
            && total.saturating_add(SPACE_RESERVE_BYTES) > free
            && total.saturating_add(BALLAST_BYTES) <= available)
    }

    /// Moves a completely received snapshot to where it is loaded from. Blocks on disk I/O.
    ///
    /// # Errors
    /// Returns `UnexpectedEof`, and keeps the files, if bytes are missing. Other errors come from
    /// the file system.
    pub fn stage(&self, incoming: IncomingSnapshot) -> io::Result<StagedCheckpoint> {
        if incoming.current.is_some() {
            let reason = "the snapshot is shorter than its manifest states";
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, reason));
        }
        let _incoming_guard = self.incoming_lock.lock();
        drop(self.begin_commit()?);
        let (dir, mut manifest) = (RemoveOnDrop::new(incoming.dir), incoming.manifest);
        let staged = self.move_to_local_numbers(dir.path(), &mut manifest)?;
        Ok(StagedCheckpoint { manifest, staged, incoming: dir, _reservation: incoming.reservation })
    }

    /// Loads a snapshot, which becomes live only with [`Checkpoints::install`]. Blocks on disk I/O.
    ///
    /// # Errors
    /// Returns `InvalidData` if the files do not hold a valid state. Other errors come from the file
    /// system.
    pub fn load_received(&self, files: StagedCheckpoint) -> io::Result<ReceivedSnapshot> {
        let _incoming_guard = self.incoming_lock.lock();
        drop(self.begin_commit()?);
        let (journal_dir, values) = (files.incoming.path(), &self.value_directory);
        let state = load::load(&self.dir, journal_dir, values, &files.manifest, ValueLog::open)?;
        Ok(ReceivedSnapshot { view: Arc::new(state), files })
    }

    /// Gives the bases and value files of `manifest` unused numbers, and moves every file to where
    /// it is loaded from. Returns the new entries of the state directory.
    fn move_to_local_numbers(
        &self,
        incoming: &Path,
        manifest: &mut ManifestV3,
    ) -> io::Result<Vec<RemoveOnDrop>> {
        let mut staged = Vec::new();
        for base in &mut manifest.bases {
            base.number = 0;
            if !base.files.is_empty() {
                base.number = self.next_base.fetch_add(1, Ordering::Relaxed);
                let path = base::path(&self.dir, base.number);
                fs::create_dir(&path)?;
                staged.push(RemoveOnDrop::new(path));
            }
        }
        let base_count = staged.len();
        for file in &mut manifest.value_files {
            file.number = self.value_directory.allocate();
            staged.push(RemoveOnDrop::new(self.value_directory.path(file.number)));
        }
        let mut moved: HashMap<ContentId, PathBuf> = HashMap::new();
        for (id, entry) in all_files(manifest) {
            let target = match entry {
                ManifestEntry::Base { base, file } => {
                    let base = &manifest.bases[base];
                    base::path(&self.dir, base.number).join(&base.files[file].name)
                }
                ManifestEntry::Journal(index) => {
                    journal::path(incoming, manifest.journals[index].number)
                }
                ManifestEntry::Values(index) => {
                    let number = manifest.value_files[index].number;
                    self.value_directory.path(number)
                }
            };
            if let Some(original) = moved.get(&id) {
                // Every base has the same small configuration file.
                let mut copy = fs::create(&target)?;
                io::copy(&mut fs::open(original)?, &mut copy)?;
                copy.sync_all()?;
            } else {
                fs::rename(id.complete_path(incoming), &target)?;
                moved.insert(id, target);
            }
        }
        for directory in &staged[..base_count] {
            sync_directory(directory.path())?;
        }
        Ok(staged)
    }

    /// Atomically replaces the on-disk state with a received snapshot. Returns quickly unless the
    /// disk is full.
    ///
    /// # Errors
    /// Fails if the on-disk state is not older than the snapshot. Returns any file system error.
    pub fn install(&self, mut snapshot: ReceivedSnapshot) -> io::Result<()> {
        let mut commit = self.begin_commit()?;
        let old = self.live();
        let position = Arc::new(CheckpointPosition::from(&*snapshot.view));
        if position.last_applied <= old.position.last_applied {
            return Err(io::Error::other(format!(
                "cannot install a snapshot at log index {}: the checkpoint is at index {}",
                position.index(),
                old.position.index()
            )));
        }
        // Every base gets a higher journal number than any before, so that a compaction of the old
        // state aborts.
        let (manifest, staged) = (&mut snapshot.files.manifest, &mut snapshot.files.staged);
        let (sender_first, first) = (manifest.oldest_journal(), old.manifest.journal + 1);
        let to_local = |number: u64| number - sender_first + first;
        manifest.journal = to_local(manifest.journal);
        for base in &mut manifest.bases {
            base.journal = to_local(base.journal);
        }
        for listed in &mut manifest.journals {
            let received = journal::path(snapshot.files.incoming.path(), listed.number);
            listed.number = to_local(listed.number);
            let target = journal::path(&self.dir, listed.number);
            self.retry_while_disk_full(|| fs::rename(&received, &target))?;
            staged.push(RemoveOnDrop::new(target));
        }
        self.retry_while_disk_full(|| {
            let value_files = snapshot.view.history.log.files();
            commit.replace_manifest(manifest.clone(), Arc::clone(&position), value_files, || {
                staged.drain(..).for_each(RemoveOnDrop::persist);
            })
        })?;
        old.value_files.iter().for_each(|file| file.mark_obsolete());
        if old.position.is_discarded {
            drop(RemoveOnDrop::new(discard::path(&self.dir)));
        }
        self.finish_index_replacement(old);
        Ok(())
    }

    fn retry_while_disk_full(&self, mut write: impl FnMut() -> io::Result<()>) -> io::Result<()> {
        loop {
            match write() {
                Err(error) if is_disk_full_error(&error) && self.wait_for_space(&error) => {}
                result => return result,
            }
        }
    }

    /// Removes the files of an abandoned transfer that the checkpoint at log index `durable` has
    /// made useless.
    pub(super) fn remove_stale_incoming(&self, durable: u64) {
        let Some(_incoming_guard) = self.incoming_lock.try_lock() else {
            return;
        };
        let dir = self.dir.join(DIRECTORY);
        if self.is_receiving() || !dir.exists() {
            return;
        }
        // The file is not synced. Without it, the worst outcome is a longer transfer.
        let index = fs::read(dir.join(INDEX_FILE)).unwrap_or_default();
        if index.try_into().map_or(0, u64::from_le_bytes) <= durable {
            drop(RemoveOnDrop::new(dir));
        }
    }
}

/// Returns the disk space that the files of a peer's `manifest` take, in bytes.
fn total_bytes(manifest: &ManifestV3) -> io::Result<u64> {
    let files = all_files(manifest);
    if files.len() > FILES_MAX {
        return Err(corruption(format!(
            "the snapshot has {} files, but at most {FILES_MAX} are allowed",
            files.len()
        )));
    }
    let mut sizes = files.iter().map(|(id, _)| id.bytes);
    let total = sizes.try_fold(0, u64::checked_add);
    total.ok_or_else(|| corruption("the file sizes in the snapshot's manifest are invalid"))
}

/// The offset from which each file must be sent, and the incomplete files with their positions.
type Progress = (Vec<u64>, VecDeque<(usize, ContentId)>);

/// Removes everything in `dir` that is not part of a file of `manifest`.
fn keep_reusable_files(dir: &Path, manifest: &ManifestV3) -> io::Result<Progress> {
    let mut sizes = HashMap::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        sizes.insert(entry.path(), entry.metadata()?.len());
    }
    let (mut offsets, mut missing, mut kept) = (Vec::new(), VecDeque::new(), HashSet::new());
    for (index, (id, _)) in distinct_files(manifest).into_iter().enumerate() {
        let (complete, partial) = (id.complete_path(dir), id.partial_path(dir));
        if sizes.get(&complete) == Some(&id.bytes) {
            offsets.push(id.bytes);
            kept.insert(complete);
            continue;
        }
        let present = sizes.get(&partial).filter(|bytes| **bytes <= id.bytes);
        offsets.push(present.copied().unwrap_or(0));
        kept.extend(present.map(|_| partial));
        missing.push_back((index, id));
    }
    for path in sizes.keys().filter(|path| !kept.contains(*path)) {
        fs::remove_file(path)?;
    }
    Ok((offsets, missing))
}
