//! Converts entry payloads to and from a kind and a body, which the log and the peer protocol embed
//! in their own layouts.

use std::io;

use bytes::Bytes;
use openraft::EntryPayload;

use crate::command::batch::CommandBatch;
use crate::types::membership_codec;
use crate::types::raft::Payload;

const BLANK: u8 = 0;
// Kind 1, a single command, is retired.
const MEMBERSHIP: u8 = 2;
const COMMAND_BATCH: u8 = 3;

/// Returns the kind and body of a payload. A batch's bytes are shared, not copied.
pub fn payload_parts(payload: &Payload) -> io::Result<(u8, Bytes)> {
    Ok(match payload {
        EntryPayload::Blank => (BLANK, Bytes::new()),
        EntryPayload::Normal(batch) => (COMMAND_BATCH, batch.bytes().clone()),
        EntryPayload::Membership(membership) => {
            (MEMBERSHIP, membership_codec::encode(membership)?.into())
        }
    })
}

/// Reverses [`payload_parts`].
///
/// # Errors
/// Returns `InvalidData` if the kind is unknown or the body is invalid for that kind.
pub fn payload_from_parts(kind: u8, body: Bytes) -> io::Result<Payload> {
    match kind {
        BLANK if body.is_empty() => Ok(EntryPayload::Blank),
        COMMAND_BATCH => Ok(EntryPayload::Normal(CommandBatch::from_bytes(body)?)),
        MEMBERSHIP => Ok(EntryPayload::Membership(membership_codec::decode(&body)?)),
        other => {
            let message = format!("entry: unknown payload kind {other}, or unexpected body");
            Err(io::Error::new(io::ErrorKind::InvalidData, message))
        }
    }
}

/// Returns the approximate size of a payload in memory and in the log.
pub fn payload_size_bytes(payload: &Payload) -> u64 {
    match payload {
        EntryPayload::Normal(batch) => batch.bytes().len() as u64 + 64,
        EntryPayload::Blank | EntryPayload::Membership(_) => 64,
    }
}
