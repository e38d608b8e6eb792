//! A decoder for the body of a backup in format 1, as written by commit 5c7bca9. The layouts in
//! this file are frozen.
//!
//! Format 1 has no versions, so every key gets version 1. Its revisions are log indexes.

use std::io::{self, Read};
use std::num::NonZeroU64;

use bytes::Bytes;
use serde::Deserialize;

use crate::codec;
use crate::command::reply::{Reply, TxnReply, TxnResult, TxnValue};
use crate::state::idempotency_table::CachedResponse;
use crate::storage::snapshot::frames;
use crate::storage::snapshot::items::{ItemV2, MetaV3};
use crate::types::id_codec::LogIdV1;
use crate::types::membership_codec::StoredMembershipV2;

const MAGIC: &[u8; 8] = b"HEARTHK\x01";
/// The index of [`Reply::Txn`], the only variant whose layout has changed since.
const TXN_VARIANT: u32 = 6;

/// An item whose cached reply, if it has one, decodes as `R`.
#[derive(Deserialize)]
enum ItemV1<'a, R> {
    Meta(MetaV2),
    Key {
        key: &'a str,
        revision: u64,
        created_revision: u64,
        expires_at_ms: Option<NonZeroU64>,
        content_type: &'a str,
        value: &'a [u8],
    },
    Ages {
        name: &'a str,
        revision: u64,
        created_revision: u64,
        ages: &'a [u8],
    },
    CachedResponse {
        key: &'a str,
        fingerprint: u128,
        revision: u64,
        expires_at_ms: u64,
        reply: R,
    },
    /// These fields are not verified, because the checksum at the end of the file covers the same.
    End {
        items: u64,
        checksum: u32,
    },
}

#[derive(Deserialize)]
struct MetaV2 {
    last_applied: Option<LogIdV1>,
    membership: StoredMembershipV2,
    clock_ms: u64,
    keys: u64,
    age_lists: u64,
    cached_responses: u64,
    data_bytes: u64,
    hash: u64,
}

/// A reply, on the assumption that it belongs to a transaction.
#[derive(Deserialize)]
struct TxnReplyV1 {
    variant: u32,
    succeeded: bool,
    results: Vec<TxnResultV1>,
}

#[derive(Deserialize)]
enum TxnResultV1 {
    Put { created: bool },
    Deleted { existed: bool },
    Get(Option<TxnValueV1>),
    Added(i64),
}

#[derive(Deserialize)]
struct TxnValueV1 {
    value: Bytes,
    content_type: String,
    revision: u64,
    created_revision: u64,
    expires_in_ms: Option<u64>,
}

/// Like [`read_items`](super::contents::read_items), for format 1.
pub(super) fn read_items(
    mut input: impl Read,
    mut visit: impl FnMut(ItemV2<'_>) -> io::Result<()>,
) -> io::Result<MetaV3> {
    let mut magic = [0; MAGIC.len()];
    input.read_exact(&mut magic)?;
    if magic != *MAGIC {
        return Err(frames::corruption_error(0, "invalid magic bytes"));
    }
    let (mut offset, mut body, mut meta) = (MAGIC.len() as u64, Vec::new(), None);
    loop {
        frames::read(&mut input, offset, &mut body)?;
        match decode(&body).map_err(|error| frames::corruption_error(offset, error))? {
            ItemV2::Meta(found) => meta = Some(*found),
            ItemV2::End { .. } => {
                return meta.ok_or_else(|| frames::corruption_error(offset, "no metadata item"));
            }
            item => visit(item)?,
        }
        offset += frames::encoded_len(&body);
    }
}

fn decode(body: &[u8]) -> Result<ItemV2<'_>, codec::CodecError> {
    match codec::decode_v2::<ItemV1<'_, TxnReplyV1>>("item", body) {
        Ok(ItemV1::CachedResponse { reply, .. }) if reply.variant != TXN_VARIANT => {}
        Ok(item) => return Ok(item.into()),
        Err(_) => {}
    }
    codec::decode_v2::<ItemV1<'_, Reply>>("item", body).map(Into::into)
}

impl<'a, R: Into<Reply>> From<ItemV1<'a, R>> for ItemV2<'a> {
    fn from(item: ItemV1<'a, R>) -> Self {
        match item {
            ItemV1::Meta(meta) => Self::Meta(Box::new(MetaV3 {
                last_applied: meta.last_applied,
                membership: meta.membership,
                clock_ms: meta.clock_ms,
                keys: meta.keys,
                age_lists: meta.age_lists,
                cached_responses: meta.cached_responses,
                data_bytes: meta.data_bytes,
                hash: meta.hash,
                revision: meta.last_applied.map_or(0, |id| id.index),
                compacted_revision: 0,
                value_log_end: 0,
            })),
            ItemV1::Key {
                key,
                revision,
                created_revision,
                expires_at_ms,
                content_type,
                value,
            } => Self::KeyWithValue {
                key: key.as_bytes(),
                revision,
                created_revision,
                version: 1,
                expires_at_ms,
                content_type,
                value,
            },
            ItemV1::Ages {
                name,
                revision,
                created_revision,
                ages,
            } => Self::Ages {
                name,
                revision,
                created_revision,
                ages,
            },
            ItemV1::CachedResponse {
                key,
                fingerprint,
                revision,
                expires_at_ms,
                reply,
            } => {
                let response = CachedResponse {
                    fingerprint,
                    revision,
                    expires_at_ms,
                    reply: reply.into(),
                };
                Self::CachedResponse {
                    key,
                    response: response.into(),
                }
            }
            ItemV1::End { items, checksum } => Self::End { items, checksum },
        }
    }
}

impl From<TxnReplyV1> for Reply {
    fn from(reply: TxnReplyV1) -> Self {
        let results = reply.results.into_iter().map(|result| match result {
            TxnResultV1::Put { created } => TxnResult::Put { created },
            TxnResultV1::Deleted { existed } => TxnResult::Deleted { existed },
            TxnResultV1::Get(found) => TxnResult::Get(found.map(|found| TxnValue {
                value: found.value,
                content_type: found.content_type,
                revision: found.revision,
                created_revision: found.created_revision,
                expires_in_ms: found.expires_in_ms,
                version: 1,
            })),
            TxnResultV1::Added(sum) => TxnResult::Added(sum),
        });
        Self::Txn(Box::new(TxnReply {
            succeeded: reply.succeeded,
            results: results.collect(),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The backup in `raft/tests/fixtures` has neither of these replies.
    #[test]
    fn decodes_cached_replies() {
        // The response with key "k", fingerprint 7, revision 8 and expiry time 9.
        let decode_reply = |reply: &[u8]| {
            let body = [&[2, 3, 1, b'k', 7, 8, 9], reply].concat();
            match decode(&body).unwrap() {
                ItemV2::CachedResponse { response, .. } => CachedResponse::from(response).reply,
                other => panic!("{other:?}"),
            }
        };
        let found = TxnValue {
            value: Bytes::from_static(b"v"),
            content_type: String::new(),
            revision: 5,
            created_revision: 4,
            expires_in_ms: None,
            version: 1,
        };
        assert_eq!(
            decode_reply(&[6, 1, 2, 2, 1, 1, b'v', 0, 5, 4, 0, 0, 1]),
            Reply::Txn(Box::new(TxnReply {
                succeeded: true,
                results: vec![
                    TxnResult::Get(Some(found)),
                    TxnResult::Put { created: true }
                ],
            }))
        );
        // Apart from the variant, these bytes are also a valid transaction without results.
        assert_eq!(
            decode_reply(&[10, 1, 0]),
            Reply::Lock {
                token: 1,
                granted: false
            }
        );
    }
}
