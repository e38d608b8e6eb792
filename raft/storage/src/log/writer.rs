//! The log writer thread. It writes one batch of records at a time (group commit), and syncs each
//! before starting the next.

use std::io;
use std::path::PathBuf;
use std::sync::{Arc, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use hearthdb_io::fs;
use hearthdb_io::sys::is_disk_full_error;
use hearthdb_io::threads::yielding::yield_to_others;

use crate::disk::files::sync_directory;
use crate::disk::space::Ballast;
use crate::log::segment::{Segment, write_exact};
use crate::log::segment_marker::SegmentMarker;
use crate::log::shared::SharedLog;
use crate::log::state::WriteGroup;

/// Retry interval while the disk is full.
const DISK_FULL_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Number of zero bytes preallocated beyond the last write. Within that range, an fdatasync does
/// not have to write a new file length or allocate blocks. Enough for about 3,000 puts of 300
/// bytes.
const PREALLOCATE_BYTES: u64 = 1 << 20;
/// While frames are this large on average, writing as many zeros costs more than a new file length
/// for each.
const LARGE_FRAME_BYTES: usize = 64 << 10;

/// The writer's state, including the active segment.
pub(super) struct Writer {
    pub(super) dir: PathBuf,
    pub(super) marker_path: PathBuf,
    pub(super) segment: Segment,
    pub(super) ballast: Ballast,
    /// A moving average. One small frame among large ones must not cause a megabyte of zeros.
    pub(super) frame_bytes_mean: usize,
}

impl Writer {
    /// Starts the writer and returns its thread. In a simulation, it runs as a task instead.
    pub(super) fn spawn(self, shared: Arc<SharedLog>) -> io::Result<Option<JoinHandle<()>>> {
        if hearthdb_io::simulation::is_active() {
            tokio::spawn(self.run_simulated(shared));
            return Ok(None);
        }
        std::thread::Builder::new()
            .name("raft-log".to_owned())
            .spawn(move || self.run(&shared))
            .map(Some)
    }

    /// Runs until the log is closed or a write fails.
    fn run(mut self, shared: &SharedLog) {
        let _exit_guard = WriterExitGuard(shared);
        let mut wal = shared.lock();
        let mut yielded = false;
        loop {
            let group = match wal.take_group() {
                Ok(Some(group)) => group,
                Ok(None) if wal.closing => return,
                // Yield once before sleeping. Polling again after a yield is cheaper than being
                // woken.
                Ok(None) if !yielded => {
                    drop(wal);
                    yield_to_others();
                    yielded = true;
                    wal = shared.lock();
                    continue;
                }
                Ok(None) => {
                    wal.is_writer_idle = true;
                    wal = shared.work_available.wait(wal).unwrap_or_else(PoisonError::into_inner);
                    wal.is_writer_idle = false;
                    continue;
                }
                Err(error) => return wal.fail(error),
            };
            yielded = false;
            drop(wal);
            if !self.commit_group(group, shared) {
                return;
            }
            wal = shared.lock();
        }
    }

    /// Makes `group` durable, notifies its waiters, and deletes the segments that it purges.
    /// Returns false on failure, after which no more groups may be written.
    pub(super) fn commit_group(&mut self, group: WriteGroup, shared: &SharedLog) -> bool {
        let sync_guard = shared.in_flight_sync.begin();
        let result = self
            .write(&group, shared)
            .map_err(|error| self.segment.annotate_error(group.frame.offset, &error));
        let duration = sync_guard.elapsed();
        drop(sync_guard);
        shared.fsync_seconds.observe(duration.as_secs_f64());
        if let Err(error) = &result {
            // Record the failure before notifying the waiters, so that their next calls see the
            // same error.
            shared.lock().fail(error);
        }
        let end = group.end();
        for waiter in group.waiters {
            waiter.notify(&result);
        }
        if result.is_err() {
            return false;
        }
        let mut purged_segments = Vec::new();
        {
            let mut wal = shared.lock();
            assert_eq!((end.segment, end.offset), (self.segment.number, self.segment.end));
            wal.entries.set_written(end);
            shared.in_flight_sync.set_backlog(wal.closed_groups.len());
            wal.lost = wal.lost.filter(|lost| group.state.last < Some(*lost));
            self.segment.last_index = self.segment.last_index.max(group.last_index);
            match wal.segments.back_mut() {
                Some(last) if last.number == self.segment.number => *last = self.segment.clone(),
                previous => {
                    if let Some(previous) = previous {
                        assert!(previous.number < self.segment.number);
                        previous.file_len = previous.end;
                    }
                    wal.segments.push_back(self.segment.clone());
                }
            }
            wal.recycle_buffer(group.frame.bytes);
            while let Some(purged) = group.purge_index
                && let Some(oldest) = wal.segments.front()
                && oldest.number != self.segment.number
                && oldest.last_index <= Some(purged)
            {
                let first_index = wal.entries.first_index();
                assert!(purged < first_index, "cannot delete the segment of entry {first_index}");
                let recorded = group.state.purged.map(|id| id.index);
                assert!(recorded >= Some(purged), "the purge must be durable before the deletion");
                purged_segments.extend(wal.segments.pop_front());
            }
        }
        for segment in purged_segments {
            if let Err(error) = fs::remove_file(&*segment.path) {
                tracing::warn!(
                    file = %segment.path.display(),
                    %error,
                    "failed to remove a log segment"
                );
            }
        }
        true
    }

    fn write(&mut self, group: &WriteGroup, shared: &SharedLog) -> io::Result<()> {
        // The open segment would accept the write, but the next start would not find it.
        shared.metadata.dir.check()?;
        if group.segment == self.segment.number {
            return self.append_with_metadata(group, shared);
        }
        // Creating a segment truncates the file, and recovery requires consecutive numbers.
        assert_eq!(group.segment, self.segment.number + 1);
        let next = self
            .retry_while_disk_full(shared, |writer| Segment::create(&writer.dir, group.segment))?;
        let previous = std::mem::replace(&mut self.segment, next);
        // The directory entry must be durable before anything refers to the new segment.
        sync_directory(&self.dir)?;
        self.append_with_metadata(group, shared)?;
        let marker = SegmentMarker::new(group.segment, group.frame.end());
        shared.metadata.sync_with(|| {
            self.retry_while_disk_full(shared, |writer| marker.write(&writer.marker_path))
        })?;
        // Release the unused preallocated space. This is best effort, since every frame in the
        // segment is already durable.
        if let Err(error) = previous.file.set_len(previous.end) {
            tracing::debug!(
                file = %previous.path.display(),
                %error,
                "failed to truncate unused preallocated space"
            );
        }
        Ok(())
    }

    /// A vote in the metadata may precede the log, but a position must follow it.
    fn append_with_metadata(&mut self, group: &WriteGroup, shared: &SharedLog) -> io::Result<()> {
        if group.starts_term {
            shared.metadata.update(|metadata| {
                let [old, new] = [metadata.vote, group.state.vote].map(|it| it.map(|it| it.term));
                assert!(old <= new, "cannot go back from term {old:?} to {new:?}");
                metadata.vote = group.state.vote;
            })?;
            shared.metadata.sync_with(|| self.append(group, shared))?;
        } else {
            self.append(group, shared)?;
        }
        shared.metadata.update(|metadata| {
            metadata.vote = group.state.vote;
            metadata.advance(&self.segment, group.salt, group.state.last);
        })
    }

    fn append(&mut self, group: &WriteGroup, shared: &SharedLog) -> io::Result<()> {
        assert!(group.frame.offset >= self.segment.end, "a frame must not overwrite a durable one");
        let end = group.frame.end();
        self.frame_bytes_mean = (7 * self.frame_bytes_mean + group.frame.bytes.len()) / 8;
        if end > self.segment.file_len {
            // Preallocate first so that the frame write cannot run out of space. A failed frame
            // write is never retried.
            self.retry_while_disk_full(shared, |writer| {
                if writer.frame_bytes_mean >= LARGE_FRAME_BYTES && writer.segment.allocate(end) {
                    return Ok(());
                }
                writer.segment.preallocate(end, end + PREALLOCATE_BYTES)
            })?;
        }
        write_exact(&self.segment.file, &group.frame.bytes, group.frame.offset)?;
        self.segment.end = end;
        // Simulations model power loss themselves, so skip the real sync.
        if hearthdb_io::simulation::is_active() {
            return Ok(());
        }
        self.segment.file.sync_data()
    }

    /// Retries `operation` until it no longer fails with a full disk, or until the log is closed.
    /// The ballast file is released first. `operation` must be safe to retry: it either starts over
    /// or continues writing zeros.
    fn retry_while_disk_full<T>(
        &mut self,
        shared: &SharedLog,
        mut operation: impl FnMut(&mut Self) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut is_blocked = false;
        loop {
            let error = match operation(self) {
                Err(error) if is_disk_full_error(&error) => error,
                result => {
                    if is_blocked {
                        tracing::info!("disk space is available again; log writes resumed");
                    }
                    return result;
                }
            };
            if self.ballast.release()? {
                continue;
            }
            if !std::mem::replace(&mut is_blocked, true) {
                tracing::error!(%error, "the disk is full; log writes are blocked");
            }
            let wal = shared.lock();
            if wal.closing {
                return Err(error);
            }
            drop(
                shared
                    .work_available
                    .wait_timeout(wal, DISK_FULL_RETRY_INTERVAL)
                    .unwrap_or_else(PoisonError::into_inner),
            );
        }
    }
}

/// Guard that notifies all remaining waiters when the writer exits, including on panic.
pub(super) struct WriterExitGuard<'a>(pub(super) &'a SharedLog);

impl Drop for WriterExitGuard<'_> {
    fn drop(&mut self) {
        let mut wal = self.0.lock();
        if !wal.closing {
            wal.fail("the log writer stopped");
        }
        let waiters = wal.take_waiters();
        let result = wal.check_not_failed();
        drop(wal);
        for waiter in waiters {
            waiter.notify(&result);
        }
    }
}
