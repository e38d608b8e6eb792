//! Checkpoints, the on-disk state: write-once bases, plus journals of incremental changes.
//!
//! | Entry in `state/` | Contents |
//! |---|---|
//! | `manifest` | list of the live files; see [`manifest`] |
//! | `base-00000007/` | sled directory with one key range; see [`base`] |
//! | `journal-00000042` | changes of one checkpoint; see [`journal`] |
//!
//! **A checkpoint** writes one journal with the changes that the state has recorded since the
//! previous checkpoint (see [`FrozenState`]). Only once the journal is durable is openraft notified
//! and the log purged (invariant 4).
//!
//! **Startup** reads every base, replays the journals in order, and then replays the log. Each base
//! records which journals it includes, so every change is applied exactly once.
//!
//! **Compaction.** Journals may grow to half the size of the data; see [`compaction`]. In the
//! background, one key range at a time gets a new base from a checkpoint's view, and a journal is
//! deleted once every base includes it. Checkpoints never wait for compaction. A range is at most
//! an eighth of the data, so compaction needs little extra space.
//!
//! **Write-once sled.** sled treats `sync_file_range` as durable and never syncs its side files, so
//! a power loss between two writes can tear previously intact data. It also writes to a directory
//! whenever it opens it. Data that never changes after being synced cannot be torn.
//!
//! **Crashes.** The manifest is replaced atomically, and a journal is committed by renaming it. A
//! crash at any point leaves either the old or the new state, never a mixture, and startup removes
//! obsolete files. A file in the manifest that is missing or modified is reported as corruption.
//! Loss of the entire newest journal is detected through the log, which either was purged up to
//! that journal or still has all of its entries.
//!
//! **Full disk.** A checkpoint that runs out of space removes its partial output, waits for free
//! space, and retries automatically. The log is not purged in the meantime. Any other error stops
//! the node.
//!
//! All of this runs on low-priority threads that are throttled to a 50% duty cycle, unless the next
//! checkpoint is due or the node is shutting down.

mod base;
mod base_builder;
mod compaction;
mod files;
pub(crate) mod frozen_state;
mod journal;
mod load;
mod manifest;

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use prometheus::{Histogram, IntGauge};

use crate::state::contents::{State, View};
use crate::storage::checkpoint::base_builder::{BaseBuilder, DirectoryAllocator, StagedBases};
use crate::storage::checkpoint::files::RemoveOnDrop;
use crate::storage::checkpoint::frozen_state::FrozenState;
use crate::storage::checkpoint::journal::Journal;
use crate::storage::checkpoint::manifest::{BaseV1, ManifestV2};
use crate::storage::snapshot::items::MetaV2;
use crate::storage::snapshot::{items, transfer};
use crate::threads::background;
use crate::threads::throttle::ThrottleControl;
use crate::types::raft::{LogId, SnapshotMeta, StoredMembership};

/// Interval at which a full disk is polled for free space.
const SPACE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Free space left for other writers, mainly the log, when a checkpoint retries on a full disk.
const SPACE_RESERVE_BYTES: u64 = 4 << 20;
/// Maximum wait before retrying regardless of the reported free space, which does not reflect
/// quotas.
const SPACE_WAIT_MAX: Duration = Duration::from_secs(30);

/// Log position and membership of a durable checkpoint.
#[derive(Debug)]
pub(crate) struct CheckpointPosition {
    pub(crate) last_applied: Option<LogId>,
    membership: Arc<StoredMembership>,
}

impl From<&State> for CheckpointPosition {
    fn from(state: &State) -> Self {
        Self {
            last_applied: state.last_applied,
            membership: Arc::clone(&state.membership),
        }
    }
}

impl CheckpointPosition {
    /// Returns the log index of the last included entry, or 0 if there is none.
    pub(crate) fn revision(&self) -> u64 {
        self.last_applied.map_or(0, |id| id.index)
    }

    /// Returns the metadata of a snapshot at this position.
    pub(crate) fn meta(&self) -> SnapshotMeta {
        SnapshotMeta {
            last_log_id: self.last_applied,
            last_membership: (*self.membership).clone(),
        }
    }
}

/// Writes checkpoints, one at a time.
pub(crate) struct Checkpoints {
    dir: PathBuf,
    /// Position of the last durable checkpoint. Readable without waiting for a checkpoint in
    /// progress.
    last_position: ArcSwap<CheckpointPosition>,
    /// Held for the entire time that a checkpoint is written.
    write_lock: Mutex<()>,
    /// Held during compaction.
    compaction_lock: Mutex<()>,
    /// Held only briefly, so that a snapshot can be installed while a checkpoint is written. `None`
    /// once closed.
    live_files: Mutex<Option<LiveFiles>>,
    /// View and journal number of the last checkpoint, kept while compaction needs them.
    compaction_input: Mutex<Option<(View, u64)>>,
    /// Compaction error, which the next checkpoint reports.
    compaction_error: Mutex<Option<io::Error>>,
    throttle_control: ThrottleControl,
    is_receiving: AtomicBool,
    /// Whether the last write failed because the disk was full.
    is_disk_full: AtomicBool,
    /// Whether free disk space is below the configured minimum; see [`Checkpoints::set_disk_low`].
    is_disk_low: AtomicBool,
    next_base: AtomicU32,
    /// Threads that remove obsolete files. The directory must not be reopened until they finish.
    cleanup_threads: Mutex<Vec<JoinHandle<()>>>,
    duration_seconds: Histogram,
    written_unix_seconds: IntGauge,
}

/// The live manifest and journals.
struct LiveFiles {
    manifest: ManifestV2,
    /// Journals that at least one base does not include, in order.
    journals: Vec<Journal>,
    /// State metadata as of the newest journal.
    meta: MetaV2,
}

impl LiveFiles {
    fn newest_journal(&self) -> u64 {
        self.journals
            .last()
            .map_or(0, |journal| journal.number)
            .max(self.manifest.journal)
    }
}

/// A received snapshot, stored in durable bases that are not live yet. Dropping it deletes them.
pub struct ReceivedSnapshot {
    staged: StagedBases,
    view: View,
}

impl std::fmt::Debug for ReceivedSnapshot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ReceivedSnapshot({:?})", self.view.last_applied)
    }
}

impl ReceivedSnapshot {
    /// Returns the received state.
    pub(crate) fn view(&self) -> &View {
        &self.view
    }
}

/// Guard that keeps a flag set until it is dropped.
struct FlagGuard<'a>(&'a AtomicBool);

impl<'a> FlagGuard<'a> {
    fn set(flag: &'a AtomicBool) -> Self {
        flag.store(true, Ordering::Relaxed);
        Self(flag)
    }
}

impl Drop for FlagGuard<'_> {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}

impl Drop for Checkpoints {
    fn drop(&mut self) {
        self.close();
    }
}

impl Checkpoints {
    /// Creates an empty state in `dir` unless one exists, and makes it durable, including the
    /// directory entry.
    ///
    /// # Errors
    /// Returns any file system error.
    pub(crate) fn create(dir: &Path) -> io::Result<()> {
        fs::create_dir_all(dir)?;
        if !manifest::path(dir).try_exists()? {
            write_initial(dir, &State::default())?;
        }
        dir.parent()
            .map_or(Ok(()), |parent| File::open(parent)?.sync_all())
    }

    /// Loads the state in `dir` and removes obsolete files.
    ///
    /// # Errors
    /// Returns `InvalidData`, naming the file, if a file is corrupt or missing. Other errors come
    /// from the file system.
    pub(crate) fn open(
        dir: &Path,
        duration_seconds: Histogram,
        written_unix_seconds: IntGauge,
    ) -> io::Result<(Self, View)> {
        // A killed process may have renamed a file without syncing the directory. The state loaded
        // now is treated as durable, and the log is purged up to it.
        if dir.try_exists()? {
            File::open(dir)?.sync_all()?;
        }
        let manifest = ManifestV2::read(dir)?;
        let (state, journals) = load::load(dir, &manifest)?;
        let next_base = remove_leftovers(dir, &manifest, &journals)?;
        let checkpoints = Self {
            dir: dir.to_owned(),
            last_position: ArcSwap::from_pointee(CheckpointPosition::from(&state)),
            write_lock: Mutex::default(),
            compaction_lock: Mutex::default(),
            live_files: Mutex::new(Some(LiveFiles {
                manifest,
                journals,
                meta: (&state).into(),
            })),
            compaction_input: Mutex::default(),
            compaction_error: Mutex::default(),
            throttle_control: ThrottleControl::default(),
            is_receiving: AtomicBool::new(false),
            is_disk_full: AtomicBool::new(false),
            is_disk_low: AtomicBool::new(false),
            next_base: AtomicU32::new(next_base),
            cleanup_threads: Mutex::default(),
            duration_seconds,
            written_unix_seconds,
        };
        checkpoints.record_written();
        Ok((checkpoints, Arc::new(state)))
    }

    /// Returns the position of the last durable checkpoint. Never blocks.
    pub(crate) fn last_position(&self) -> Arc<CheckpointPosition> {
        self.last_position.load_full()
    }

    /// Runs [`Checkpoints::write_blocking`] on a low-priority thread, then starts compaction if it
    /// is due.
    pub(crate) async fn write(
        self: &Arc<Self>,
        frozen: FrozenState,
    ) -> io::Result<Arc<CheckpointPosition>> {
        let checkpoints = Arc::clone(self);
        let position =
            background::run("checkpoint", move || checkpoints.write_blocking(frozen)).await?;
        if lock(&self.compaction_input).is_some() {
            let checkpoints = Arc::clone(self);
            // Compaction runs detached.
            drop(background::run("compaction", move || {
                checkpoints.compact_blocking();
                Ok(())
            }));
        }
        Ok(position)
    }

    /// Makes `frozen` durable and returns the durable position. That position is newer than
    /// `frozen` if a newer state was written or installed in the meantime, and older only if the
    /// node shuts down while the disk is full. Blocks on disk I/O, waits while the disk is full,
    /// and is throttled; see [`Checkpoints::unthrottle`].
    ///
    /// # Errors
    /// Returns any sled or file system error. The caller must stop the node.
    pub(crate) fn write_blocking(
        &self,
        mut frozen: FrozenState,
    ) -> io::Result<Arc<CheckpointPosition>> {
        let _write_guard = lock(&self.write_lock);
        if let Some(error) = lock(&self.compaction_error).take() {
            return Err(error);
        }
        self.throttle_control.resume();
        let started = Instant::now();
        loop {
            drop(self.lock_live()?);
            let last = self.last_position();
            if frozen.view.last_applied <= last.last_applied {
                return Ok(last);
            }
            let (written, bytes) = if frozen.tracks_all_changes_since(last.last_applied) {
                let temp_file = RemoveOnDrop::new(journal::temp_path(&self.dir));
                let written = self.write_journal(&mut frozen);
                (
                    written,
                    fs::metadata(temp_file.path()).map_or(0, |file| file.len()),
                )
            } else {
                tracing::info!(
                    "the changes since the last checkpoint are too large or unknown; writing a \
                     full checkpoint"
                );
                (
                    self.write_full(Arc::clone(&frozen.view)),
                    frozen.view.data_bytes,
                )
            };
            match written {
                Ok(()) => self
                    .duration_seconds
                    .observe(started.elapsed().as_secs_f64()),
                Err(error) if is_out_of_space(&error) => {
                    if !self.wait_for_space(&error, bytes) {
                        return Ok(last);
                    }
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Adds a journal with the changes since the previous one.
    fn write_journal(&self, frozen: &mut FrozenState) -> io::Result<()> {
        let bytes = journal::write(&self.dir, frozen, &self.throttle_control)?;
        let mut live = self.lock_live()?;
        let Some(live) = live.as_mut() else {
            return Err(closed_error());
        };
        if !frozen.tracks_all_changes_since(self.last_position().last_applied) {
            // A snapshot was installed in the meantime.
            return Ok(());
        }
        assert!(
            frozen.view.last_applied > self.last_position().last_applied,
            "a journal must advance the checkpoint"
        );
        let number = live.newest_journal() + 1;
        journal::commit(&self.dir, number)?;
        live.journals.push(Journal { number, bytes });
        live.meta = (&*frozen.view).into();
        self.last_position
            .store(Arc::new(CheckpointPosition::from(&*frozen.view)));
        self.record_written();
        // Always drop the previous view, because it keeps overwritten values in memory.
        *lock(&self.compaction_input) = self
            .needs_compaction(live)
            .then(|| (Arc::clone(&frozen.view), number));
        Ok(())
    }

    /// Disables throttling for the checkpoint in progress, because the next one is waiting for it.
    pub(crate) fn unthrottle(&self) {
        self.throttle_control.suspend();
    }

    /// Disables throttling for all further checkpoints, because the node is shutting down.
    pub(crate) fn unthrottle_permanently(&self) {
        self.throttle_control.disable();
    }

    /// Records whether free disk space is low. While it is, journals are compacted sooner.
    pub(crate) fn set_disk_low(&self, is_low: bool) {
        self.is_disk_low.store(is_low, Ordering::Relaxed);
    }

    /// Returns whether a snapshot is being received, which will replace the on-disk state.
    pub(crate) fn is_receiving(&self) -> bool {
        self.is_receiving.load(Ordering::Relaxed)
    }

    /// Reads a snapshot stream into bases that become live only with [`Checkpoints::install`].
    /// Blocks on the stream and the disk, and is throttled. Only one call may run at a time.
    ///
    /// # Errors
    /// Returns `InvalidData`, naming the offset, if the stream is corrupt or incomplete. No files
    /// are left behind.
    pub(crate) fn receive(&self, input: impl Read) -> io::Result<ReceivedSnapshot> {
        let _receiving = FlagGuard::set(&self.is_receiving);
        // Installing the previous snapshot may have left throttling disabled.
        self.throttle_control.resume();
        let (state, builder) = transfer::read(input, |meta| {
            BaseBuilder::new(
                self.directories(),
                &self.throttle_control,
                items::START,
                meta.data_bytes,
            )
        })?;
        Ok(ReceivedSnapshot {
            staged: builder.finish()?,
            view: Arc::new(state),
        })
    }

    /// Atomically replaces the on-disk state with a received snapshot. Returns quickly unless the
    /// disk is full.
    ///
    /// # Errors
    /// Returns any file system error.
    pub(crate) fn install(&self, snapshot: ReceivedSnapshot) -> io::Result<()> {
        self.commit(snapshot.staged, &snapshot.view)
    }

    /// Atomically replaces the on-disk state with `view`, written to new bases. Blocks on disk I/O.
    ///
    /// # Errors
    /// Returns any sled or file system error.
    pub(crate) fn write_full(&self, view: View) -> io::Result<()> {
        self.commit(
            StagedBases::from_state(self.directories(), &self.throttle_control, &view)?,
            &view,
        )
    }

    fn directories(&self) -> DirectoryAllocator<'_> {
        DirectoryAllocator {
            dir: &self.dir,
            next_number: &self.next_base,
        }
    }

    /// Replaces the on-disk state with `staged`, which durably holds `view`, unless the on-disk
    /// state is already newer.
    fn commit(&self, staged: StagedBases, view: &State) -> io::Result<()> {
        let mut live = self.lock_live()?;
        let Some(live) = live.as_mut() else {
            return Err(closed_error());
        };
        if view.last_applied < self.last_position().last_applied {
            return Ok(());
        }
        // Use a number that no journal has: a journal being written now does not belong to these
        // bases.
        let journal = live.newest_journal() + 1;
        let meta = MetaV2::from(view);
        let bases = staged.manifest_entries(journal);
        let old = self.replace_manifest(
            live,
            ManifestV2 {
                journal,
                meta: meta.clone(),
                bases,
            },
        )?;
        live.meta = meta;
        staged.persist();
        // Any write still in progress is obsolete, so let it finish quickly.
        self.throttle_control.suspend();
        self.last_position
            .store(Arc::new(CheckpointPosition::from(view)));
        self.record_written();
        let mut threads = lock(&self.cleanup_threads);
        threads.retain(|thread| !thread.is_finished());
        threads.extend(background::dispose(old));
        Ok(())
    }

    /// Makes `manifest` live and returns the files that are now obsolete.
    fn replace_manifest(
        &self,
        live: &mut LiveFiles,
        manifest: ManifestV2,
    ) -> io::Result<Vec<RemoveOnDrop>> {
        assert!(!manifest.bases.is_empty(), "a manifest must list a base");
        assert!(
            manifest.journal >= live.newest_journal(),
            "journal numbers must not be reused"
        );
        while let Err(error) = manifest.write(&self.dir) {
            if !is_out_of_space(&error) || !self.wait_for_space(&error, 0) {
                return Err(error);
            }
        }
        let old = std::mem::replace(&mut live.manifest, manifest);
        let manifest = &live.manifest;
        let is_kept = |old: &BaseV1| manifest.bases.iter().any(|base| base.number == old.number);
        let bases = old
            .bases
            .iter()
            .filter(|old| !old.files.is_empty() && !is_kept(old));
        let mut obsolete: Vec<RemoveOnDrop> = bases
            .map(|base| RemoveOnDrop::new(base::path(&self.dir, base.number)))
            .collect();
        let oldest = manifest.oldest_base().map_or(0, |base| base.journal);
        let first = live
            .journals
            .partition_point(|journal| journal.number <= oldest);
        let journals = live.journals.drain(..first);
        obsolete.extend(
            journals.map(|journal| RemoveOnDrop::new(journal::path(&self.dir, journal.number))),
        );
        Ok(obsolete)
    }

    /// Waits until `bytes` may fit on the disk. Returns `false` if the node shuts down first.
    fn wait_for_space(&self, error: &io::Error, bytes: u64) -> bool {
        if !self.is_disk_full.swap(true, Ordering::Relaxed) {
            tracing::error!(
                %error,
                "not enough disk space for a checkpoint; waiting for free space while the log \
                 keeps growing"
            );
        }
        let started = Instant::now();
        while !self.throttle_control.is_disabled() {
            // Keep waiting even if the next checkpoint is due, since that frees no space.
            self.throttle_control.resume();
            self.throttle_control.wait(SPACE_POLL_INTERVAL);
            let has_space = self
                .free_bytes()
                .is_ok_and(|free| free >= bytes.saturating_add(SPACE_RESERVE_BYTES));
            if has_space || started.elapsed() >= SPACE_WAIT_MAX {
                return true;
            }
        }
        false
    }

    fn free_bytes(&self) -> io::Result<u64> {
        let disk = rustix::fs::statvfs(&self.dir)?;
        Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
    }

    /// Waits for writes in progress and rejects all further writes.
    pub(crate) fn close(&self) {
        self.unthrottle_permanently();
        let _write_guard = lock(&self.write_lock);
        let _compaction_guard = lock(&self.compaction_lock);
        *lock(&self.compaction_input) = None;
        *lock(&self.live_files) = None;
        let threads = std::mem::take(&mut *lock(&self.cleanup_threads));
        for thread in threads {
            if thread.join().is_err() {
                tracing::error!("a thread panicked while removing obsolete checkpoint files");
            }
        }
    }

    fn record_written(&self) {
        if self.is_disk_full.swap(false, Ordering::Relaxed) {
            tracing::info!("disk space is available again; the checkpoint was written");
        }
        let now = std::time::SystemTime::now()
            .duration_since(std::time::UNIX_EPOCH)
            .unwrap_or_default();
        self.written_unix_seconds
            .set(i64::try_from(now.as_secs()).unwrap_or(i64::MAX));
    }

    /// Locks the live files. Fails if the store is closed.
    fn lock_live(&self) -> io::Result<MutexGuard<'_, Option<LiveFiles>>> {
        let live = lock(&self.live_files);
        if live.is_some() {
            Ok(live)
        } else {
            Err(closed_error())
        }
    }
}

/// Locks `mutex`, ignoring poisoning. A panic cannot leave memory ahead of the disk, because the
/// in-memory state is updated only after a write is durable.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Writes `state` as the initial state in `dir`. Everything is synced except the directory entry of
/// `dir` itself.
///
/// # Errors
/// Returns any sled or file system error.
pub(crate) fn write_initial(dir: &Path, state: &State) -> io::Result<()> {
    let directories = DirectoryAllocator {
        dir,
        next_number: &AtomicU32::new(1),
    };
    // Nothing else is running in this process yet, so do not throttle.
    let throttle_control = ThrottleControl::default();
    throttle_control.disable();
    let staged = StagedBases::from_state(directories, &throttle_control, state)?;
    ManifestV2 {
        journal: 0,
        meta: state.into(),
        bases: staged.manifest_entries(0),
    }
    .write(dir)?;
    staged.persist();
    Ok(())
}

/// Removes files left by a crash, and returns the next unused base number.
fn remove_leftovers(dir: &Path, manifest: &ManifestV2, journals: &[Journal]) -> io::Result<u32> {
    let mut next_base = 1;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let Some(name) = name.to_str() else { continue };
        let is_live = if let Some(number) = base::parse_number(name) {
            next_base = next_base.max(number.saturating_add(1));
            manifest.bases.iter().any(|base| base.number == number)
        } else if let Some(number) = journal::parse_number(name) {
            journals.iter().any(|journal| journal.number == number)
        } else {
            !name.ends_with(".new")
        };
        if !is_live {
            drop(RemoveOnDrop::new(entry.path()));
        }
    }
    Ok(next_base)
}

fn is_out_of_space(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

fn closed_error() -> io::Error {
    io::Error::other("the store is closed")
}

#[cfg(test)]
mod tests;
