//! Rewrites a log that failed [recovery], following Alagappan et al., *Protocol-Aware Recovery for
//! Consensus-Based Storage* (FAST 2018).
//!
//! The intact entries that continue the checkpoint are copied to a new segment, so damage that the
//! checkpoint covers loses nothing. If the copy ends before an entry that the node may have
//! acknowledged, the metadata records that entry as [lost](super::lost_entries::LostEntries).
//!
//! **Crashes.** The loss is recorded before the new segment is renamed into place. That segment
//! skips a number, which makes recovery ignore the earlier ones. They may hold the last copy of an
//! entry, and are kept until the log is complete again.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use hearthdb_io::fs;
use hearthdb_io::storage_error::{corruption, is_corruption};
use hearthdb_io::sys::is_disk_full_error;
use hearthdb_state::types::id_codec::{LogIdV1, VoteV1};
use hearthdb_state::types::member::Member;
use hearthdb_state::types::raft::{Entry, Payload};

use crate::disk::files::{RemoveOnDrop, sync_directory};
use crate::log::entries::Position;
use crate::log::frame::{self, Frame, HEADER_BYTES, Header};
use crate::log::metadata::{LogMetadataV1, MetadataFiles};
use crate::log::records::{self, HardState, PriorStateV1, Record};
use crate::log::recovery::{self, ExpectedFrame};
use crate::log::segment::{self, PREAMBLE_BYTES, Preamble, Segment, write_exact};
use crate::log::segment_marker::{self, SegmentMarker};
use crate::log::state::FRAME_BYTES_MAX;

/// The last entry of the node's checkpoint.
#[derive(Clone, Copy)]
pub enum CheckpointEnd {
    At(Option<LogIdV1>),
    /// The node has to fetch a checkpoint, which can include any committed entry.
    Unreadable,
}

/// Rewrites the log in `dir`.
///
/// # Errors
/// Reports corruption if the vote is lost, or that a newer version wrote the log, and then changes
/// nothing. Also returns any file system error.
pub(super) fn rewrite(dir: &Path, checkpoint: CheckpointEnd) -> io::Result<()> {
    let stored = LogMetadataV1::read(dir)?;
    let mut metadata = stored.clone().unwrap_or_default();
    let marker_path = segment_marker::path(dir);
    let marked_end = match SegmentMarker::read(&marker_path) {
        Err(error) if is_corruption(&error) => None,
        marker => marker?.map(SegmentMarker::position),
    };
    let durable_end = metadata.end.max(marked_end.unwrap_or_default());
    let scan = Scan::read(dir, &metadata, durable_end)?;
    if stored.is_none() && (marked_end.is_none() || !scan.is_vote_known || scan.is_rewritten) {
        return Err(corruption("no intact copy of the vote is left"));
    }

    let base = scan.hard_state.purged.max(match checkpoint {
        CheckpointEnd::At(id) => id,
        CheckpointEnd::Unreadable => scan.hard_state.committed,
    });
    let (purged, mut kept) = scan.entries_around(base);
    let last = kept.last().map(|entry| entry.id).or(purged);
    let mut vote = scan.hard_state.vote;
    if metadata.vote > vote {
        vote = metadata.vote;
    }
    let term = vote.map_or(0, |vote| vote.term);
    // After a downgrade, the marker or the log has advanced without the metadata.
    let is_current = marked_end < Some(metadata.end) && scan.end <= metadata.end;
    let acknowledged = if metadata.is_exact() && is_current {
        metadata.last
    } else if scan.last.is_some() {
        scan.last
    } else if scan.last_gap < metadata.end && scan.end == metadata.end {
        metadata.last
    } else {
        vote.map(|_| LogIdV1 { term, index: u64::MAX })
    };
    if last < acknowledged {
        metadata.lost = metadata.lost.max(acknowledged);
        // A leader never resends entries that were acknowledged to it, so its term must end. No
        // member has the ID 0.
        vote = Some(VoteV1 { term: term + 1, node_id: 0, committed: false });
    }
    metadata.vote = vote;

    // Entries of the same term as the committed one precede it. Others may have been truncated.
    let committed = scan.hard_state.committed.and_then(|committed| {
        let mut ids = kept.iter().map(|entry| entry.id);
        ids.rfind(|id| id.term == committed.term && id.index <= committed.index)
    });
    let newest = scan.segments.keys().next_back().copied().unwrap_or(0);
    let number = newest.max(durable_end.segment) + 2;
    let copy = RemoveOnDrop::new(dir.join("salvaged.new"));
    let prior = PriorStateV1 { vote, committed, purged, last: purged };
    let end = match scan.write_segment(copy.path(), number, &prior, &kept) {
        Err(error) if is_disk_full_error(&error) => {
            kept.retain(|entry| Some(entry.id) > base);
            let prior = PriorStateV1 { purged: base, last: base, ..prior };
            scan.write_segment(copy.path(), number, &prior, &kept)?
        }
        written => written?,
    };
    MetadataFiles::store(dir, metadata)?;
    fs::rename(copy.path(), segment::path(dir, number))?;
    sync_directory(dir)?;
    SegmentMarker::new(number, end).write(&marker_path)
}

/// Calls `visit` with the intact entries of the segments in `dir` that precede segment `first`.
pub(super) fn for_each_entry_before(
    dir: &Path,
    first: u32,
    mut visit: impl FnMut(Entry) -> io::Result<()>,
) -> io::Result<()> {
    for (number, path) in segment::list_files(dir)?.range(..first) {
        let segment = match Segment::open(*number, path.clone()) {
            // A purge has deleted it in the meantime.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            opened => opened?,
        };
        let (mut scan, metadata) = (Scan::default(), LogMetadataV1::read(dir)?.unwrap_or_default());
        scan.read_segment(&segment, metadata.salt(*number), metadata.end)?;
        for entry in scan.entries.values() {
            if let (Record::Entry(entry), _) = records::read(&entry.read_record(&segment)?)? {
                visit(entry)?;
            }
        }
    }
    Ok(())
}

/// Returns the members in the last intact membership entry in `dir`, if any. Modifies nothing.
pub(crate) fn last_members(dir: &Path) -> io::Result<Vec<(u64, Member)>> {
    let metadata = LogMetadataV1::read(dir)?.unwrap_or_default();
    let scan = Scan::read(dir, &metadata, metadata.end)?;
    // A snapshot with a later membership may have replaced the purged entries.
    for entry in scan.entries.values().rev().filter(|it| Some(it.id) > scan.hard_state.purged) {
        let record = entry.read_record(&scan.segments[&entry.position.segment])?;
        if let (Record::Entry(entry), _) = records::read(&record)?
            && let Payload::Membership(membership) = entry.payload
        {
            return Ok(membership.nodes().map(|(id, member)| (*id, member.clone())).collect());
        }
    }
    Ok(Vec::new())
}

/// An entry whose record is intact.
#[derive(Clone, Copy)]
struct IntactEntry {
    id: LogIdV1,
    /// The entry to which it was appended, if known.
    previous: Option<LogIdV1>,
    position: Position,
    len: u32,
}

impl IntactEntry {
    fn read_record(&self, segment: &Segment) -> io::Result<Vec<u8>> {
        let start = self.position.offset;
        let len = frame::end_offset(start, u64::from(self.len)) - start;
        let mut record = vec![0; usize::try_from(len).map_err(io::Error::other)?];
        // A shortened file may lack trailing zeros of the record.
        segment.file.read_at(&mut record, start)?;
        frame::remove_tags_unchecked(start, &mut record);
        records::verify(&record)?;
        Ok(record)
    }
}

/// A replay of the intact records. A *gap* is a damaged range. It may hide a truncation, so entries
/// with consecutive indexes on its two sides need not belong to the same log.
#[derive(Default)]
struct Scan {
    segments: BTreeMap<u32, Segment>,
    entries: BTreeMap<u64, IntactEntry>,
    hard_state: HardState,
    /// The last entry of the log so far, unless a gap may hide it.
    last: Option<LogIdV1>,
    /// Whether no gap may hide a later vote than that in `hard_state`.
    is_vote_known: bool,
    /// Whether an earlier rewrite, which may have lost entries, has kept its damaged segments.
    is_rewritten: bool,
    /// The start of the last gap.
    last_gap: Position,
    /// The end of the last frame that has an intact header.
    end: Position,
    next_frame_number: u64,
}

impl Scan {
    /// Replays the log in `dir`, which is known to have been durable up to `durable_end`.
    fn read(dir: &Path, metadata: &LogMetadataV1, durable_end: Position) -> io::Result<Self> {
        let mut scan = Self::default();
        for (number, path) in segment::list_files(dir)? {
            let segment = Segment::open(number, path)?;
            scan.read_segment(&segment, metadata.salt(number), durable_end)?;
            if number == metadata.end.segment && segment.file_len < metadata.file_len {
                scan.record_gap(scan.end);
            }
            scan.segments.insert(number, segment);
        }
        if scan.end < durable_end {
            scan.record_gap(scan.end);
        }
        Ok(scan)
    }

    fn record_gap(&mut self, start: Position) {
        (self.last_gap, self.last, self.is_vote_known) = (start, None, false);
    }

    fn read_segment(
        &mut self,
        segment: &Segment,
        recorded_salt: u32,
        durable_end: Position,
    ) -> io::Result<()> {
        let mut bytes = vec![0; usize::try_from(segment.file_len).map_err(io::Error::other)?];
        segment.file.read_exact_at(&mut bytes, 0)?;
        if let Some(preamble) = bytes.first_chunk() {
            segment.check_format(preamble)?;
        }
        let preamble = bytes.first_chunk().and_then(Preamble::decode);
        let salt =
            preamble.filter(|it| it.number == segment.number).map_or(recorded_salt, |it| it.salt);
        let position = |offset: usize| Position { segment: segment.number, offset: offset as u64 };
        let written_len = recovery::len_without_trailing_zeros(&bytes);
        let (mut offset, mut follows_frame) = (PREAMBLE_BYTES, true);
        while offset < written_len {
            let start = position(offset);
            let may_be_torn = follows_frame && start >= durable_end;
            let header = bytes[offset..].first_chunk().and_then(|it| Header::decode(it, salt));
            follows_frame = header.is_some();
            let Some(Header { number, extent_bytes }) = header else {
                let expected = ExpectedFrame { number: self.next_frame_number, salt };
                if may_be_torn
                    && recovery::check_headerless_tail(segment, start.offset, expected).is_ok()
                {
                    break;
                }
                self.record_gap(start);
                offset += HEADER_BYTES;
                continue;
            };
            if number != self.next_frame_number {
                self.record_gap(start);
            }
            self.is_rewritten |= number == 0 && !self.segments.is_empty();
            let (body_start, end) = (offset + HEADER_BYTES, offset + extent_bytes as usize);
            let mut body = bytes[body_start..end.clamp(body_start, bytes.len())].to_vec();
            body.resize(end.saturating_sub(body_start), 0);
            if may_be_torn
                && let Err(error) = recovery::decode_frame(segment, position(body_start), &body)
                && recovery::check_torn_frame(segment, start.offset, end as u64, error).is_ok()
            {
                break;
            }
            self.read_frame(position(body_start), body)?;
            (self.end, self.next_frame_number) = (position(end), number + 1);
            offset = end.max(body_start).next_multiple_of(HEADER_BYTES);
        }
        Ok(())
    }

    /// Replays the intact records of the frame whose body starts at `start`.
    fn read_frame(&mut self, start: Position, mut body: Vec<u8>) -> io::Result<()> {
        frame::remove_tags_unchecked(start.offset, &mut body);
        let mut at = 0;
        while at < body.len() {
            let position = Position { offset: frame::end_offset(start.offset, at as u64), ..start };
            if records::verify(&body[at..]).is_ok() {
                let (record, len) = records::read(&body[at..])?;
                self.replay(record, position, u32::try_from(len).map_err(io::Error::other)?);
                at += len;
                continue;
            }
            let was_vote_known = self.is_vote_known;
            self.record_gap(position);
            let Some((len, is_entry)) = records::peek(&body[at..]) else { break };
            self.is_vote_known = was_vote_known && is_entry;
            at += len;
        }
        Ok(())
    }

    fn replay(&mut self, record: Record, position: Position, len: u32) {
        match record {
            Record::PriorState(PriorStateV1 { vote, committed, purged, last }) => {
                self.entries.split_off(&last.map_or(0, |id| id.index + 1));
                self.hard_state = HardState { vote, committed, purged };
                (self.last, self.is_vote_known) = (last, true);
            }
            Record::Entry(entry) => {
                let id = LogIdV1::from(entry.log_id);
                let mut candidates = [self.hard_state.purged, self.last].into_iter().flatten();
                let previous = candidates.find(|previous| previous.index + 1 == id.index);
                self.entries.split_off(&id.index);
                self.entries.insert(id.index, IntactEntry { id, previous, position, len });
                self.last = Some(id);
            }
            Record::Truncated(from) => {
                let first = self.entries.split_off(&from).remove(&from);
                self.last =
                    first.filter(|it| it.position > self.last_gap).and_then(|it| it.previous);
            }
            Record::Vote(vote) => (self.hard_state.vote, self.is_vote_known) = (Some(vote), true),
            Record::Committed(committed) => self.hard_state.committed = Some(committed),
            Record::Purged(purged) => self.hard_state.purged = Some(purged),
        }
    }

    /// Returns the longest log that contains or continues the committed entry `base`: the ID of the
    /// entry before it, and its entries.
    fn entries_around(&self, base: Option<LogIdV1>) -> (Option<LogIdV1>, Vec<IntactEntry>) {
        let (mut purged, mut kept) = (base, Vec::new());
        while let Some(id) = purged.filter(|_| purged > self.hard_state.purged)
            && let Some(entry) = self.entries.get(&id.index).filter(|entry| entry.id == id)
            && (entry.previous.is_some() || id.index == 0)
        {
            kept.push(*entry);
            purged = entry.previous;
        }
        kept.reverse();
        let mut last = base;
        while let Some(entry) = self.entries.get(&last.map_or(0, |id| id.index + 1)) {
            let follows = match (entry.previous, last) {
                (Some(_), _) | (_, None) => entry.previous == last,
                // One leader wrote both entries.
                (None, Some(last)) if last.term == entry.id.term => true,
                // The entry was never truncated, so it cannot conflict with the checkpoint.
                (None, Some(_)) => {
                    last == base && last < Some(entry.id) && entry.position > self.last_gap
                }
            };
            if !follows {
                break;
            }
            kept.push(*entry);
            last = Some(entry.id);
        }
        (purged, kept)
    }

    /// Durably writes segment `number` to `path`, and returns its length.
    fn write_segment(
        &self,
        path: &Path,
        number: u32,
        prior: &PriorStateV1,
        kept: &[IntactEntry],
    ) -> io::Result<u64> {
        let (file, salt) = (fs::create(path)?, rand::random());
        let mut frame = Frame::new(0, &Preamble { number, salt }.encode(), Vec::new());
        records::put_prior_state(&mut frame, prior)?;
        let mut frame_number = 0;
        let mut write = |frame: &mut Frame| {
            frame.seal(frame_number, salt)?;
            frame_number += 1;
            write_exact(&file, &frame.bytes, frame.offset)
        };
        for entry in kept {
            if frame.bytes.len() >= FRAME_BYTES_MAX {
                write(&mut frame)?;
                frame = Frame::new(frame::align_up(frame.end()), &[], frame.bytes);
            }
            frame.append(&entry.read_record(&self.segments[&entry.position.segment])?);
        }
        write(&mut frame)?;
        file.sync_all()?;
        Ok(frame.end())
    }
}
