//! Log recovery at startup: replays the segments and verifies that they are all present and intact.
//!
//! Nothing is modified until every segment has been read, so a log that fails validation is left
//! untouched.

use std::collections::{BTreeMap, VecDeque};
use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hearthdb_io::fs;
use hearthdb_io::storage_error::{corruption, is_newer_version};

use crate::log::entries::{EntryIndex, Position};
use crate::log::frame::{HEADER_BYTES, Header, SECTOR_BYTES, SECTOR_LEN, TAG};
use crate::log::metadata::{self, LogMetadataV1};
use crate::log::records::{HardState, PriorStateV1, Record};
use crate::log::segment::{PREAMBLE_BYTES, Preamble, Segment, write_exact};
use crate::log::segment_marker::SegmentMarker;
use crate::log::{frame, records, segment};

/// Size of the read buffer. Recovery also needs memory for the largest frame.
const BUFFER_BYTES: usize = 256 << 10;

/// The log state reconstructed by recovery.
pub(super) struct RecoveredLog {
    pub(super) hard_state: HardState,
    pub(super) entries: EntryIndex,
    /// Consecutive segments, oldest first.
    pub(super) segments: VecDeque<Segment>,
    /// The last of `segments`.
    pub(super) newest_segment: Segment,
    pub(super) salt: u32,
    /// Sequence number of the last frame.
    pub(super) last_frame_number: u64,
    /// The stored metadata, advanced to the end of the log.
    pub(super) metadata: LogMetadataV1,
}

/// Reads the log in `dir` and discards a torn last write. The caller must sync the files
/// afterwards.
///
/// # Errors
/// Reports corruption if a file is missing or corrupt, or any file system error.
pub(super) fn recover(
    dir: &Path,
    marker_path: &Path,
    cache_bytes_max: u64,
) -> io::Result<RecoveredLog> {
    let (log, debris) = read(dir, marker_path, cache_bytes_max)?;
    if let Some((segment, from, to)) = debris.torn {
        tracing::warn!(
            file = %segment.path.display(), offset = from, "discarding a torn write left by a crash"
        );
        write_zeros(&segment.file, from, to)?;
    }
    rewrite_tail(&log.newest_segment, debris.last_frame_offset)?;
    debris.obsolete_files.into_iter().try_for_each(fs::remove_file)?;
    Ok(log)
}

/// The parts of a log that a crash may have left unfinished.
pub(super) struct CrashDebris {
    /// The segment, start and end of a torn write.
    torn: Option<(Segment, u64, u64)>,
    last_frame_offset: u64,
    obsolete_files: Vec<PathBuf>,
}

/// Like [`recover`], but modifies nothing.
pub(super) fn read(
    dir: &Path,
    marker_path: &Path,
    cache_bytes_max: u64,
) -> io::Result<(RecoveredLog, CrashDebris)> {
    let Some(newest) = SegmentMarker::read(marker_path)? else {
        return Err(corruption(format!("{} is missing", marker_path.display())));
    };
    let (files, last_segment_number) = list_segments(dir, newest.segment)?;
    // Segments before a gap were salvaged, or were purged but a crash undid their deletion.
    // Otherwise, the check for missing entries below fails.
    let first = files
        .keys()
        .rev()
        .zip((0..=last_segment_number).rev())
        .take_while(|(file, number)| *file == number);
    let first = first.last().map_or(last_segment_number, |(file, _)| *file);

    let mut replay = Replay::new(cache_bytes_max, u64::MAX);
    let mut segments = VecDeque::new();
    let mut obsolete_files = Vec::new();
    let (mut salt, mut torn, mut last_frame_offset) = (0, None, 0);
    for (number, path) in &files {
        if *number < first {
            continue;
        }
        let mut segment = Segment::open(*number, path.clone())?;
        let durable_end = if *number == newest.segment { newest.durable_end } else { 0 };
        if segment.file_len < durable_end {
            let file_bytes = segment.file_len;
            return Err(segment.corruption_error(
                0,
                &format!(
                    "the segment ends at offset {file_bytes}, expected at least {durable_end} bytes"
                ),
            ));
        }
        let scan = replay.replay_segment(&mut segment, *number == last_segment_number)?;
        if scan.end < durable_end {
            let reason = format!("the log ends here, expected at least {durable_end} bytes");
            return Err(segment.corruption_error(scan.end, &reason));
        }
        // The process may have crashed before anything in a new segment was durable. In that case
        // the marker still points to the previous segment.
        if scan.is_empty && *number > newest.segment {
            obsolete_files.push(path.clone());
            continue;
        }
        if scan.is_empty {
            return Err(
                segment.corruption_error(PREAMBLE_BYTES as u64, "the segment contains no frames")
            );
        }
        salt = scan.salt;
        segment.end = scan.end;
        last_frame_offset = scan.last_frame_offset;
        torn = scan.torn_end.map(|torn_end| (segment.clone(), scan.end, torn_end));
        segments.push_back(segment);
    }
    let first = replay.entries.first_index();
    if replay.hard_state.purged.map_or(0, |purged| purged.index + 1) < first {
        let purged = replay.hard_state.purged.map(|purged| purged.index);
        return Err(corruption(format!(
            "a segment is missing: entries up to index {} were not found, but the last purged \
             index is {purged:?}",
            first - 1
        )));
    }
    let (Some(number), Some(newest)) = (replay.last_frame_number, segments.back().cloned()) else {
        return Err(corruption("the log segments contain no frames"));
    };

    let mut metadata = match LogMetadataV1::read(dir)? {
        // Release 0.3.0 leaves the first copy behind when it replaces the log directory.
        Some(stored)
            if stored.salt(newest.number) != salt
                && newest.number != stored.end.segment + 1
                && !metadata::paths(dir)[1].try_exists()? =>
        {
            LogMetadataV1::default()
        }
        None if replay.has_first_frame && files.len() > segments.len() + obsolete_files.len() => {
            return Err(corruption("the log was salvaged, and its metadata is missing"));
        }
        stored => stored.unwrap_or_default(),
    };
    check_end(&newest, &metadata)?;
    metadata.advance(&newest, salt, replay.entries.last_log_id().or(replay.hard_state.purged));

    let mut entries = replay.entries;
    entries.set_written(Position { segment: newest.number, offset: newest.end });
    let log = RecoveredLog {
        hard_state: replay.hard_state,
        entries,
        segments,
        newest_segment: newest,
        salt,
        last_frame_number: number,
        metadata,
    };
    Ok((log, CrashDebris { torn, last_frame_offset, obsolete_files }))
}

/// Checks that the log still has everything that was durable, which a torn write never removes.
fn check_end(newest: &Segment, metadata: &LogMetadataV1) -> io::Result<()> {
    let Position { segment, offset } = metadata.end;
    let reason = if (newest.number, newest.end) < (segment, offset) {
        format!("the log ends here, but was durable up to offset {offset} of segment {segment}")
    } else if newest.number == segment && newest.file_len < metadata.file_len {
        format!("the file was shortened from {} to {} bytes", metadata.file_len, newest.file_len)
    } else {
        return Ok(());
    };
    Err(newest.corruption_error(newest.end, &reason))
}

/// Returns the segment files by number, and the last number, which is at least `number_min`.
fn list_segments(dir: &Path, number_min: u32) -> io::Result<(BTreeMap<u32, PathBuf>, u32)> {
    let files = match segment::list_files(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Err(corruption("the directory is missing"));
        }
        files => files?,
    };
    let Some(last_segment_number) = files.keys().next_back().copied() else {
        return Err(corruption("the directory contains no segment files"));
    };
    if last_segment_number < number_min {
        return Err(corruption(format!("{} is missing", segment::path(dir, number_min).display())));
    }
    Ok((files, last_segment_number))
}

/// Verifies the frames of `segment` up to its end offset, and returns whether only zeros follow.
/// The file may be growing.
///
/// # Errors
/// Reports corruption if a frame is corrupt, `NotFound` if the file is missing, or any file
/// system error.
pub(super) fn verify_segment(segment: &Segment) -> io::Result<bool> {
    let reopened = Segment::open(segment.number, segment.path.to_path_buf());
    let mut reopened = reopened.map_err(|error| segment.annotate_error(0, &error))?;
    let scan = Replay::new(0, segment.end).replay_segment(&mut reopened, false)?;
    if scan.end < segment.end {
        return Err(segment.corruption_error(scan.end, "a frame is missing"));
    }
    Ok(read_tail(&reopened, segment.end)?.is_empty())
}

/// Rewrites the segment from offset `from` onward, without syncing.
///
/// After a failed fsync, Linux keeps the pages in the cache and marks them clean. They are
/// readable, but no later fsync writes them, so a power loss would lose them. Only the last frame
/// and the zeros after it can be affected.
fn rewrite_tail(segment: &Segment, from: u64) -> io::Result<()> {
    let mut bytes = vec![0; BUFFER_BYTES];
    let mut offset = from;
    while offset < segment.file_len {
        let read = segment.file.read_at(&mut bytes, offset)?;
        if read == 0 {
            break;
        }
        write_exact(&segment.file, &bytes[..read], offset)?;
        offset += read as u64;
    }
    Ok(())
}

/// Overwrites a torn frame with zeros, because the next frame must be written over zeros. Does not
/// sync.
fn write_zeros(file: &File, from: u64, to: u64) -> io::Result<()> {
    const ZEROS: [u8; 4096] = [0; 4096];
    let mut offset = from;
    while offset < to {
        let len = (to - offset).min(ZEROS.len() as u64);
        file.write_all_at(&ZEROS[..usize::try_from(len).unwrap_or(ZEROS.len())], offset)?;
        offset += len;
    }
    Ok(())
}

/// The log state accumulated while replaying segments.
struct Replay {
    hard_state: HardState,
    entries: EntryIndex,
    /// Sequence number of the last replayed frame.
    last_frame_number: Option<u64>,
    /// Whether the frames start with number 0, as in a new or a salvaged log.
    has_first_frame: bool,
    /// Offset at which the replay of a segment stops.
    offset_max: u64,
}

/// The result of scanning one segment.
struct SegmentScan {
    salt: u32,
    /// Start offset of the last frame.
    last_frame_offset: u64,
    /// End offset of the last frame.
    end: u64,
    /// Whether the segment contains no frames.
    is_empty: bool,
    /// End offset of the written part of a torn frame, if any.
    torn_end: Option<u64>,
}

impl Replay {
    fn new(cache_bytes_max: u64, offset_max: u64) -> Self {
        let mut entries = EntryIndex::new(cache_bytes_max);
        entries.set_written(Position { segment: u32::MAX, offset: u64::MAX });
        Self {
            hard_state: HardState::default(),
            entries,
            last_frame_number: None,
            has_first_frame: false,
            offset_max,
        }
    }

    /// Replays `segment`. Only the newest segment may end in a torn frame.
    fn replay_segment(
        &mut self,
        segment: &mut Segment,
        is_newest: bool,
    ) -> io::Result<SegmentScan> {
        let file = Arc::clone(&segment.file);
        let mut reader = BufReader::with_capacity(BUFFER_BYTES, &*file);
        let mut preamble = [0; PREAMBLE_BYTES];
        read_or_zero_fill(&mut reader, &mut preamble)?;
        segment.check_format(&preamble)?;
        let Some(Preamble { number, salt }) = Preamble::decode(&preamble) else {
            // The first write to this segment was torn.
            if is_newest
                && (preamble == [0; PREAMBLE_BYTES] || segment.file_len < PREAMBLE_BYTES as u64)
            {
                return Ok(SegmentScan {
                    salt: 0,
                    last_frame_offset: 0,
                    end: 0,
                    is_empty: true,
                    torn_end: None,
                });
            }
            return Err(segment.corruption_error(0, "invalid segment header"));
        };
        if number != segment.number {
            let reason = format!(
                "the file name does not match its header, which identifies it as segment {number}"
            );
            return Err(segment.corruption_error(0, &reason));
        }
        // The first frame is written together with the preamble, so it counts as starting at offset
        // 0.
        let mut last_frame_offset = 0;
        let mut end = PREAMBLE_BYTES as u64;
        let mut is_empty = true;
        let mut bytes = Vec::new();
        let torn_end = loop {
            if end >= self.offset_max {
                break None;
            }
            let frame_offset = frame::align_up(end);
            let mut padding = [0; SECTOR_LEN];
            let padding = &mut padding[..usize::try_from(frame_offset - end).unwrap_or(0)];
            read_or_zero_fill(&mut reader, padding)?;
            if padding.iter().any(|byte| *byte != 0) {
                return Err(segment.corruption_error(end, "nonzero padding after a frame"));
            }
            let mut header = [0; HEADER_BYTES];
            read_or_zero_fill(&mut reader, &mut header)?;
            let expected = ExpectedFrame {
                number: self.last_frame_number.map_or(0, |number| number + 1),
                salt,
            };
            let Some(frame_header) = Header::decode(&header, salt) else {
                let torn = if header == [0; HEADER_BYTES]
                    || segment.file_len < frame_offset + HEADER_BYTES as u64
                {
                    check_headerless_tail(segment, frame_offset, expected)?
                } else {
                    // A header never spans sectors, so a crash cannot leave it partially
                    // written.
                    return Err(
                        segment.corruption_error(frame_offset, "frame header checksum mismatch")
                    );
                };
                if !is_newest && torn.is_some() {
                    return Err(segment.corruption_error(frame_offset, "missing frame header"));
                }
                break torn;
            };
            if let Some(previous) = self.last_frame_number
                && frame_header.number != expected.number
            {
                let reason = format!(
                    "missing frames: frame {} follows frame {previous}",
                    frame_header.number
                );
                return Err(segment.corruption_error(frame_offset, &reason));
            }
            let body_len = usize::try_from(frame_header.extent_bytes)
                .unwrap_or(usize::MAX)
                .saturating_sub(HEADER_BYTES);
            bytes.clear();
            bytes.resize(body_len, 0);
            read_or_zero_fill(&mut reader, &mut bytes)?;
            let position =
                Position { segment: segment.number, offset: frame_offset + HEADER_BYTES as u64 };
            let frame_end = position.offset + body_len as u64;
            match decode_frame(segment, position, &bytes) {
                Ok(records) => self.apply(segment, is_empty, records)?,
                Err(corruption) if is_newest && !is_newer_version(&corruption) => {
                    break Some(check_torn_frame(segment, frame_offset, frame_end, corruption)?);
                }
                Err(corruption) => return Err(corruption),
            }
            self.last_frame_number = Some(frame_header.number);
            self.has_first_frame |= frame_header.number == 0;
            if !is_empty {
                last_frame_offset = frame_offset;
            }
            (end, is_empty) = (frame_end, false);
        };
        Ok(SegmentScan { salt, last_frame_offset, end, is_empty, torn_end })
    }

    /// Applies the records of one frame. `is_first_frame` is true for the first frame of a segment.
    fn apply(
        &mut self,
        segment: &mut Segment,
        is_first_frame: bool,
        records: Vec<LocatedRecord>,
    ) -> io::Result<()> {
        let mut at_segment_start = is_first_frame;
        for LocatedRecord { record, position, len } in records {
            if at_segment_start != matches!(record, Record::PriorState(_)) {
                return Err(segment.corruption_error(
                    position.offset,
                    "the prior-state record is missing or misplaced",
                ));
            }
            at_segment_start = false;
            match record {
                Record::PriorState(prior_state) => {
                    self.begin_segment(prior_state)
                        .map_err(|reason| segment.corruption_error(position.offset, &reason))?;
                }
                Record::Entry(entry) => {
                    segment.last_index = segment.last_index.max(Some(entry.log_id.index));
                    self.entries.push(entry, position, len).map_err(|error| {
                        segment.corruption_error(position.offset, &error.to_string())
                    })?;
                }
                Record::Vote(vote) => self.hard_state.vote = Some(vote),
                Record::Committed(committed) => self.hard_state.committed = Some(committed),
                Record::Truncated(from) => self.entries.truncate(from),
                Record::Purged(purged) => {
                    self.hard_state.purged = Some(purged);
                    self.entries.purge(purged.index);
                }
            }
        }
        Ok(())
    }

    /// Handles the first record of a segment. Initializes the state from it if this is the oldest
    /// segment, and otherwise checks it against the state replayed so far.
    fn begin_segment(&mut self, prior_state: PriorStateV1) -> Result<(), String> {
        let PriorStateV1 { vote, committed, purged, last } = prior_state;
        let next_index = last.map_or(0, |last| last.index + 1);
        if self.last_frame_number.is_none() {
            self.entries.reset(next_index);
        } else if (self.hard_state.vote, self.hard_state.purged, self.entries.next_index())
            != (vote, purged, next_index)
        {
            return Err(format!(
                "segment state mismatch: the preceding segments end with {:?} and next index {}, \
                 but this segment starts with {prior_state:?}",
                self.hard_state,
                self.entries.next_index()
            ));
        }
        self.hard_state = HardState { vote, committed, purged };
        Ok(())
    }
}

/// A record and its position in the log.
pub(super) struct LocatedRecord {
    record: Record,
    position: Position,
    /// Record length in bytes, excluding sector tags.
    len: u32,
}

/// Decodes the records in the frame body `bytes`, which starts at `position`.
pub(super) fn decode_frame(
    segment: &Segment,
    position: Position,
    bytes: &[u8],
) -> io::Result<Vec<LocatedRecord>> {
    let mut untagged = Vec::with_capacity(bytes.len());
    frame::strip_tags(position.offset, bytes, &mut untagged)
        .map_err(|at| segment.corruption_error(at, "invalid sector tag"))?;
    let mut located = Vec::new();
    let mut at = 0;
    while at < untagged.len() {
        let position =
            Position { offset: frame::end_offset(position.offset, at as u64), ..position };
        let (record, len) = records::read(&untagged[at..])
            .map_err(|error| segment.annotate_error(position.offset, &error))?;
        located.push(LocatedRecord {
            record,
            position,
            len: u32::try_from(len).map_err(io::Error::other)?,
        });
        at += len;
    }
    Ok(located)
}

/// The expected sequence number and salt of the next frame.
#[derive(Clone, Copy)]
pub(super) struct ExpectedFrame {
    pub(super) number: u64,
    pub(super) salt: u32,
}

/// Reads the segment from `offset` up to its last nonzero byte.
fn read_tail(segment: &Segment, offset: u64) -> io::Result<Vec<u8>> {
    let mut file = &*segment.file;
    file.seek(SeekFrom::Start(offset))?;
    let mut rest = Vec::new();
    file.read_to_end(&mut rest)?;
    rest.truncate(len_without_trailing_zeros(&rest));
    Ok(rest)
}

/// Returns the length of `bytes` without trailing zeros. Compares whole sectors first, because a
/// segment can end in megabytes of preallocated zeros.
pub(super) fn len_without_trailing_zeros(mut bytes: &[u8]) -> usize {
    while let Some(shorter) = bytes.strip_suffix(&[0; SECTOR_LEN]) {
        bytes = shorter;
    }
    bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)
}

/// Checks the data after the last frame when there is no header at `offset`. The data must be
/// either all zeros or a torn frame whose first sector is missing. Returns the end offset of the
/// torn frame, if any.
pub(super) fn check_headerless_tail(
    segment: &Segment,
    offset: u64,
    expected: ExpectedFrame,
) -> io::Result<Option<u64>> {
    let rest = read_tail(segment, offset)?;
    if rest.is_empty() {
        return Ok(None);
    }
    let written_end = offset + rest.len() as u64;
    // A shorter tail is only a partial header.
    if rest.len() >= HEADER_BYTES {
        let first =
            usize::try_from(SECTOR_BYTES - offset % SECTOR_BYTES).unwrap_or(0).min(rest.len());
        let (first_sector, sectors) = rest.split_at(first);
        let torn = first_sector.iter().all(|byte| *byte == 0)
            && sectors
                .chunks(SECTOR_LEN)
                .all(|sector| sector[0] == TAG || sector.iter().all(|byte| *byte == 0));
        if !torn {
            return Err(
                segment.corruption_error(offset, "unexpected data after the end of the log")
            );
        }
    }
    // A crash can only tear the last frame. If another frame follows, a durable frame was lost.
    let has_later_frame = rest.windows(HEADER_BYTES).step_by(16).any(|bytes| {
        let header = bytes.try_into().ok().and_then(|bytes| Header::decode(bytes, expected.salt));
        header.is_some_and(|header| header.number >= expected.number)
    });
    if has_later_frame {
        return Err(segment.corruption_error(offset, "a frame is missing"));
    }
    Ok(Some(written_end))
}

/// Checks an undecodable frame that has a valid header and spans `frame_start..end`. Returns the
/// end offset of its written part if it is torn, and the error `corruption` otherwise.
pub(super) fn check_torn_frame(
    segment: &Segment,
    frame_start: u64,
    end: u64,
    corruption: io::Error,
) -> io::Result<u64> {
    let rest = read_tail(segment, frame_start)?;
    let written_end = frame_start + rest.len() as u64;
    let mut has_missing_sector = false;
    let mut start = frame_start;
    while start < end {
        let sector_end = ((start / SECTOR_BYTES + 1) * SECTOR_BYTES).min(end);
        let tail_index = |offset: u64| {
            usize::try_from(offset - frame_start).unwrap_or(usize::MAX).min(rest.len())
        };
        let sector = &rest[tail_index(start)..tail_index(sector_end)];
        if sector.iter().all(|byte| *byte == 0) || segment.file_len < sector_end {
            has_missing_sector = true;
        } else if start != frame_start && sector[0] != TAG {
            return Err(corruption);
        }
        start = sector_end;
    }
    // If no sector is missing, or if data follows the frame, it was durable and is now corrupt.
    if has_missing_sector && written_end <= end { Ok(written_end) } else { Err(corruption) }
}

/// Fills `bytes` from `reader`, padding with zeros past the end of the file.
fn read_or_zero_fill(reader: &mut impl Read, bytes: &mut [u8]) -> io::Result<()> {
    let mut filled = 0;
    while filled < bytes.len() {
        match reader.read(&mut bytes[filled..]) {
            Ok(0) => break,
            Ok(read) => filled += read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    bytes[filled..].fill(0);
    Ok(())
}
