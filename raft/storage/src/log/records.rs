//! Log record types and their encoding.
//!
//! ```text
//! byte 0        kind
//! byte 1..5     body length, little-endian
//! byte 5..9     CRC-32 of kind, length and body
//! byte 9..      body, starting with its own format byte
//! ```

use std::io;

use bytes::Bytes;
use hearthdb_io::codec::{self, FORMAT_V1, RECORD_BYTES_MAX};
use hearthdb_io::storage_error::{corruption, newer_version};
use hearthdb_state::types::id_codec::{LogIdV1, VoteV1};
use hearthdb_state::types::payload_codec::{payload_from_parts, payload_parts};
use hearthdb_state::types::raft::Entry;
use serde::{Deserialize, Serialize};

use crate::log::frame::Frame;

/// The persistent log state other than the entries.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct HardState {
    pub vote: Option<VoteV1>,
    pub committed: Option<LogIdV1>,
    pub purged: Option<LogIdV1>,
}

/// The first record of each segment: the log state at the end of the preceding segments, which may
/// have been deleted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PriorStateV1 {
    pub vote: Option<VoteV1>,
    pub committed: Option<LogIdV1>,
    pub purged: Option<LogIdV1>,
    /// ID of the last entry, even if it was purged.
    pub last: Option<LogIdV1>,
}

/// A decoded log record.
#[derive(Debug, PartialEq)]
pub enum Record {
    PriorState(PriorStateV1),
    Entry(Entry),
    Vote(VoteV1),
    Committed(LogIdV1),
    /// Removal of all entries from this index onward.
    Truncated(u64),
    Purged(LogIdV1),
}

const PRIOR_STATE: u8 = 1;
const ENTRY: u8 = 2;
const VOTE: u8 = 3;
const COMMITTED: u8 = 4;
const TRUNCATED: u8 = 5;
const PURGED: u8 = 6;

const HEADER_BYTES: usize = 9;
const HEADER_BYTES_U32: u32 = 9;
/// Size of an entry header: format byte, payload kind, term and index.
const ENTRY_HEADER_BYTES: usize = 1 + 1 + 8 + 8;
/// Maximum size of a record body. It allows for the entry header because a transaction can use the
/// full command size limit.
const BODY_BYTES_MAX: u64 = RECORD_BYTES_MAX + ENTRY_HEADER_BYTES as u64;

fn put_record(frame: &mut Frame, kind: u8, body: [&[u8]; 2]) -> io::Result<u32> {
    let bytes = body[0].len() + body[1].len();
    let len = u32::try_from(bytes)
        .ok()
        .filter(|len| u64::from(*len) <= BODY_BYTES_MAX)
        .ok_or_else(|| record_too_large(bytes))?;
    let mut header = [0; HEADER_BYTES];
    header[0] = kind;
    header[1..5].copy_from_slice(&len.to_le_bytes());
    let checksum = checksum(&header[..5], body);
    header[5..].copy_from_slice(&checksum.to_le_bytes());
    frame.append(&header);
    body.iter().for_each(|chunk| frame.append(chunk));
    Ok(HEADER_BYTES_U32 + len)
}

fn checksum(header: &[u8], body: [&[u8]; 2]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(header);
    body.iter().for_each(|chunk| hasher.update(chunk));
    hasher.finalize()
}

fn put_serialized<T: Serialize>(
    frame: &mut Frame,
    kind: u8,
    record_name: &'static str,
    record: &T,
) -> io::Result<()> {
    put_record(frame, kind, [&codec::encode(record_name, record)?, &[]]).map(drop)
}

pub(super) fn put_prior_state(frame: &mut Frame, prior_state: &PriorStateV1) -> io::Result<()> {
    put_serialized(frame, PRIOR_STATE, "prior log state", prior_state)
}

pub(super) fn put_vote(frame: &mut Frame, vote: &VoteV1) -> io::Result<()> {
    put_serialized(frame, VOTE, "vote", vote)
}

pub(super) fn put_committed(frame: &mut Frame, committed: &LogIdV1) -> io::Result<()> {
    put_serialized(frame, COMMITTED, "committed log ID", committed)
}

pub(super) fn put_truncated(frame: &mut Frame, from: u64) -> io::Result<()> {
    put_serialized(frame, TRUNCATED, "truncation", &from)
}

pub(super) fn put_purged(frame: &mut Frame, purged: &LogIdV1) -> io::Result<()> {
    put_serialized(frame, PURGED, "purged log ID", purged)
}

/// Appends `entry` to `frame` and returns the record length in bytes, excluding sector tags.
pub(super) fn put_entry(frame: &mut Frame, entry: &Entry) -> io::Result<u32> {
    let (kind, payload) = payload_parts(&entry.payload)?;
    let id = LogIdV1::from(entry.log_id);
    let mut header = [0; ENTRY_HEADER_BYTES];
    header[0] = FORMAT_V1;
    header[1] = kind;
    header[2..10].copy_from_slice(&id.term.to_le_bytes());
    header[10..].copy_from_slice(&id.index.to_le_bytes());
    put_record(frame, ENTRY, [&header, &payload])
}

/// Returns the length that the corrupt record at the start of `bytes` claims, if that is possible,
/// and whether it is an entry. A vote is shorter than any entry with a payload.
pub(super) fn peek(bytes: &[u8]) -> Option<(usize, bool)> {
    let [kind, len @ ..] = *bytes.first_chunk::<5>()?;
    let body_len = u32::from_le_bytes(len) as usize;
    let is_possible = body_len > 0 && HEADER_BYTES + body_len <= bytes.len();
    is_possible.then_some((HEADER_BYTES + body_len, kind == ENTRY && body_len > ENTRY_HEADER_BYTES))
}

/// Returns the kind and the body of the first record in `bytes`.
///
/// # Errors
/// Reports corruption if the record is corrupt or truncated.
pub(super) fn verify(bytes: &[u8]) -> io::Result<(u8, &[u8])> {
    let (header, rest) = bytes
        .split_first_chunk::<HEADER_BYTES>()
        .ok_or_else(|| corruption("truncated record header"))?;
    let [kind, l0, l1, l2, l3, c0, c1, c2, c3] = *header;
    let len = u32::from_le_bytes([l0, l1, l2, l3]);
    if u64::from(len) > BODY_BYTES_MAX {
        return Err(record_too_large(len as usize));
    }
    let body = rest.get(..len as usize).ok_or_else(|| corruption("truncated record body"))?;
    if u32::from_le_bytes([c0, c1, c2, c3]) != checksum(&header[..5], [body, &[]]) {
        return Err(corruption("record checksum mismatch"));
    }
    Ok((kind, body))
}

/// Decodes the first record in `bytes` and returns it with its encoded length. Ignores any bytes
/// after it.
///
/// # Errors
/// Reports corruption if the record is corrupt or truncated, and a [`newer_version`] if it is intact
/// but cannot be decoded.
pub fn read(bytes: &[u8]) -> io::Result<(Record, usize)> {
    let (kind, body) = verify(bytes)?;
    Ok((decode(kind, body).map_err(newer_version)?, HEADER_BYTES + body.len()))
}

fn decode(kind: u8, body: &[u8]) -> io::Result<Record> {
    Ok(match kind {
        PRIOR_STATE => Record::PriorState(codec::decode("prior log state", body)?),
        ENTRY => Record::Entry(decode_entry(body)?),
        VOTE => Record::Vote(codec::decode("vote", body)?),
        COMMITTED => Record::Committed(codec::decode("committed log ID", body)?),
        TRUNCATED => Record::Truncated(codec::decode("truncation", body)?),
        PURGED => Record::Purged(codec::decode("purged log ID", body)?),
        other => {
            return Err(newer_version(format!(
                "record kind {other} is not supported; a newer Hearth wrote it"
            )));
        }
    })
}

fn decode_entry(body: &[u8]) -> io::Result<Entry> {
    let (header, payload) = body
        .split_first_chunk::<ENTRY_HEADER_BYTES>()
        .ok_or_else(|| corruption("truncated entry header"))?;
    let [format, kind, numbers @ ..] = header;
    if *format != FORMAT_V1 {
        return Err(codec::CodecError::UnknownFormat {
            what: "entry",
            found: *format,
            known: FORMAT_V1,
        }
        .into());
    }
    let read_u64 = |at: usize| {
        let mut bytes = [0; 8];
        bytes.copy_from_slice(&numbers[at..at + 8]);
        u64::from_le_bytes(bytes)
    };
    let id = LogIdV1 { term: read_u64(0), index: read_u64(8) };
    Ok(Entry {
        log_id: id.into(),
        payload: payload_from_parts(*kind, Bytes::copy_from_slice(payload))?,
    })
}

fn record_too_large(bytes: usize) -> io::Error {
    corruption(format!(
        "record size of {bytes} bytes exceeds the maximum of {BODY_BYTES_MAX} bytes"
    ))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use hearthdb_state::command::Command;
    use hearthdb_state::types::member::Member;
    use hearthdb_state::types::raft::{LogId, Membership};
    use openraft::EntryPayload;

    use super::*;
    use crate::testing::fixtures::age;
    use crate::testing::golden;

    /// Returns the bytes that `put` appends to a frame.
    fn encoded_bytes(put: impl FnOnce(&mut Frame) -> io::Result<()>) -> Vec<u8> {
        let mut frame = Frame::new(0, &[], Vec::new());
        put(&mut frame).unwrap();
        frame.bytes.split_off(crate::log::frame::HEADER_BYTES)
    }

    fn encode(record: &Record) -> Vec<u8> {
        encoded_bytes(|frame| match record {
            Record::PriorState(state) => put_prior_state(frame, state),
            Record::Entry(entry) => put_entry(frame, entry).map(drop),
            Record::Vote(vote) => put_vote(frame, vote),
            Record::Committed(id) => put_committed(frame, id),
            Record::Truncated(from) => put_truncated(frame, *from),
            Record::Purged(id) => put_purged(frame, id),
        })
    }

    fn sample_records() -> [(&'static str, Record); 8] {
        let id = LogIdV1 { term: 2, index: 256 };
        let vote = VoteV1 { term: 2, node_id: 3, committed: true };
        let prior_state =
            PriorStateV1 { vote: Some(vote), committed: Some(id), purged: None, last: Some(id) };
        let command = Command::encode(&age("n", 9)).unwrap();
        let member = Member { level: 6, ..Member::new("a", "b") };
        let membership = Membership::new(vec![[1].into()], BTreeMap::from([(1, member)])).unwrap();
        let entry = |index, payload| {
            let log_id = LogId::new_term_index(2, index);
            Record::Entry(Entry { log_id, payload })
        };
        [
            ("prior state", Record::PriorState(prior_state)),
            ("entry blank", entry(255, EntryPayload::Blank)),
            ("entry command", entry(256, EntryPayload::Normal(command.into()))),
            ("entry membership", entry(257, EntryPayload::Membership(membership))),
            ("vote", Record::Vote(vote)),
            ("committed", Record::Committed(id)),
            ("truncated", Record::Truncated(7)),
            ("purged", Record::Purged(id)),
        ]
    }

    #[test]
    fn records_match_golden_bytes_and_round_trip() {
        let written = sample_records().map(|(name, record)| {
            let bytes = encode(&record);
            assert_eq!(read(&bytes).unwrap(), (record, bytes.len()), "{name}");
            (format!("log record {name}"), bytes)
        });
        golden::check(golden::LOG, "", &written);
    }

    #[test]
    fn detects_every_bit_flip_and_truncation() {
        for (name, record) in sample_records() {
            let good = encode(&record);
            for at in 0..good.len() {
                assert!(read(&good[..at]).is_err(), "{name} truncated at {at}");
                for bit in 0..8 {
                    let mut corrupt = good.clone();
                    corrupt[at] ^= 1 << bit;
                    assert!(read(&corrupt).is_err(), "{name}, bit {bit} of byte {at}");
                }
            }
        }
    }

    #[test]
    fn reports_records_written_by_newer_version() {
        for (kind, message) in
            [(99, "kind 99"), (VOTE, "vote: format 9"), (ENTRY, "entry: format 9")]
        {
            let body = [9; ENTRY_HEADER_BYTES];
            let bytes = encoded_bytes(|frame| put_record(frame, kind, [&body, &[]]).map(drop));
            let error = read(&bytes).unwrap_err();
            assert!(hearthdb_io::storage_error::is_newer_version(&error), "{error}");
            let error = error.to_string();
            assert!(
                error.contains(message) && error.contains("a newer Hearth wrote it"),
                "{error}"
            );
        }
    }
}
