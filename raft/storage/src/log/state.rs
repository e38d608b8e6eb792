//! The in-memory log state and the record groups waiting to be written.

use std::collections::VecDeque;
use std::io;

use hearthdb_state::types::id_codec::{LogIdV1, VoteV1};
use hearthdb_state::types::raft::{Entry, TypeConfig};
use openraft::storage::IOFlushed;

use crate::log::entries::{EntryIndex, Position};
use crate::log::frame::Frame;
use crate::log::records::{HardState, PriorStateV1};
use crate::log::recovery::RecoveredLog;
use crate::log::segment::{Preamble, Segment};
use crate::log::{frame, records};

/// Size at which a frame stops accepting records. Reading a frame requires as much memory as its
/// size.
pub(super) const FRAME_BYTES_MAX: usize = 4 << 20;

/// Segment size while disk space is low. A purge cannot free any part of the newest segment.
const LOW_DISK_SEGMENT_BYTES: u64 = 2 << 20;

/// Maximum capacity of a frame buffer that is kept for reuse.
const SPARE_BUFFER_BYTES_MAX: usize = 256 << 10;

/// A callback or channel that is notified when a group is durable.
pub(super) enum Waiter {
    Raft(IOFlushed<TypeConfig>),
    Signal(tokio::sync::oneshot::Sender<io::Result<()>>),
}

impl Waiter {
    pub(super) fn notify(self, result: &io::Result<()>) {
        let result = match result {
            Ok(()) => Ok(()),
            Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
        };
        match self {
            Waiter::Raft(flushed) => flushed.io_completed(result),
            // If the receiver was dropped, nothing depends on the result.
            Waiter::Signal(done) => drop(done.send(result)),
        }
    }
}

/// The unit of group commit: one frame, plus the actions to take once it is durable.
pub(super) struct WriteGroup {
    pub(super) segment: u32,
    pub(super) salt: u32,
    pub(super) frame: Frame,
    pub(super) waiters: Vec<Waiter>,
    /// Highest index of any entry in the group.
    pub(super) last_index: Option<u64>,
    /// Index up to which this group purges the log.
    pub(super) purge_index: Option<u64>,
    /// The log state after this group. It is set when the group is closed.
    pub(super) state: PriorStateV1,
    /// Whether the group has a vote for a new term.
    pub(super) starts_term: bool,
}

impl WriteGroup {
    fn new(segment: u32, salt: u32, frame: Frame) -> Self {
        Self {
            segment,
            salt,
            frame,
            waiters: Vec::new(),
            last_index: None,
            purge_index: None,
            state: PriorStateV1::default(),
            starts_term: false,
        }
    }

    /// Returns the current end position of the group's frame.
    pub(super) fn end(&self) -> Position {
        Position { segment: self.segment, offset: self.frame.end() }
    }
}

/// The in-memory log state. Guarded by a single std mutex that is never held during I/O.
pub(super) struct Wal {
    pub(super) hard_state: HardState,
    pub(super) entries: EntryIndex,
    /// Segments, oldest first. The last one receives writes.
    pub(super) segments: VecDeque<Segment>,
    /// The last lost entry, until the durable log reaches it.
    pub(super) lost: Option<LogIdV1>,
    /// The last index in the segments that the scrub has found corrupt, or 0.
    pub(super) corrupt_index: u64,
    /// Whether the committed log ID has yet to be written. It is included in the next group.
    is_committed_dirty: bool,
    /// The group that accepts new records.
    open_group: WriteGroup,
    /// Closed groups, which are written before `open_group`. A leader stops proposing while too many
    /// wait, and limits the unacknowledged entries that it sends to a follower.
    pub(super) closed_groups: VecDeque<WriteGroup>,
    /// Sequence number of the last frame handed to the writer.
    last_frame_number: u64,
    segment_bytes: u64,
    /// Whether segments are limited to [`LOW_DISK_SEGMENT_BYTES`].
    pub(super) is_disk_low: bool,
    spare_buffer: Vec<u8>,
    /// Whether the writer is asleep. This avoids a wakeup system call while it is running.
    pub(super) is_writer_idle: bool,
    pub(super) closing: bool,
    /// The first write or fsync error. It is never cleared.
    failure: Option<String>,
}

impl Wal {
    /// # Errors
    /// Returns `InvalidInput` if a record is too long, which cannot happen for the first record of
    /// a segment.
    pub(super) fn new(recovered: RecoveredLog, segment_bytes: u64) -> io::Result<Self> {
        let RecoveredLog {
            hard_state,
            entries,
            segments,
            newest_segment: newest,
            salt,
            last_frame_number,
            metadata,
        } = recovered;
        let end = Position { segment: newest.number, offset: newest.end };
        let prior = prior_state(&hard_state, &entries);
        let open = next_group(end, salt, segment_bytes, &prior, Vec::new())?;
        Ok(Self {
            hard_state,
            entries,
            segments,
            corrupt_index: 0,
            lost: metadata.lost,
            is_committed_dirty: false,
            open_group: open,
            closed_groups: VecDeque::new(),
            last_frame_number,
            segment_bytes,
            is_disk_low: false,
            spare_buffer: Vec::new(),
            is_writer_idle: false,
            closing: false,
            failure: None,
        })
    }

    /// # Errors
    /// Returns the earlier failure, if the log has failed.
    pub(super) fn check_not_failed(&self) -> io::Result<()> {
        match &self.failure {
            None => Ok(()),
            Some(reason) => Err(io::Error::other(reason.clone())),
        }
    }

    pub(super) fn fail(&mut self, reason: impl ToString) {
        self.failure.get_or_insert_with(|| reason.to_string());
    }

    /// Returns the ID of the last entry, even if it was purged.
    pub(super) fn last_log_id(&self) -> Option<LogIdV1> {
        self.entries.last_log_id().or(self.hard_state.purged)
    }

    /// # Errors
    /// Returns `InvalidInput` if the entry does not directly follow the last one, or is too long.
    pub(super) fn append(&mut self, entry: Entry) -> io::Result<()> {
        if self.open_group.frame.bytes.len() >= FRAME_BYTES_MAX {
            self.close_group()?;
        }
        let position = self.open_group.end();
        let index = entry.log_id.index;
        let len = records::put_entry(&mut self.open_group.frame, &entry)?;
        self.entries.push(entry, position, len)?;
        self.open_group.last_index = self.open_group.last_index.max(Some(index));
        Ok(())
    }

    pub(super) fn save_vote(&mut self, vote: VoteV1) -> io::Result<()> {
        let term = self.hard_state.vote.map(|vote| vote.term);
        self.open_group.starts_term |= term != Some(vote.term);
        records::put_vote(&mut self.open_group.frame, &vote)?;
        self.hard_state.vote = Some(vote);
        Ok(())
    }

    pub(super) fn save_committed(&mut self, committed: LogIdV1) {
        self.hard_state.committed = Some(committed);
        self.is_committed_dirty = true;
    }

    pub(super) fn truncate(&mut self, from: u64) -> io::Result<()> {
        records::put_truncated(&mut self.open_group.frame, from)?;
        self.entries.truncate(from);
        Ok(())
    }

    pub(super) fn purge(&mut self, purged: LogIdV1) -> io::Result<()> {
        let previous = self.hard_state.purged;
        assert!(previous <= Some(purged), "cannot purge to {purged:?} after {previous:?}");
        records::put_purged(&mut self.open_group.frame, &purged)?;
        self.entries.purge(purged.index);
        self.hard_state.purged = Some(purged);
        self.open_group.purge_index = Some(purged.index);
        Ok(())
    }

    /// Registers `waiter` to be notified when all records so far are durable.
    pub(super) fn add_waiter(&mut self, waiter: Waiter) {
        self.open_group.waiters.push(waiter);
    }

    /// Removes and returns the next group to write, if any.
    pub(super) fn take_group(&mut self) -> io::Result<Option<WriteGroup>> {
        if self.closed_groups.is_empty() {
            let is_flush_requested =
                !self.open_group.waiters.is_empty() || self.open_group.purge_index.is_some();
            let is_final_flush = self.closing && self.is_committed_dirty;
            if !is_flush_requested && !is_final_flush {
                return Ok(None);
            }
            if let Some(committed) = self.hard_state.committed.filter(|_| self.is_committed_dirty) {
                records::put_committed(&mut self.open_group.frame, &committed)?;
                self.is_committed_dirty = false;
            }
            self.close_group()?;
        }
        let Some(mut group) = self.closed_groups.pop_front() else {
            return Ok(None);
        };
        self.last_frame_number += 1;
        group.frame.seal(self.last_frame_number, group.salt)?;
        Ok(Some(group))
    }

    /// Removes and returns the waiters of all groups that have not been handed to the writer.
    pub(super) fn take_waiters(&mut self) -> Vec<Waiter> {
        let groups = self.closed_groups.iter_mut().chain([&mut self.open_group]);
        groups.flat_map(|group| std::mem::take(&mut group.waiters)).collect()
    }

    /// Keeps a frame's buffer for reuse.
    pub(super) fn recycle_buffer(&mut self, buffer: Vec<u8>) {
        if buffer.capacity() <= SPARE_BUFFER_BYTES_MAX {
            self.spare_buffer = buffer;
        }
    }

    /// Closes the open group and starts a new one in a new segment.
    pub(super) fn close_segment(&mut self) -> io::Result<()> {
        let prior = prior_state(&self.hard_state, &self.entries);
        let next = first_group(self.open_group.segment + 1, &prior, Vec::new())?;
        self.open_group.state = prior;
        self.closed_groups.push_back(std::mem::replace(&mut self.open_group, next));
        Ok(())
    }

    /// Closes the open group and starts a new one.
    fn close_group(&mut self) -> io::Result<()> {
        let prior = prior_state(&self.hard_state, &self.entries);
        let buffer = std::mem::take(&mut self.spare_buffer);
        let next = next_group(
            self.open_group.end(),
            self.open_group.salt,
            if self.is_disk_low {
                self.segment_bytes.min(LOW_DISK_SEGMENT_BYTES)
            } else {
                self.segment_bytes
            },
            &prior,
            buffer,
        )?;
        assert!(
            (next.segment, next.frame.offset)
                >= (self.open_group.segment, self.open_group.frame.end()),
            "log frames must not overlap"
        );
        self.open_group.state = prior;
        self.closed_groups.push_back(std::mem::replace(&mut self.open_group, next));
        Ok(())
    }
}

fn prior_state(hard_state: &HardState, entries: &EntryIndex) -> PriorStateV1 {
    let HardState { vote, committed, purged } = *hard_state;
    PriorStateV1 { vote, committed, purged, last: entries.last_log_id().or(purged) }
}

/// Creates the group that follows position `end`, in the same segment or in the next one.
fn next_group(
    end: Position,
    salt: u32,
    segment_bytes: u64,
    prior: &PriorStateV1,
    buffer: Vec<u8>,
) -> io::Result<WriteGroup> {
    let offset = frame::align_up(end.offset);
    if offset >= segment_bytes {
        return first_group(end.segment + 1, prior, buffer);
    }
    Ok(WriteGroup::new(end.segment, salt, Frame::new(offset, &[], buffer)))
}

/// Creates the first group of a segment.
fn first_group(segment: u32, prior: &PriorStateV1, buffer: Vec<u8>) -> io::Result<WriteGroup> {
    let preamble = Preamble { number: segment, salt: rand::random() };
    let mut frame = Frame::new(0, &preamble.encode(), buffer);
    records::put_prior_state(&mut frame, prior)?;
    Ok(WriteGroup::new(segment, preamble.salt, frame))
}

/// Returns the first frame of a new, empty log.
pub(super) fn initial_frame() -> io::Result<Frame> {
    let mut group = first_group(1, &PriorStateV1::default(), Vec::new())?;
    group.frame.seal(0, group.salt)?;
    Ok(group.frame)
}
