//! Verifies the files of an open log, and helps to discard corrupt ones.

use std::io;

use hearthdb_io::fs::remove_if_exists;
use hearthdb_io::storage_error::{corruption, is_corruption};
use hearthdb_io::sys::is_media_error;
use hearthdb_state::types::raft::Entry;

use crate::log::segment::{self, Segment};
use crate::log::segment_marker::{self, SegmentMarker};
use crate::log::{LogStore, recovery, salvage};

impl LogStore {
    /// Verifies the segments and their marker, and calls `pause` after each segment. Returns a
    /// description of the first file that is corrupt or persistently unreadable. Blocks on disk I/O.
    ///
    /// # Errors
    /// Returns file system errors that do not indicate damage.
    pub fn scrub(&self, mut pause: impl FnMut()) -> io::Result<Option<String>> {
        // Rewriting the metadata is simpler than verifying it.
        self.sync_metadata();
        let segments = self.shared.lock().segments.clone();
        let marker_path = segment_marker::path(&self.shared.dir);
        let mut verify = || {
            if SegmentMarker::read(&marker_path)?.is_none() {
                return Err(corruption(format!("{} is missing", marker_path.display())));
            }
            segments.iter().try_for_each(|segment| self.scrub_segment(segment).map(|()| pause()))
        };
        match verify().or_else(|_| verify()) {
            Ok(()) => Ok(None),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Some(error.to_string())),
            Err(error) if is_corruption(&error) || is_media_error(&error) => {
                Ok(Some(error.to_string()))
            }
            Err(error) => Err(error),
        }
    }

    fn scrub_segment(&self, segment: &Segment) -> io::Result<()> {
        let verified = recovery::verify_segment(segment);
        let wal = self.shared.lock();
        let mut segments = wal.segments.iter();
        let Some(current) = segments.find(|other| other.number == segment.number) else {
            // The segment was purged in the meantime.
            return Ok(());
        };
        let is_newest = segments.next().is_none();
        let may_have_grown = current.end != segment.end || (is_newest && !wal.is_writer_idle);
        if verified? || may_have_grown {
            Ok(())
        } else {
            Err(segment.corruption_error(segment.end, "unexpected data after the log"))
        }
    }

    /// Waits until a read finds a damaged entry.
    pub async fn damage_found(&self) {
        self.shared.damage_found.notified().await;
    }

    /// Calls `visit` with the intact entries of the damaged segments, which precede the log because a
    /// salvage has kept them. Blocks on disk I/O.
    ///
    /// # Errors
    /// Returns any error of `visit` or of the file system.
    pub(crate) fn for_each_damaged_segment_entry(
        &self,
        visit: impl FnMut(Entry) -> io::Result<()>,
    ) -> io::Result<()> {
        salvage::for_each_entry_before(&self.shared.dir, self.first_segment_number(), visit)
    }

    /// If there are damaged segments, calls `save_values` and then removes them. Blocks on disk I/O.
    ///
    /// # Errors
    /// Returns any error of `save_values` or of the file system.
    pub fn remove_damaged_segments(
        &self,
        save_values: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        assert_eq!(self.lost_entries(), None, "the segments may hold the last copy of an entry");
        let mut files = segment::list_files(&self.shared.dir)?;
        files.split_off(&self.first_segment_number());
        if !files.is_empty() {
            save_values()?;
        }
        files.values().try_for_each(|path| remove_if_exists(path))
    }

    fn first_segment_number(&self) -> u32 {
        self.shared.lock().segments.front().map_or(0, |segment| segment.number)
    }

    /// Continues the log in a new segment and rewrites the marker. Once the log is purged up to the
    /// returned index, the earlier segments are obsolete; see [`LogStore::remove_purged_segments`].
    ///
    /// # Errors
    /// Fails if the log has failed.
    pub async fn start_new_segment(&self) -> io::Result<u64> {
        let mut last_index = 0;
        self.update_and_sync(|wal| {
            last_index = wal.last_log_id().map_or(0, |id| id.index);
            wal.corrupt_index = last_index;
            wal.close_segment()
        })
        .await?;
        Ok(last_index)
    }

    /// Removes the segments that were purged while they were still the newest.
    ///
    /// # Errors
    /// Fails if the log has failed.
    pub async fn remove_purged_segments(&self) -> io::Result<()> {
        self.update_and_sync(|wal| wal.hard_state.purged.map_or(Ok(()), |id| wal.purge(id))).await
    }
}
