//! On-disk storage for the Raft log and the vote.
//!
//! **Design.** Typed records are appended to segment files of `segment_bytes` each, using group
//! commit. At most one fdatasync is in flight. All records that arrive in the meantime are written
//! together as one *frame* and share the next fdatasync. A slower disk yields larger groups, and no
//! timer is involved. Segments are preallocated with zeros, so an fdatasync only has to write data,
//! not metadata. The position of every entry is kept in memory, along with a cache of recent
//! entries.
//!
//! | Module | Purpose |
//! |---|---|
//! | `frame` | record framing that distinguishes a torn write from corruption |
//! | `records` | record types and their encoding |
//! | `segment`, `segment_marker` | segment files, and the marker that identifies the newest one |
//! | `entries` | entry positions and the cache of recent entries |
//! | `state` | in-memory log state and the groups waiting to be written |
//! | `writer` | the thread that writes the groups |
//! | `recovery` | validation and replay of the segments at startup |
//! | `metadata` | the copies of the vote and of the log's end that are stored outside the log |
//! | `salvage`, `lost_entries` | the rewrite of a damaged log, and what it could not keep |
//! | `scrub` | validation of the segments while the log is open |
//!
//! **Invariants.**
//! - A record is reported durable only after the fdatasync that covers it has returned (design
//!   invariant 1 in `architecture.md`). Entries are readable earlier, so replication does not wait
//!   for the local disk.
//! - Votes and log records pass through a single queue in the order openraft submitted them, so
//!   they are never reordered. See openraft's `docs::protocol::io_ordering`.
//! - A failed or short write, or a failed fsync, of records is never retried. The failure is
//!   permanent: every waiter and every later call receives it, openraft stops, and the node shuts
//!   down (invariant 6 in `architecture.md`). Startup rewrites the last frame, because the previous
//!   process may have exited after such a failure. Pages that it failed to sync remain readable and
//!   are marked clean.
//! - A full disk is not a failure. Segments are preallocated with zeros. If the disk is full,
//!   appends block until space is available.
//! - Startup discards only a last frame that was torn by a crash. Any other corruption is an error
//!   that reports the file and offset (invariant 7 in `architecture.md`). The caller may then
//!   salvage the log. A frame that the metadata covers is never taken for a torn one.
//! - A missing segment is detected. Frames are numbered consecutively across segments. A log
//!   without its newest segment would merely look shorter, so the `log-newest` marker next to the
//!   directory records a segment and its durable length. The marker is written before anything in
//!   the next segment is reported durable.
//! - The log is purged only as far as openraft requests, and openraft only purges entries covered
//!   by a durable checkpoint (invariant 4 in `architecture.md`, see
//!   [`crate::checkpoint`]). A segment is deleted only after the purge record is durable.
//!
//! **Deliberate omissions.** `save_committed` does not trigger a write. Its record is included in
//! the next group, and losing it only delays applying entries after a restart. Segments are not
//! recycled, because recovery would have to distinguish old contents from new.
//!
//! **Why not `raft-log`.** That crate extends the file on every append, so each fdatasync also
//! writes the new file length. It also treats a length that points past the end of a file as a torn
//! write.

pub mod current_vote;
mod entries;
mod frame;
pub mod in_flight_sync;
pub mod lost_entries;
mod metadata;
pub mod metrics;
mod records;
mod recovery;
pub mod salvage;
mod scrub;
mod segment;
mod segment_marker;
mod shared;
pub mod simulated;
mod state;
mod writer;

use std::fmt::Debug;
use std::fs::File;
use std::io;
use std::ops::{Bound, Deref, RangeBounds};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use futures_util::{Stream, stream};
use hearthdb_io::fs;
use hearthdb_io::storage_error::corruption;
use hearthdb_io::sys::boot_id;
use hearthdb_monitoring::metrics::histogram;
use hearthdb_state::command::batch::CommandBatch;
use hearthdb_state::types::id_codec::{LogIdV1, VoteV1};
use hearthdb_state::types::raft::{Entry, LogId, Payload, StoredMembership, TypeConfig, Vote};
use openraft::OptionalSend;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use prometheus::Registry;
use rustix::fs::{FlockOperation, flock};
use xxhash_rust::xxh3::xxh3_64;

use crate::disk::files::sync_directory;
use crate::disk::lock::retry_while_locked;
use crate::disk::space::Ballast;
use crate::log::current_vote::CurrentVote;
use crate::log::entries::Position;
use crate::log::in_flight_sync::InFlightSync;
use crate::log::lost_entries::LostEntries;
use crate::log::metadata::{Freshness, MetadataFiles};
use crate::log::records::HardState;
use crate::log::segment::{Segment, write_exact};
use crate::log::segment_marker::SegmentMarker;
use crate::log::shared::SharedLog;
use crate::log::state::{Waiter, Wal};
use crate::log::writer::Writer;

/// Delay before openraft may read a damaged entry again.
const DAMAGED_READ_DELAY: Duration = Duration::from_millis(200);

/// Size limits of the log, in bytes.
#[derive(Debug, Clone)]
pub struct LogOptions {
    /// Size at which a segment is closed and a new one started. Disk space is reclaimed one segment
    /// at a time.
    pub segment_bytes: u64,
    /// Maximum size of the cache of recent entries, not counting entries that have not been written
    /// yet.
    pub cache_bytes_max: u64,
    /// Maximum size of one read for replication or apply. A single larger entry is still returned.
    pub read_bytes_max: u64,
}

impl Default for LogOptions {
    fn default() -> Self {
        // A short simulation must start new segments, and read entries from disk.
        if hearthdb_io::simulation::is_active() {
            return Self {
                segment_bytes: 64 << 10,
                cache_bytes_max: 16 << 10,
                read_bytes_max: 8 << 10,
            };
        }
        Self { segment_bytes: 32 << 20, cache_bytes_max: 8 << 20, read_bytes_max: 1 << 20 }
    }
}

/// The log storage for openraft. Clones serve as log readers. Dropping the last clone closes the
/// files and releases the directory lock.
#[derive(Clone)]
pub struct LogStore {
    shared: Arc<LogStoreInner>,
}

/// State owned jointly by all clones of [`LogStore`]. The writer thread only holds the inner
/// `shared`.
struct LogStoreInner {
    shared: Arc<SharedLog>,
    dir: PathBuf,
    writer: Option<JoinHandle<()>>,
    /// Directory lock that keeps other processes, and earlier instances in this process, from
    /// writing the files.
    _lock: File,
}

impl Deref for LogStoreInner {
    type Target = SharedLog;

    fn deref(&self) -> &SharedLog {
        &self.shared
    }
}

impl Drop for LogStoreInner {
    fn drop(&mut self) {
        self.shared.lock().closing = true;
        self.shared.work_available.notify_one();
        if let Some(writer) = self.writer.take()
            && writer.join().is_err()
        {
            tracing::error!("the log writer thread panicked");
        }
    }
}

impl LogStore {
    /// Forgets how far the log is committed, so that Raft replays nothing until a leader tells it.
    pub fn forget_committed(&self) {
        self.shared.lock().hard_state.committed = None;
    }

    /// Creates an empty log in `dir` unless one already exists. The directory must exist.
    ///
    /// # Errors
    /// Returns any file system error.
    pub fn create(dir: &Path) -> io::Result<()> {
        let marker_path = segment_marker::path(dir);
        if SegmentMarker::read(&marker_path)?.is_some() {
            return Ok(());
        }
        let _lock = lock_dir(dir)?;
        // Existing segments belong either to a log that lost its marker, or to an attempt that
        // crashed before writing the marker. The latter leaves only an empty first segment. `open`
        // distinguishes the two cases.
        let files = segment::list_files(dir)?;
        let newest = files.keys().next_back().copied().unwrap_or(1);
        let is_uninitialized = files
            .values()
            .try_fold(true, |all, path| Ok::<_, io::Error>(all && is_all_zeros(path)?))?;
        if is_uninitialized {
            let segment = Segment::create(dir, 1)?;
            write_exact(&segment.file, &state::initial_frame()?.bytes, 0)?;
        }
        segment::sync_all(dir)?;
        SegmentMarker { segment: newest, durable_end: 0 }.write(&marker_path)
    }

    /// Opens the log in `dir`, discarding a torn last write.
    ///
    /// # Errors
    /// Reports corruption if a record is corrupt or a file is missing, or any file system error.
    pub fn open(dir: &Path, options: &LogOptions, registry: &Registry) -> io::Result<Self> {
        let lock = match lock_dir(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(corruption("the directory is missing"));
            }
            lock => lock?,
        };
        let marker_path = segment_marker::path(dir);
        let recovered = recovery::recover(dir, &marker_path, options.cache_bytes_max)?;
        // A killed process may have left unsynced writes, and openraft treats everything it reads
        // now as durable. The removal of a torn frame must also be durable before its space is
        // reused.
        segment::sync_all(dir)?;
        let segment = recovered.newest_segment.clone();
        // The marker may still point to the previous segment, and its offset is stale.
        SegmentMarker::new(segment.number, segment.end).write(&marker_path)?;

        let buckets =
            prometheus::exponential_buckets(0.000_05, 2.0, 18).map_err(io::Error::other)?;
        let fsync_seconds = histogram(
            registry,
            "hearth_raft_fsync_duration_seconds",
            "Time from submitting a group of log records to the disk until fdatasync returns.",
            buckets,
        )
        .map_err(io::Error::other)?;

        let mut metadata = recovered.metadata.clone();
        let mut wal = Wal::new(recovered, options.segment_bytes)?;
        if let Some(vote) = metadata.vote.filter(|vote| Some(*vote) > wal.hard_state.vote) {
            wal.save_vote(vote)?;
        }
        metadata.vote = wal.hard_state.vote;
        metadata.freshness = boot_id().map_or(Freshness::Periodic, Freshness::DuringBoot);
        let current_vote = Arc::new(CurrentVote::new(wal.hard_state.vote));
        let shared = Arc::new(SharedLog {
            wal: Mutex::new(wal),
            metadata: MetadataFiles::store(dir, metadata)?,
            damage_found: Default::default(),
            work_available: Condvar::new(),
            read_bytes_max: options.read_bytes_max,
            fsync_seconds,
            in_flight_sync: Arc::default(),
            current_vote,
        });
        let ballast = Ballast::new(dir.parent().unwrap_or(dir));
        let writer =
            Writer { dir: dir.to_owned(), marker_path, segment, ballast, frame_bytes_mean: 0 };
        let writer = writer.spawn(Arc::clone(&shared))?;
        Ok(Self {
            shared: Arc::new(LogStoreInner { shared, dir: dir.to_owned(), writer, _lock: lock }),
        })
    }

    /// Returns the last membership among the entries of the closed log in `dir`. Modifies nothing.
    ///
    /// # Errors
    /// See [`LogStore::open`].
    pub fn stored_membership(dir: &Path) -> io::Result<Option<StoredMembership>> {
        let (log, _) = recovery::read(dir, &segment_marker::path(dir), 0)?;
        let indexes = (log.entries.first_index()..log.entries.next_index()).rev();
        for index in indexes.filter(|index| log.entries.command_log_id(*index).is_none()) {
            let entry = log.entries.lookup(index, index + 1, 0, &log.segments).read()?.pop();
            if let Some(Entry { log_id, payload: Payload::Membership(membership) }) = entry {
                return Ok(Some(StoredMembership::new(Some(log_id), membership)));
            }
        }
        Ok(None)
    }

    /// Rewrites a damaged log so that it can be opened. Check [`LogStore::lost_entries`] afterwards.
    ///
    /// # Errors
    /// Reports corruption if the vote is lost, a newer version if one wrote the log, or any file
    /// system error.
    pub fn salvage(dir: &Path, checkpoint: salvage::CheckpointEnd) -> io::Result<()> {
        fs::create_dir_all(dir)?;
        dir.parent().map_or(Ok(()), sync_directory)?;
        let _lock = lock_dir(dir)?;
        salvage::rewrite(dir, checkpoint)
    }

    /// Returns the entries that this node may have acknowledged and no longer has.
    pub fn lost_entries(&self) -> Option<LostEntries> {
        let wal = self.shared.lock();
        Some(LostEntries { last: wal.lost?, first_index: wal.entries.next_index() })
    }

    /// Makes the metadata durable, or fails the log. Blocks on disk I/O.
    pub fn sync_metadata(&self) {
        if self.failure().is_none()
            && let Err(error) = self.shared.metadata.sync()
        {
            self.shared.lock().fail(format!("failed to sync the log metadata: {error}"));
        }
    }

    /// Records that the node acknowledges nothing further, so that the metadata stays exact after a
    /// reboot. Raft must have stopped. Blocks on disk I/O.
    pub fn mark_closed(&self) -> io::Result<()> {
        self.shared.lock().check_not_failed()?;
        self.shared.metadata.dir.check()?;
        self.shared.metadata.update(|metadata| metadata.freshness = Freshness::Closed)?;
        self.shared.metadata.sync()
    }

    /// Returns the number of record groups synced so far.
    pub fn synced_group_count(&self) -> u64 {
        self.shared.fsync_seconds.get_sample_count()
    }

    /// Returns whether nothing has ever been written to the log.
    pub fn is_empty(&self) -> bool {
        let wal = self.shared.lock();
        wal.hard_state.vote.is_none() && wal.last_log_id().is_none()
    }

    /// Returns the ID of the last purged entry.
    pub fn last_purged_log_id(&self) -> Option<LogId> {
        self.shared.lock().hard_state.purged.map(LogId::from)
    }

    /// Returns the ID of the last entry, even if it is not durable yet or was purged.
    pub fn last_log_id(&self) -> Option<LogIdV1> {
        self.shared.lock().last_log_id()
    }

    /// Returns the size of the log on disk, in bytes.
    pub fn disk_bytes(&self) -> u64 {
        self.shared.lock().segments.iter().map(|segment| segment.file_len).sum()
    }

    /// Returns the index up to which the log must be purged for the remaining written entries to
    /// be intact and fit in `bytes_max`. If they already do, that is the last purged index, or 0.
    pub fn purge_index_for_size(&self, bytes_max: u64) -> u64 {
        let wal = self.shared.lock();
        let mut remaining = bytes_max;
        let oldest_retained = wal.segments.iter().rev().find_map(|segment| {
            let offset = segment.end.checked_sub(remaining);
            remaining = remaining.saturating_sub(segment.end);
            Some(Position { segment: segment.number, offset: offset? })
        });
        oldest_retained
            .map_or(wal.entries.first_index(), |position| wal.entries.first_index_from(position))
            .saturating_sub(1)
            .max(wal.corrupt_index)
    }

    /// Records whether free disk space is low. While it is, segments are smaller.
    pub fn set_disk_low(&self, is_low: bool) {
        self.shared.lock().is_disk_low = is_low;
    }

    /// Makes the log continue a checkpoint that ends with the committed entry `last_applied`, which
    /// must not precede the last purged one. A log without that entry is emptied, because each of
    /// its entries is either in the checkpoint or can never be committed.
    ///
    /// # Errors
    /// Returns any error from reading or writing the log.
    pub async fn continue_from(&self, last_applied: LogId) -> io::Result<()> {
        let entries = self.read(last_applied.index, last_applied.index + 1, u64::MAX)?;
        let found = entries.first().map(|entry| entry.log_id);
        if found.or(self.last_purged_log_id()) == Some(last_applied) {
            return Ok(());
        }
        // One frame holds both records, so a crash cannot leave the log merely shorter.
        self.update_and_sync(|wal| {
            wal.truncate(wal.entries.first_index())?;
            wal.purge(last_applied.into())
        })
        .await
    }

    /// Returns the error that permanently stopped writes, if any.
    pub fn failure(&self) -> Option<String> {
        self.shared.lock().check_not_failed().err().map(|error| error.to_string())
    }

    /// Returns the tracker of in-flight fdatasync calls.
    pub fn in_flight_sync(&self) -> Arc<InFlightSync> {
        Arc::clone(&self.shared.in_flight_sync)
    }

    /// Returns a handle to this node's current vote.
    pub fn current_vote(&self) -> Arc<CurrentVote> {
        Arc::clone(&self.shared.current_vote)
    }

    /// Applies `change` to the log and waits until it and all earlier changes are durable.
    async fn update_and_sync(
        &self,
        change: impl FnOnce(&mut Wal) -> io::Result<()>,
    ) -> io::Result<()> {
        let (done, durable) = tokio::sync::oneshot::channel();
        self.shared.update(|wal| {
            change(wal)?;
            wal.add_waiter(Waiter::Signal(done));
            Ok(())
        })?;
        durable.await.map_err(|_| io::Error::other("the log writer stopped")).flatten()
    }

    /// Returns the ID of the entry at `index`, unless that is purged or after the last entry.
    pub fn log_id(&self, index: u64) -> Option<LogIdV1> {
        self.shared.lock().entries.log_id(index)
    }

    /// Returns the ID and a hash of the last retained entry up to `index` that holds commands. Blocks
    /// on disk I/O.
    ///
    /// # Errors
    /// Fails if that entry is corrupt or unreadable.
    pub fn hash_commands(&self, index: u64) -> io::Result<Option<(LogIdV1, u64)>> {
        let found = {
            let entries = &self.shared.lock().entries;
            let end = entries.next_index().min(index.saturating_add(1));
            (entries.first_index()..end).rev().find_map(|index| entries.command_log_id(index))
        };
        let Some(LogIdV1 { index, .. }) = found else { return Ok(None) };
        Ok(self.read(index, index + 1, 0)?.pop().and_then(|entry| match entry.payload {
            Payload::Normal(batch) => Some((entry.log_id.into(), xxh3_64(batch.bytes()))),
            _ => None,
        }))
    }

    /// Reads a limited number of the entries with `from <= index < to`.
    ///
    /// # Errors
    /// Fails if the first one is corrupt or unreadable.
    pub fn read_piece(&self, from: u64, to: u64) -> io::Result<Vec<Entry>> {
        self.read(from, to, self.shared.read_bytes_max).or_else(|_| {
            self.shared.damage_found.notify_one();
            self.read(from, to, 0)
        })
    }

    /// Reads the entries with `from <= index < to`, up to `bytes_max` bytes but at least one entry.
    pub fn read(&self, from: u64, to: u64, bytes_max: u64) -> io::Result<Vec<Entry>> {
        let found = {
            let wal = self.shared.lock();
            wal.entries.lookup(from, to, bytes_max, &wal.segments)
        };
        found.read()
    }
}

/// Locks the directory, waiting for a previous owner that is still shutting down.
fn lock_dir(dir: &Path) -> io::Result<File> {
    let lock = fs::open(dir)?;
    retry_while_locked(|| Ok(flock(&lock, FlockOperation::NonBlockingLockExclusive)?))?;
    Ok(lock)
}

/// Returns whether the file contains only zeros.
fn is_all_zeros(path: &Path) -> io::Result<bool> {
    Ok(fs::read(path)?.iter().all(|byte| *byte == 0))
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<Entry>>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (from, to) = bounds(&range);
        self.read(from, to, u64::MAX)
    }

    /// Reads entries for a follower. openraft 0.10.2 stops at a read error but repeats an empty read,
    /// so a damaged entry is withheld until the scrub has replaced it with a checkpoint.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let committed_index = || self.shared.lock().hard_state.committed.map(|id| id.index);
        match self.read_piece(start, end) {
            Err(error) if Some(start) <= committed_index() => {
                tracing::warn!(%error, "cannot read a log entry for a follower");
                tokio::time::sleep(DAMAGED_READ_DELAY).await;
                Ok(Vec::new())
            }
            read => read,
        }
    }

    /// Returns the entries to apply, with [`CommandBatch::UNREAD`] in place of their commands, which
    /// the state machine reads in pieces. openraft 0.10.2 collects this stream before it applies
    /// anything (`core/sm/worker/reader.rs`), and the unapplied log can be larger than memory.
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = io::Result<Entry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (from, to) = bounds(&range);
        let to = to.min(self.shared.lock().entries.next_index());
        stream::iter((from..to).filter_map(move |index| {
            let Some(log_id) = self.shared.lock().entries.command_log_id(index) else {
                return self.read(index, index + 1, 0).map(|mut entries| entries.pop()).transpose();
            };
            Some(Ok(Entry {
                log_id: log_id.into(),
                payload: Payload::Normal(CommandBatch::UNREAD),
            }))
        }))
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.shared.lock().hard_state.vote.map(Vote::from))
    }
}

/// Converts `range` to half-open bounds.
fn bounds(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(index) => *index,
        Bound::Excluded(index) => index.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let to = match range.end_bound() {
        Bound::Included(index) => index.saturating_add(1),
        Bound::Excluded(index) => *index,
        Bound::Unbounded => u64::MAX,
    };
    (from, to.max(from))
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let wal = self.shared.lock();
        Ok(LogState {
            last_purged_log_id: wal.hard_state.purged.map(LogId::from),
            last_log_id: wal.last_log_id().map(LogId::from),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let vote = VoteV1::from(*vote);
        self.update_and_sync(|wal| {
            let previous = wal.hard_state.vote.filter(|previous| previous.term > 0);
            assert!(previous <= Some(vote), "cannot replace {previous:?} with {vote:?}");
            // Publish the vote before it can take effect.
            self.shared.current_vote.set(vote);
            wal.save_vote(vote)
        })
        .await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        let mut wal = self.shared.lock();
        wal.check_not_failed()?;
        // After installing a snapshot, openraft may commit past the end of the local log. In that
        // case the state machine itself records the progress.
        if let Some(committed) = committed.map(LogIdV1::from)
            && wal.last_log_id() >= Some(committed)
        {
            wal.save_committed(committed);
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.shared.lock().hard_state.committed.map(LogId::from))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        self.shared.update(|wal| {
            entries.into_iter().try_for_each(|entry| wal.append(entry))?;
            wal.add_waiter(Waiter::Raft(callback));
            Ok(())
        })
    }

    /// Waits until the truncation is durable. A later append would also sync it, but the next
    /// operation may be a snapshot install, which bypasses the log. A node cannot start if it has
    /// the snapshot on disk while the log still holds conflicting entries.
    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        let next = last_log_id.map_or(0, |id| id.index + 1);
        let nothing_to_truncate = self.shared.lock().entries.next_index() <= next;
        if nothing_to_truncate {
            return Ok(());
        }
        let HardState { committed, purged, .. } = self.shared.lock().hard_state;
        let committed_index = committed.max(purged).map(|id| id.index);
        assert!(committed_index < Some(next), "cannot truncate the committed entry {next}");
        self.update_and_sync(|wal| wal.truncate(next)).await
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        self.shared.update(|wal| wal.purge(log_id.into()))
    }
}

#[cfg(test)]
mod tests;
