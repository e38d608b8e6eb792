//! Checkpoints, the on-disk state: write-once bases, journals of incremental changes, and the files
//! of the [value log](hearthdb_state::value_log). Bases and journals store the *key index*: the current
//! record of each key.
//!
//! | Entry in `state/` | Contents |
//! |---|---|
//! | `manifest` | list of the live files; see [`manifest`] |
//! | `manifest-discarded` | replaces it while a snapshot is awaited; see [`discard`] |
//! | `base-00000007/` | sled directory with one key range; see [`base`] |
//! | `journal-00000042` | changes of one checkpoint; see [`journal`] |
//! | `values-00000009` | one segment of the value log |
//! | `incoming/` | files of a snapshot that is being received; see [`incoming`] |
//!
//! **A checkpoint** syncs the new value files, writes one journal with the changes that the state
//! has recorded since the previous checkpoint, and replaces the manifest; see [`writer`].
//! Only then is openraft notified and the log purged (invariant 4 in `architecture.md`).
//!
//! **Startup** reads every base, replays the journals in order, and then replays the log. Each base
//! records which journals it includes, so every change is applied exactly once.
//!
//! **Compaction.** Journals may grow to half the size of the key index; see [`compaction`]. In the
//! background, one key range at a time gets a new base from a checkpoint's view, and a journal is
//! deleted once every base includes it. Checkpoints never wait for compaction. A range is at most
//! an eighth of the key index, so compaction needs little extra space. A small index is also
//! compacted after its first checkpoint and at shutdown, so that sled holds it.
//!
//! **A snapshot** consists of the files of the last durable checkpoint; see [`outgoing`].
//!
//! **Write-once sled.** sled treats `sync_file_range` as durable and never syncs its blob files, so
//! a power loss between two writes can tear previously intact data. It also writes to a directory
//! whenever it opens it. Data that never changes after being synced cannot be torn.
//!
//! **Crashes.** Every change takes effect by atomically replacing the manifest; see [`commit`]. A
//! crash at any point leaves either the old or the new state, never a mixture, and startup removes
//! the files that the manifest does not list. A listed file that is missing or modified is reported
//! as corruption; see [`verify`].
//!
//! **Full disk.** A checkpoint that runs out of space removes its partial output and is
//! postponed: the next attempt writes a newer state, with the changes of both. That state includes
//! the deletes and compactions made meanwhile, and its compacted history is not written at all, so
//! deleting data makes the checkpoint fit. The log is not purged in the meantime. Any other error
//! stops the node.
//!
//! Checkpoints and compaction run on low-priority threads that are throttled to a 50% duty cycle,
//! unless the next checkpoint is due or the node is shutting down. Snapshots are never throttled.

mod base;
mod base_builder;
mod commit;
mod compaction;
mod discard;
pub mod incoming;
mod journal;
mod live_files;
pub mod load;
mod manifest;
mod open;
pub mod outgoing;
mod position;
mod staged;
pub mod verify;
mod writer;

use std::collections::HashSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, UNIX_EPOCH};

use arc_swap::ArcSwap;
use hearthdb_io::fs;
use hearthdb_io::threads::background;
use hearthdb_io::threads::throttle::ThrottleControl;
use hearthdb_state::state::contents::{State, View};
use hearthdb_state::state::dirty_set::DirtySet;
use hearthdb_state::types::raft::LogId;
use hearthdb_state::value_log::{ValueDirectory, ValueFile, parse_file_number};
use parking_lot::Mutex;
use prometheus::{Histogram, IntCounter, IntGauge};

use crate::checkpoint::base_builder::{DirectoryAllocator, StagedBases};
use crate::checkpoint::live_files::LiveFiles;
use crate::checkpoint::manifest::ManifestV3;
use crate::checkpoint::position::CheckpointPosition;

/// Interval at which a full disk is polled for free space.
const SPACE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Free space left for other writers, mainly the log, by a large checkpoint or a snapshot.
const SPACE_RESERVE_BYTES: u64 = 4 << 20;
/// A checkpoint with at most this many unwritten bytes of the value log may use all free space,
/// including that of the ballast.
pub const SMALL_CHECKPOINT_BYTES_MAX: u64 = 4 << 20;

/// Writes checkpoints, one at a time.
///
/// The locks need no poisoning. A panic cannot leave memory ahead of the disk, because the
/// in-memory state is updated only after a write is durable.
pub struct Checkpoints {
    dir: PathBuf,
    dir_guard: fs::DirGuard,
    /// See [`Checkpoints::set_cluster_id`].
    cluster_id: Option<u128>,
    value_directory: Arc<ValueDirectory>,
    /// The durable manifest and its files. Replaced only by a [`commit::Commit`].
    live_files: ArcSwap<LiveFiles>,
    /// Position of the last durable checkpoint. Readable without waiting for a checkpoint in
    /// progress.
    last_position: ArcSwap<CheckpointPosition>,
    /// Held for the entire time that a checkpoint is written. Contains the last entry and the
    /// changes of a checkpoint that was postponed because the disk was full.
    write_lock: Mutex<Option<(Option<LogId>, DirtySet)>>,
    /// Held during compaction.
    compaction_lock: Mutex<()>,
    /// Whether the manifest may still be replaced. Held only briefly, so that a snapshot can be
    /// installed while a checkpoint is written.
    is_open: Mutex<bool>,
    /// Held while `incoming/` is prepared, loaded or removed.
    incoming_lock: Mutex<()>,
    /// View and journal number of the last checkpoint, kept while compaction needs them.
    compaction_input: Mutex<Option<(View, u64)>>,
    /// Compaction error, which the next checkpoint reports.
    compaction_error: Mutex<Option<io::Error>>,
    throttle_control: ThrottleControl,
    is_receiving: Arc<AtomicBool>,
    /// Whether a live base or journal is corrupt, so that the next checkpoint must replace them.
    is_index_corrupt: Arc<AtomicBool>,
    /// Whether the last write failed because the disk was full.
    is_disk_full: AtomicBool,
    /// Whether free disk space is below the configured minimum; see [`Checkpoints::set_disk_low`].
    is_disk_low: AtomicBool,
    /// The largest size of the key index since `compact_through` was last raised.
    index_bytes_peak: AtomicU64,
    /// Compaction is due until every base includes this journal, which deleted much of the index.
    compact_through: AtomicU64,
    next_base: AtomicU32,
    /// Threads that remove obsolete files. The directory must not be reopened until they finish.
    cleanup_threads: Mutex<Vec<JoinHandle<()>>>,
    duration_seconds: Histogram,
    written_unix_seconds: IntGauge,
    repairs: OnceLock<IntCounter>,
}

impl Drop for Checkpoints {
    fn drop(&mut self) {
        self.close();
    }
}

impl Checkpoints {
    /// Returns the position of the last durable checkpoint. Never blocks.
    pub fn last_position(&self) -> Arc<CheckpointPosition> {
        self.last_position.load_full()
    }

    /// Returns the directory of the value log's files.
    pub fn value_directory(&self) -> &Arc<ValueDirectory> {
        &self.value_directory
    }

    /// Returns the durable manifest and pins its files. Never blocks.
    fn live(&self) -> Arc<LiveFiles> {
        self.live_files.load_full()
    }

    /// Cleans up after every base and journal of `old` was replaced. Call during the commit.
    fn finish_index_replacement(&self, old: Arc<LiveFiles>) {
        if self.is_index_corrupt.swap(false, Ordering::Relaxed) {
            self.record_repair("checkpoint");
        }
        // Any write still in progress is obsolete, so let it finish quickly.
        self.throttle_control.suspend();
        self.record_written();
        let view = self.compaction_input.lock().take();
        let mut threads = self.cleanup_threads.lock();
        threads.retain(|thread| !thread.is_finished());
        threads.extend(background::dispose((old, view)));
    }

    /// Durably replaces the value files `removed` with `added`, which takes the place of the first
    /// of them, and marks them obsolete. The contents of `added` must be durable. Returns `false`,
    /// and changes nothing, if `removed` is empty or one of its files is not live. Blocks on disk
    /// I/O.
    ///
    /// # Errors
    /// Returns `StorageFull` or `QuotaExceeded`, and changes nothing, if the disk is full. After
    /// any other error, `added` must be left on disk and the caller must stop the node.
    pub fn replace_value_files(
        &self,
        removed: &[Arc<ValueFile>],
        mut added: Option<Arc<ValueFile>>,
    ) -> io::Result<bool> {
        let mut commit = self.begin_commit()?;
        let live = self.live();
        // By identity, because a file that was opened before a reload has the same number.
        let mut unmatched = HashSet::<_>::from_iter(removed.iter().map(Arc::as_ptr));
        let value_files = live.value_files.iter().filter_map(|file| {
            if unmatched.remove(&Arc::as_ptr(file)) { added.take() } else { Some(Arc::clone(file)) }
        });
        let value_files = value_files.collect();
        if removed.is_empty() || !unmatched.is_empty() {
            return Ok(false);
        }
        let (manifest, position) = (live.manifest.clone(), Arc::clone(&live.position));
        commit.replace_manifest(manifest, position, value_files, || ())?;
        removed.iter().for_each(|file| file.mark_obsolete());
        Ok(true)
    }

    /// Returns the disk space of all value files, including obsolete ones that are still in use and the
    /// files of a snapshot that is being received. Blocks on disk I/O.
    ///
    /// # Errors
    /// Returns any file system error.
    pub fn value_file_bytes(&self) -> io::Result<u64> {
        let mut bytes = 0;
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            let name = entry.file_name();
            if name == incoming::DIRECTORY || name.to_str().and_then(parse_file_number).is_some() {
                bytes += discard::directory_bytes(&self.dir.join(name))?;
            }
        }
        Ok(bytes)
    }

    /// Disables throttling for the checkpoint in progress, because the next one is waiting for it.
    pub fn unthrottle(&self) {
        self.throttle_control.suspend();
    }

    /// Disables throttling for all further checkpoints, because the node is shutting down.
    pub fn unthrottle_permanently(&self) {
        self.throttle_control.disable();
    }

    /// Records whether free disk space is low. While it is, journals are compacted sooner.
    pub fn set_disk_low(&self, is_low: bool) {
        self.is_disk_low.store(is_low, Ordering::Relaxed);
    }

    /// Returns whether a snapshot is being received, which will replace the on-disk state.
    pub fn is_receiving(&self) -> bool {
        self.is_receiving.load(Ordering::Relaxed)
    }

    fn directories(&self) -> DirectoryAllocator<'_> {
        DirectoryAllocator { dir: &self.dir, next_number: &self.next_base }
    }

    /// Pauses before a write is repeated on a full disk. Returns `false` if the node shuts down.
    fn wait_for_space(&self, error: &io::Error) -> bool {
        if !self.is_disk_full.swap(true, Ordering::Relaxed) {
            tracing::error!(
                %error,
                "not enough disk space for a checkpoint; waiting for free space while the log \
                 keeps growing"
            );
        }
        // Wait even if the next checkpoint is due, since that frees no space.
        if !self.throttle_control.is_disabled() {
            std::thread::sleep(SPACE_POLL_INTERVAL);
        }
        !self.throttle_control.is_disabled()
    }

    /// Waits for writes in progress and rejects all further writes.
    pub fn close(&self) {
        self.unthrottle_permanently();
        let _write_guard = self.write_lock.lock();
        let _compaction_guard = self.compaction_lock.lock();
        let _incoming_guard = self.incoming_lock.lock();
        *self.compaction_input.lock() = None;
        *self.is_open.lock() = false;
        let threads = std::mem::take(&mut *self.cleanup_threads.lock());
        for thread in threads {
            if thread.join().is_err() {
                tracing::error!("a thread panicked while removing obsolete checkpoint files");
            }
        }
        self.value_directory.close();
    }

    fn record_written(&self) {
        if self.is_disk_full.swap(false, Ordering::Relaxed) {
            tracing::info!("disk space is available again; the checkpoint was written");
        }
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        self.written_unix_seconds.set(i64::try_from(now.as_secs()).unwrap_or(i64::MAX));
    }
}

/// Writes `state` as the initial state in `dir`, where its value files must already be. Everything
/// is synced except the directory entry of `dir` itself. A `cluster_id` needs feature level 10.
///
/// # Errors
/// Returns any sled or file system error.
pub fn write_initial(dir: &Path, state: &State, cluster_id: Option<u128>) -> io::Result<()> {
    let directories = DirectoryAllocator { dir, next_number: &AtomicU32::new(1) };
    // Nothing else is running in this process yet, so do not throttle.
    let throttle_control = ThrottleControl::default();
    throttle_control.disable();
    let staged = StagedBases::from_state(directories, &throttle_control, state)?;
    let value_files = state.history.log.files();
    let manifest = ManifestV3 {
        value_files: value_files.iter().map(|file| file.descriptor()).collect(),
        cluster_id,
        ..ManifestV3::of_bases(0, state.into(), staged.manifest_entries(0))
    };
    manifest.write(dir)?;
    staged.persist();
    Ok(())
}

#[cfg(test)]
mod tests;
