//! Checkpoints, the on-disk state: write-once bases, journals of incremental changes, and the files
//! of the [value log](hearth_state::value_log). Bases and journals store the *key index*: the current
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
//! has recorded since the previous checkpoint (see [`FrozenState`]), and replaces the manifest.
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
pub mod outgoing;
mod position;
pub mod verify;

use std::collections::HashSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, UNIX_EPOCH};

use arc_swap::ArcSwap;
use hearth_state::fs;
use hearth_state::snapshot::frozen_state::FrozenState;
use hearth_state::state::contents::{State, View};
use hearth_state::state::dirty_set::DirtySet;
use hearth_state::state::record::Record;
use hearth_state::sys::is_disk_full_error;
use hearth_state::threads::background::{self, Priority};
use hearth_state::threads::throttle::ThrottleControl;
use hearth_state::types::raft::LogId;
use hearth_state::value_log::{self, ValueDirectory, ValueFile, ValueLog};
use parking_lot::Mutex;
use prometheus::{Histogram, IntCounter, IntGauge};

use crate::checkpoint::base_builder::{DirectoryAllocator, StagedBases};
use crate::checkpoint::live_files::LiveFiles;
use crate::checkpoint::manifest::{JournalV1, ManifestV3};
use crate::checkpoint::position::CheckpointPosition;
use crate::disk::files::{RemoveOnDrop, sync_directory};
use crate::disk::space::Ballast;

/// Interval at which a full disk is polled for free space.
const SPACE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Free space left for other writers, mainly the log, by a large checkpoint or a snapshot.
const SPACE_RESERVE_BYTES: u64 = 4 << 20;
/// A checkpoint with at most this many unwritten bytes of the value log may use all free space,
/// including that of the ballast.
const SMALL_CHECKPOINT_BYTES_MAX: u64 = 4 << 20;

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
    /// Creates an empty state in `dir` unless one exists, and makes it durable, including the
    /// directory entry.
    ///
    /// # Errors
    /// Returns any file system error.
    pub fn create(dir: &Path) -> io::Result<()> {
        fs::create_dir_all(dir)?;
        if !manifest::path(dir).try_exists()? && !discard::path(dir).try_exists()? {
            write_initial(dir, &State::default(), None)?;
        }
        dir.parent().map_or(Ok(()), sync_directory)
    }

    /// Loads the state in `dir`, and deletes no data. Up to `cache_bytes` of large values are
    /// cached in memory.
    ///
    /// # Errors
    /// Reports corruption, naming the file, if a file is corrupt or missing. Other errors come
    /// from the file system.
    pub fn open(
        dir: &Path,
        cache_bytes: u64,
        duration_seconds: Histogram,
        written_unix_seconds: IntGauge,
    ) -> io::Result<(Self, View)> {
        // A killed process may have renamed a file without syncing the directory. The state loaded
        // now is treated as durable, and the log is purged up to it.
        if dir.try_exists()? {
            sync_directory(dir)?;
        }
        let (manifest, placeholder) = match discard::load(dir)? {
            Some((manifest, placeholder)) => (manifest, Some(placeholder)),
            None => (ManifestV3::read(dir)?, None),
        };
        let value_directory = ValueDirectory::new(dir, cache_bytes)?;
        let state = match placeholder {
            Some(placeholder) => placeholder,
            None => load::load(dir, dir, &value_directory, &manifest, ValueLog::open)?,
        };
        let next_base = next_base_number(dir)?;
        let position = Arc::new(CheckpointPosition::from(&state));
        let value_files = state.history.log.files();
        value_files.iter().for_each(|file| file.set_listed(true));
        let live =
            LiveFiles::new(&value_directory, manifest, Arc::clone(&position), value_files, None);
        let checkpoints = Self {
            dir: dir.to_owned(),
            dir_guard: fs::DirGuard::new(dir),
            cluster_id: None,
            value_directory,
            live_files: ArcSwap::from_pointee(live),
            index_bytes_peak: AtomicU64::new(position.index_bytes),
            compact_through: AtomicU64::new(0),
            last_position: ArcSwap::new(position),
            write_lock: Mutex::default(),
            compaction_lock: Mutex::default(),
            is_open: Mutex::new(true),
            incoming_lock: Mutex::default(),
            compaction_input: Mutex::default(),
            compaction_error: Mutex::default(),
            throttle_control: ThrottleControl::default(),
            is_receiving: Arc::default(),
            is_index_corrupt: Arc::default(),
            is_disk_full: AtomicBool::new(false),
            is_disk_low: AtomicBool::new(false),
            next_base: AtomicU32::new(next_base),
            cleanup_threads: Mutex::default(),
            duration_seconds,
            written_unix_seconds,
            repairs: OnceLock::new(),
        };
        checkpoints.record_written();
        Ok((checkpoints, Arc::new(state)))
    }

    /// Sets the cluster that new manifests name, once the feature level permits it.
    pub fn set_cluster_id(&mut self, cluster_id: u128) {
        self.cluster_id = Some(cluster_id);
    }

    /// Removes the files that the manifest does not list. Call it before the first write, and only
    /// once the node is certain to run: if the manifest is the wrong one, they are the real data.
    ///
    /// # Errors
    /// Fails if the directory cannot be listed.
    pub fn remove_leftovers(&self) -> io::Result<()> {
        remove_unlisted(&self.dir, &self.live().manifest)
    }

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

    /// Runs [`Checkpoints::write_blocking`] on another thread. Then compacts a small index at once,
    /// or starts compaction, if either is due.
    pub async fn write(
        self: &Arc<Self>,
        frozen: FrozenState,
    ) -> io::Result<Arc<CheckpointPosition>> {
        let checkpoints = Arc::clone(self);
        let write = move || {
            let is_due = checkpoints.needs_small_compaction(&frozen.view);
            let view = is_due.then(|| Arc::clone(&frozen.view));
            let position = checkpoints.write_blocking(frozen)?;
            if let Some(view) = view {
                checkpoints.compact_small_index(&view)?;
            }
            Ok(position)
        };
        // A shutdown has a timeout, and no requests to yield to.
        let priority =
            if self.throttle_control.is_disabled() { Priority::Normal } else { Priority::Low };
        let position = background::run_with_priority("checkpoint", priority, write).await?;
        if self.compaction_input.lock().is_some() {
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
    /// `frozen` if a newer state was written or installed in the meantime, and older if the disk
    /// is full or the state was discarded. The caller must then try again with the next frozen
    /// state. Blocks on disk I/O and is throttled; see [`Checkpoints::unthrottle`].
    ///
    /// # Errors
    /// Returns any sled or file system error. The caller must stop the node.
    pub(crate) fn write_blocking(
        &self,
        mut frozen: FrozenState,
    ) -> io::Result<Arc<CheckpointPosition>> {
        let mut postponed = self.write_lock.lock();
        if let Some(error) = self.compaction_error.lock().take() {
            return Err(error);
        }
        if let Some((until, earlier)) = postponed.take()
            && until == frozen.dirty.since
        {
            frozen.dirty.prepend(earlier);
        }
        self.throttle_control.resume();
        let started = Instant::now();
        // The second round finds the new checkpoint, or the snapshot that took its place.
        loop {
            drop(self.begin_commit()?);
            let last = self.last_position();
            if last.is_discarded {
                return Ok(last);
            }
            if !self.is_needed(&frozen.view, &last) {
                self.remove_stale_incoming(last.index());
                return Ok(last);
            }
            let State { keys, history, .. } = Arc::make_mut(&mut frozen.view);
            let log = &mut history.log;
            *log = log.tail(last.value_log_end);
            let garbage = if self.is_disk_full.load(Ordering::Relaxed) {
                let values =
                    || keys.iter().map(|(_, record)| record).filter_map(Record::stored_value);
                log.split_off_garbage(history.compacted_revision, values)
            } else {
                ValueLog::default()
            };
            let unwritten_bytes = log.buffered_bytes();
            let is_small = unwritten_bytes <= SMALL_CHECKPOINT_BYTES_MAX;
            let space = if is_small {
                Ok(())
            } else {
                // Partially written values would keep the space that the log needs.
                (self.value_directory).check_space(unwritten_bytes + SPACE_RESERVE_BYTES)
            };
            let written = space
                .and_then(|()| log.persist(&self.value_directory, last.value_log_end))
                .and_then(|new_files| self.write_index(&mut frozen, &last, new_files));
            match written {
                Ok(()) => {
                    garbage.mark_obsolete();
                    self.duration_seconds.observe(started.elapsed().as_secs_f64());
                }
                Err(error) if is_disk_full_error(&error) => {
                    // Deletes free no space until a checkpoint includes them. A large checkpoint
                    // would take the ballast from the log, which needs it more.
                    if is_small && let Some(data_dir) = self.dir.parent() {
                        Ballast::new(data_dir).release()?;
                    }
                    *postponed = Some((frozen.view.last_applied, frozen.dirty));
                    self.wait_for_space(&error);
                    return Ok(last);
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns whether a checkpoint of `state` would advance or repair the one at `last`.
    fn is_needed(&self, state: &State, last: &CheckpointPosition) -> bool {
        state.last_applied > last.last_applied
            || (state.last_applied == last.last_applied && self.is_index_corrupt())
    }

    /// Writes a journal or new bases, and commits them together with `new_files`.
    fn write_index(
        &self,
        frozen: &mut FrozenState,
        last: &CheckpointPosition,
        new_files: Vec<Arc<ValueFile>>,
    ) -> io::Result<()> {
        if frozen.tracks_all_changes_since(last.last_applied) && !self.is_index_corrupt() {
            let _temp_file = RemoveOnDrop::new(journal::temp_path(&self.dir));
            return self.write_journal(frozen, new_files);
        }
        tracing::info!(
            "the last checkpoint is corrupt, or the changes since are too large or unknown; \
             writing a full checkpoint"
        );
        // Do not take the remaining space from the log only to give up.
        self.value_directory.check_space(frozen.view.index_bytes())?;
        self.write_bases(&frozen.view, last, new_files)
    }

    /// Adds a journal with the changes since the previous one.
    fn write_journal(
        &self,
        frozen: &mut FrozenState,
        new_files: Vec<Arc<ValueFile>>,
    ) -> io::Result<()> {
        let (bytes, hash) = journal::write(&self.dir, frozen, &self.throttle_control)?;
        let mut commit = self.begin_commit()?;
        let live = self.live();
        if live.position.is_discarded
            || !frozen.tracks_all_changes_since(live.position.last_applied)
        {
            // A snapshot took its place in the meantime.
            return Ok(());
        }
        assert!(
            frozen.view.last_applied > live.position.last_applied,
            "a journal must advance the checkpoint"
        );
        let number = live.manifest.journal + 1;
        let file = RemoveOnDrop::new(journal::path(&self.dir, number));
        fs::rename(journal::temp_path(&self.dir), file.path())?;
        let mut manifest = live.manifest.clone();
        manifest.journal = number;
        manifest.meta = (&*frozen.view).into();
        manifest.journals.push(JournalV1 { number, bytes, hash });
        let position = Arc::new(CheckpointPosition::from(&*frozen.view));
        let value_files = live.value_files.iter().cloned().chain(new_files).collect();
        commit.replace_manifest(manifest, position, value_files, || file.persist())?;
        self.record_written();
        self.record_index_size(number);
        // Always drop the previous view, because it keeps overwritten values in memory.
        *self.compaction_input.lock() =
            self.needs_compaction().then(|| (Arc::clone(&frozen.view), number));
        Ok(())
    }

    /// Replaces all bases and journals of the checkpoint at `last` with new bases that hold `view`.
    fn write_bases(
        &self,
        view: &State,
        last: &CheckpointPosition,
        new_files: Vec<Arc<ValueFile>>,
    ) -> io::Result<()> {
        let staged = StagedBases::from_state(self.directories(), &self.throttle_control, view)?;
        let mut commit = self.begin_commit()?;
        let live = self.live();
        if !std::ptr::eq(&*live.position, last) {
            // A snapshot took its place in the meantime.
            return Ok(());
        }
        // A new number makes any compaction in progress abort.
        let journal = live.manifest.journal + 1;
        let manifest = ManifestV3::of_bases(journal, view.into(), staged.manifest_entries(journal));
        let position = Arc::new(CheckpointPosition::from(view));
        let value_files = live.value_files.iter().cloned().chain(new_files).collect();
        commit.replace_manifest(manifest, position, value_files, || staged.persist())?;
        self.finish_index_replacement(live);
        Ok(())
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
        let numbers = removed.iter().map(|file| file.descriptor().number);
        let mut unmatched: HashSet<u64> = numbers.collect();
        let value_files = live.value_files.iter().filter_map(|file| {
            if unmatched.remove(&file.descriptor().number) {
                added.take()
            } else {
                Some(Arc::clone(file))
            }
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

fn next_base_number(dir: &Path) -> io::Result<u32> {
    fs::read_dir(dir)?.try_fold(1, |next: u32, entry| {
        let number = entry?.file_name().to_str().and_then(base::parse_number);
        Ok(next.max(number.unwrap_or(0).saturating_add(1)))
    })
}

fn remove_unlisted(dir: &Path, manifest: &ManifestV3) -> io::Result<()> {
    let value_files: HashSet<u64> = manifest.value_files.iter().map(|file| file.number).collect();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        let Some(name) = name.to_str() else { continue };
        let is_live = if let Some(number) = base::parse_number(name) {
            manifest.bases.iter().any(|base| base.number == number)
        } else if let Some(number) = journal::parse_number(name) {
            manifest.journals.iter().any(|live| live.number == number)
        } else if let Some(number) = value_log::parse_file_number(name) {
            value_files.contains(&number)
        } else if entry.path() == discard::path(dir) {
            !manifest::path(dir).try_exists()?
        } else {
            !name.ends_with(".new")
        };
        if !is_live {
            drop(RemoveOnDrop::new(entry.path()));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
