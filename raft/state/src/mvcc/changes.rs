//! Reads changes from the value log.

use std::io;

use hearthdb_io::codec;

use crate::command::key::{INTERNAL_KEY_PREFIX, Key, KeyRange};
use crate::mvcc::prefix_index::PrefixIndex;
use crate::state::event::{Change, Event, EventId};
use crate::state::history::{ChangeV1, History, OutcomeV1, PreviousV1, Removal};
use crate::state::record::{PinnedRecord, Record, RecordV1, ValueV1};
use crate::value_log::reader::{FrameReader, corruption_error};
use crate::value_log::replicas::ReplicaRequestV1;
use crate::value_log::{Deletion, Segment, SegmentLists, ValueLog};

/// Maximum number of changes that one call scans for events, which takes a few milliseconds.
const SCANNED_CHANGES_MAX: usize = 16 * 1024;
/// Number of cursors that can be offered a change in the time that it takes to read one.
const CURSORS_PER_CHANGE: usize = 8;

/// Reads the changes after the compacted revision of the state that owns the log.
///
/// Every method reports corruption, naming the file, if a change is corrupt. Other errors come
/// from the file system.
pub struct ChangeReader<'a> {
    log: &'a ValueLog,
    frames: FrameReader<'a>,
    /// A second reader for previous records, so that a scan keeps its buffer.
    lookups: FrameReader<'a>,
}

/// The result of scanning a part of the history.
#[derive(Debug)]
pub struct EventBatch {
    /// The matching events. Every ID is within its revision.
    pub events: Vec<Event>,
    /// The position up to which all changes were scanned.
    pub scanned: EventId,
}

/// One reader's part in a scan of the history.
pub struct EventCursor {
    pub range: KeyRange,
    /// A prefix of all keys in `range`.
    prefix: Key,
    pub events_max: usize,
    pub batch: EventBatch,
}

impl EventCursor {
    /// Creates a cursor for up to `events_max` events in `range` after `after`.
    pub fn new(range: KeyRange, after: EventId, events_max: usize) -> Self {
        let batch = EventBatch { events: Vec::new(), scanned: after };
        Self { prefix: range.common_prefix(), range, events_max, batch }
    }

    fn has_room(&self) -> bool {
        self.batch.events.len() < self.events_max
    }
}

/// Returns whether a watch on `range` receives the changes of `key`. Only a range that starts at an
/// internal key receives internal keys.
pub(crate) fn is_watched(range: &KeyRange, key: &[u8]) -> bool {
    let is_internal = || key.starts_with(INTERNAL_KEY_PREFIX.as_bytes());
    range.contains(key) && (!is_internal() || range.start.is_internal())
}

impl<'a> ChangeReader<'a> {
    pub fn new(log: &'a ValueLog) -> Self {
        Self { log, frames: FrameReader::new(log), lookups: FrameReader::new(log) }
    }

    /// Returns the next events in `range` after `after`: at most `events_max`, and possibly none.
    /// Stops after `revision`, which the log must include, or before an unreadable change. Fails only
    /// if that is the first.
    pub fn events(
        &mut self,
        range: &KeyRange,
        after: EventId,
        revision: u64,
        events_max: usize,
    ) -> io::Result<EventBatch> {
        let mut cursors = [EventCursor::new(range.clone(), after, events_max)];
        self.advance(&mut cursors, revision)?;
        let [cursor] = cursors;
        Ok(cursor.batch)
    }

    /// Like [`ChangeReader::events`] for the first of `cursors`. The same scan advances the others
    /// whose position it passes.
    pub fn advance(&mut self, cursors: &mut [EventCursor], revision: u64) -> io::Result<()> {
        let after = cursors[0].batch.scanned;
        let mut scanned = after;
        let result = self.scan(cursors, revision, &mut scanned);
        for cursor in cursors.iter_mut().filter(|it| it.has_room() && it.batch.scanned >= after) {
            cursor.batch.scanned = cursor.batch.scanned.max(scanned);
        }
        cursors[0].batch.scanned = scanned;
        // After any progress, the next call meets the error again.
        result.or_else(|error| if scanned == after { Err(error) } else { Ok(()) })
    }

    /// Offers the changes after `scanned` to `cursors`, until the first is full.
    fn scan(
        &mut self,
        cursors: &mut [EventCursor],
        revision: u64,
        scanned: &mut EventId,
    ) -> io::Result<()> {
        let mut index = PrefixIndex::default();
        for (number, cursor) in cursors.iter().enumerate() {
            index.add(&cursor.prefix, number);
        }
        let after = *scanned;
        let (next_revision, next_position) = after.next_event();
        let mut address = self.log.seek(next_revision, next_position);
        let mut work = 0;
        while address < self.log.end() {
            let (change, next) = read_change(&mut self.frames, address)?;
            address = next;
            let id = EventId::within_revision(change.revision, change.position);
            if id <= after {
                continue;
            }
            if change.revision > revision {
                break;
            }
            *scanned = id.before_event();
            if !cursors[0].has_room() || work >= SCANNED_CHANGES_MAX * CURSORS_PER_CHANGE {
                return Ok(());
            }
            work += CURSORS_PER_CHANGE;
            let mut event = None;
            for number in index.matching(change.key) {
                work += 1;
                let cursor = &mut cursors[number];
                let is_due = cursor.has_room() && (after..id).contains(&cursor.batch.scanned);
                if is_due && is_watched(&cursor.range, change.key) {
                    if event.is_none() {
                        event = Some(read_event(&mut self.lookups, self.log, change)?);
                    }
                    cursor.batch.events.extend(event.clone());
                    cursor.batch.scanned = id;
                }
            }
            *scanned = id;
        }
        *scanned = after.max(EventId::end_of(revision));
        Ok(())
    }

    /// Returns the address of the first change after `revision`.
    pub(super) fn address_after(&mut self, revision: u64) -> io::Result<u64> {
        let mut address = self.log.seek(revision + 1, 1);
        while address < self.log.end() {
            match read_change(&mut self.frames, address)? {
                (change, next) if change.revision <= revision => address = next,
                _ => break,
            }
        }
        Ok(address)
    }

    /// Returns why the change at `address` removed its key.
    pub(super) fn removal_at(&mut self, address: u64) -> io::Result<Removal> {
        match read_change(&mut self.lookups, address)?.0.outcome {
            OutcomeV1::Removed(removal) => Ok(removal),
            OutcomeV1::Put(_) => Err(broken_chain(self.log, address)),
        }
    }

    /// Returns the record that `key` had at `revision`, starting from its later change at
    /// `address`. `boundary` is [`ChangeReader::address_after`] of that revision.
    pub(super) fn record_at(
        &mut self,
        key: &[u8],
        revision: u64,
        boundary: u64,
        mut address: u64,
    ) -> io::Result<Record> {
        loop {
            let (change, _) = read_change(&mut self.lookups, address)?;
            let earlier = match (change.outcome, change.previous) {
                _ if change.key != key => break,
                (OutcomeV1::Put(record), _) | (_, PreviousV1::Record(record))
                    if record.revision <= revision =>
                {
                    return Ok(record.to_record(key));
                }
                (OutcomeV1::Put(record), _) if record.skip_address > boundary => {
                    record.skip_address
                }
                (_, PreviousV1::Record(record)) => record.address,
                (_, PreviousV1::At(earlier)) => earlier,
                (_, PreviousV1::Absent) => break,
            };
            if earlier >= address {
                break;
            }
            address = earlier;
        }
        Err(broken_chain(self.log, address))
    }
}

/// Recreates the lists for the damaged index of `segment`, from memory or else from its changes.
/// Blocks on disk I/O.
///
/// # Errors
/// See [`ChangeReader`].
pub fn recreate_lists(
    history: &History,
    segment: &Segment,
    is_evicted: bool,
) -> io::Result<SegmentLists> {
    let addresses = segment.start()..segment.end();
    let mut deletions = Vec::new();
    if !segment.has_changes() {
        return Ok(SegmentLists::default());
    }
    if !is_evicted && history.has_tombstones_after(segment.last_revision() - 1) {
        let inside = history.deletions.iter().filter(|(_, it)| addresses.contains(&it.address));
        deletions.extend(inside.map(|(id, tombstone)| tombstone.to_deletion(id)));
        deletions.sort_unstable_by_key(|deletion| deletion.address);
        return Ok(SegmentLists { replaced_values: None, deletions });
    }
    let mut reader = ChangeReader::new(&history.log);
    let mut replaced_values = Vec::new();
    let mut next = addresses.start;
    while next < addresses.end {
        let address = next;
        let change;
        (change, next) = read_change(&mut reader.frames, address)?;
        let event = read_event(&mut reader.lookups, &history.log, change)?;
        let Some(previous) = event.previous else { continue };
        let revision = event.id.revision();
        let created_revision = previous.created_revision();
        replaced_values.extend(previous.stored_value().map(|value| (revision, value)));
        if !matches!(event.change, Change::Put(_)) && created_revision < revision {
            deletions.push(Deletion { key: event.key, created_revision, revision, address });
        }
    }
    Ok(SegmentLists { replaced_values: Some(replaced_values), deletions })
}

/// Reads the retained changes in `segment`, but not their values. Calls `pause` after each. Blocks on
/// disk I/O.
///
/// # Errors
/// See [`ChangeReader`].
pub fn verify_changes(
    history: &History,
    segment: &Segment,
    mut pause: impl FnMut(),
) -> io::Result<()> {
    if !segment.has_changes() || segment.last_revision() <= history.compacted_revision {
        return Ok(());
    }
    let mut reader = ChangeReader::new(&history.log);
    let start = segment.start().max(history.start());
    let end = segment.end();
    let mut address = start;
    while address < end {
        let change;
        (change, address) = read_change(&mut reader.frames, address)?;
        // The record that a retained change replaced may be in a compacted one.
        if let PreviousV1::At(previous) = change.previous
            && previous < start
        {
            read_change(&mut reader.lookups, previous)?;
        }
        pause();
    }
    Ok(())
}

/// Converts a change, after reading its previous record if necessary.
pub(super) fn read_event(
    frames: &mut FrameReader<'_>,
    log: &ValueLog,
    change: ChangeV1<'_>,
) -> io::Result<Event> {
    let previous = match change.previous {
        PreviousV1::At(address) => match read_change(frames, address)?.0.outcome {
            OutcomeV1::Put(record) => PreviousV1::Record(record),
            OutcomeV1::Removed(_) => return Err(broken_chain(log, address)),
        },
        previous => previous,
    };
    Ok(to_event(ChangeV1 { previous, ..change }, log))
}

/// Converts a change whose previous record is not [`PreviousV1::At`].
pub(super) fn to_event(change: ChangeV1<'_>, log: &ValueLog) -> Event {
    let key = Key::from(change.key);
    let pin = |record: RecordV1<'_>| PinnedRecord::new(record.to_record(change.key), log);
    Event {
        id: EventId::within_revision(change.revision, change.position),
        change: match change.outcome {
            OutcomeV1::Put(record) => Change::Put(pin(record)),
            OutcomeV1::Removed(removal) => removal.into(),
        },
        previous: match change.previous {
            PreviousV1::Record(record) => Some(pin(record)),
            PreviousV1::Absent | PreviousV1::At(_) => None,
        },
        key,
    }
}

/// Reads the change at `address`. Also returns the address of the next change.
pub(super) fn read_change<'a>(
    frames: &'a mut FrameReader<'_>,
    address: u64,
) -> io::Result<(ChangeV1<'a>, u64)> {
    let (mut change, mut next) = frames.read::<ChangeV1<'_>>(address)?;
    if let OutcomeV1::Put(record) = &mut change.outcome {
        record.address = address;
        if let ValueV1::Stored(value) = &mut record.value {
            value.address = next;
            next += u64::from(value.bytes);
        }
    }
    Ok((change, next))
}

fn broken_chain(log: &ValueLog, address: u64) -> io::Error {
    corruption_error(log, address, "the change is not an earlier version of its key")
}

/// Fetches the record that `key` had at `revision`, because reading it failed with `local`. Blocks.
pub(super) fn fetch_record(
    log: &ValueLog,
    key: &[u8],
    revision: u64,
    local: io::Error,
) -> io::Result<Record> {
    let request = ReplicaRequestV1::Record { key: key.into(), revision };
    let response = log.fetch_blocking(request, local)?;
    let record: RecordV1<'_> = codec::decode_v2("record", &response)?;
    Ok(record.to_record(key))
}
