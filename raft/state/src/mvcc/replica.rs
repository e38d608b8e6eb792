//! Reads of another member's history, in place of changes that this node cannot read, and the
//! responses to such reads.
//!
//! | [`ReplicaRequestV1`] | Response |
//! |---|---|
//! | `Value` | the value |
//! | `Record` | a [`RecordV1`] |
//! | `Changes` | a list of [`ChangeV1`], and the position up to which the history was scanned |
//! | `Unreadable` | a list of keys |
//! | `Values` | a list of values, which is not empty |

use std::io;

use bytes::Bytes;
use hearthdb_io::codec;
use hearthdb_io::storage_error::is_corruption;

use crate::command::key::Key;
use crate::mvcc::changes::{ChangeReader, EventBatch, EventCursor, to_event};
use crate::mvcc::range::local_record;
use crate::state::contents::State;
use crate::state::event::{Change, Event, EventId};
use crate::state::history::{ChangeV1, OutcomeV1, PreviousV1, Removal};
use crate::state::record::{Record, RecordV1, ValueV1};
use crate::value_log::ValueLog;
use crate::value_log::replicas::ReplicaRequestV1;

/// Maximum number of changes in a response.
const EVENTS_MAX: u32 = 256;

/// Returns this node's response to `request`, or `None` if it has no intact copy and never will.
/// Never asks other members. Blocks on disk I/O.
///
/// # Errors
/// Fails if the node is behind, or a read fails for a reason that may pass.
pub fn respond(state: &State, request: &ReplicaRequestV1) -> io::Result<Option<Bytes>> {
    let (ReplicaRequestV1::Value { revision, .. }
    | ReplicaRequestV1::Record { revision, .. }
    | ReplicaRequestV1::Changes { revision, .. }
    | ReplicaRequestV1::Values { revision, .. }
    | ReplicaRequestV1::Unreadable { revision, .. }) = *request;
    if revision > state.revision() {
        let reason = format!("it has not applied revision {revision} yet");
        return Err(io::Error::new(io::ErrorKind::WouldBlock, reason));
    }
    match read(state, request) {
        Err(error) if is_corruption(&error) => Ok(None),
        result => result,
    }
}

fn read(state: &State, request: &ReplicaRequestV1) -> io::Result<Option<Bytes>> {
    let oldest = state.compacted_revision();
    Ok(match request {
        ReplicaRequestV1::Value { key, revision, .. } => {
            let record = local_record(state, key, oldest.max(*revision))?;
            let record = record.map(|record| state.pin_record(&record));
            let record = record.filter(|it| it.replica_request().as_ref() == Some(request));
            let read = record.map(|it| it.try_read().map_or_else(|| it.read_uncached(), Ok));
            read.transpose()?
        }
        ReplicaRequestV1::Record { key, revision } if *revision >= oldest => {
            match local_record(state, key, *revision)? {
                Some(record) => Some(codec::encode_v2("record", &portable(&record))?.into()),
                None => None,
            }
        }
        ReplicaRequestV1::Changes { range, after, revision, events_max } => {
            let after = EventId::within_revision(after.0, after.1);
            if after.last_complete_revision() < oldest {
                return Ok(None);
            }
            let events_max = EVENTS_MAX.min(*events_max) as usize;
            let mut reader = ChangeReader::new(&state.history.log);
            let batch = reader.events(range, after, *revision, events_max)?;
            let changes: Vec<_> = batch.events.iter().map(to_change).collect();
            Some(codec::encode_v2("changes", &(changes, batch.scanned.parts()))?.into())
        }
        ReplicaRequestV1::Unreadable { records, .. } => {
            let unreadable = records.iter().filter(|(key, revision)| {
                let current = state.pin(key).filter(|it| it.revision == *revision);
                current.is_some_and(|record| record.read_uncached().is_err())
            });
            let keys: Vec<_> = unreadable.map(|(key, _)| key).collect();
            Some(codec::encode("keys", &keys)?.into())
        }
        ReplicaRequestV1::Values { records, .. } => {
            let mut values = Vec::new();
            for (key, revision) in records {
                let at = oldest.max(*revision).min(state.revision());
                match read_small_value(state, key, at) {
                    Ok(Some(value)) => values.push(value),
                    Err(error) if values.is_empty() => return Err(error),
                    // The rest is requested again, and then fails with its own error.
                    Ok(None) | Err(_) => break,
                }
            }
            (!values.is_empty()).then_some(codec::encode("values", &values)?.into())
        }
        ReplicaRequestV1::Record { .. } => None,
    })
}

fn read_small_value(state: &State, key: &Key, revision: u64) -> io::Result<Option<Bytes>> {
    let record = local_record(state, key, revision)?.filter(Record::is_small_but_stored);
    record.map(|record| state.pin_record(&record).read_uncached()).transpose()
}

/// Returns `record` without this node's addresses. No log has the address that its value gets.
fn portable(record: &Record) -> RecordV1<'_> {
    let mut record = RecordV1::from(record);
    (record.address, record.skip_address) = (0, 0);
    if let ValueV1::Stored(value) = &mut record.value {
        value.address = u64::MAX;
    }
    record
}

fn to_change(event: &Event) -> ChangeV1<'_> {
    let (revision, position) = event.id.parts();
    ChangeV1 {
        key: &event.key,
        revision,
        position,
        outcome: match &event.change {
            Change::Put(record) => OutcomeV1::Put(portable(record)),
            Change::Deleted => OutcomeV1::Removed(Removal::Deleted),
            Change::Expired => OutcomeV1::Removed(Removal::Expired),
        },
        previous: match &event.previous {
            Some(record) => PreviousV1::Record(portable(record)),
            None => PreviousV1::Absent,
        },
    }
}

/// Like [`ChangeReader::events`], but turns to the other members if the next change is unreadable.
/// Blocks on disk and network I/O.
pub(crate) fn read_events(
    log: &ValueLog,
    cursor: EventCursor,
    revision: u64,
) -> io::Result<EventBatch> {
    let mut reader = ChangeReader::new(log);
    let local =
        match reader.events(&cursor.range, cursor.batch.scanned, revision, cursor.events_max) {
            Ok(batch) => return Ok(batch),
            Err(error) => error,
        };
    let mut events = Vec::new();
    let scanned = fetch_changes(log, cursor, revision, local, |change| {
        events.push(to_event(change, log));
        Ok(true)
    })?;
    Ok(EventBatch { events, scanned })
}

/// Fetches the next changes of `cursor` up to `revision`, because reading the first failed with `local`.
/// Offers them to `visit`, until that refuses one. Returns the position after which to continue. Blocks
/// on network I/O.
pub(super) fn fetch_changes(
    log: &ValueLog,
    cursor: EventCursor,
    revision: u64,
    local: io::Error,
    mut visit: impl FnMut(ChangeV1<'_>) -> io::Result<bool>,
) -> io::Result<EventId> {
    let request = ReplicaRequestV1::Changes {
        range: cursor.range,
        after: cursor.batch.scanned.parts(),
        revision,
        events_max: u32::try_from(cursor.events_max).unwrap_or(EVENTS_MAX),
    };
    let response = log.fetch_blocking(request, local)?;
    let (changes, (revision, position)): (Vec<ChangeV1<'_>>, _) =
        codec::decode_v2("changes", &response)?;
    for change in changes {
        if !visit(change)? {
            return Ok(EventId::within_revision(change.revision, change.position).before_event());
        }
    }
    Ok(EventId::within_revision(revision, position))
}
