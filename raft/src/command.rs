//! What a client may ask of the store, as it stands in the log.
//!
//! A [`Command`] is encoded once, where the request arrives, and from then on travels as shared
//! bytes: over the peer connection to the leader, into the log, to the followers and to the state
//! machine, which decodes it and keeps a copy of the value.
//!
//! Layout, with little-endian integers:
//!
//! | bytes | field |
//! |---|---|
//! | 1 | format |
//! | 8 | the leader's clock, in milliseconds since the Unix epoch |
//! | 8 | the leader's data quota, in bytes |
//! | 2 | length of the envelope |
//! | … | envelope: the [`WriteContext`] and the idempotency key; empty if both have their defaults |
//! | … | operation |
//!
//! The clock and the quota have fixed offsets, so the leader can set them in a command that another
//! node encoded. Replicas then reach the same result whatever their own clocks and settings are.

pub(crate) mod check;
pub(crate) mod context;
pub(crate) mod level;
pub(crate) mod op;
pub(crate) mod reply;
mod wire;

use std::fmt;
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use xxhash_rust::xxh3::xxh3_128;

use crate::codec::{self, CodecError, FORMAT_V1};
use crate::command::context::WriteContext;
use crate::command::op::{Idempotency, IdempotencyKey, Op};
use crate::command::wire::OpV1;

/// The command format. Formats 1 to 3 are retired.
const FORMAT: u8 = 4;
/// An operation that changes nothing but what is due anyway. Its entry gives all replicas a log index to be compared at.
/// No client can have it written.
pub(crate) const MARK: Op = Op::Expire { keys_max: 0 };
/// Its record: the format, the number of the operation, and no keys.
const MARK_RECORD: [u8; 9] = [FORMAT_V1, 8, 0, 0, 0, 0, 0, 0, 0];
const CLOCK_BYTES: std::ops::Range<usize> = 1..9;
const QUOTA_BYTES: std::ops::Range<usize> = 9..17;
const ENVELOPE_LENGTH_BYTES: std::ops::Range<usize> = 17..19;
const HEADER_BYTES: usize = ENVELOPE_LENGTH_BYTES.end;

/// An encoded operation with the leader's clock. Cheap to clone.
#[derive(Clone, PartialEq, Eq)]
pub struct Command(Bytes);

/// What a [`Command`] says.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Decoded {
    /// The leader's clock, in milliseconds since the Unix epoch.
    pub(crate) clock_ms: u64,
    /// The leader's data quota.
    pub(crate) data_bytes_max: u64,
    pub(crate) context: WriteContext,
    /// Under which name it is to be applied once, if any.
    pub(crate) idempotency: Option<Idempotency>,
    /// What to do.
    pub(crate) op: Op,
}

impl Command {
    /// Encodes `op` with the default context.
    ///
    /// # Errors
    /// [`CodecError::Malformed`] when the operation is longer than [`codec::RECORD_BYTES_MAX`].
    pub fn encode(op: &Op) -> Result<Self, CodecError> {
        // The operation is itself a record with a format byte: the header and the operation can
        // then change independently.
        Ok(Self(codec::encode_behind(&header(&[])?, "command", &OpV1::from(op))?.into()))
    }

    /// Encodes `op` with `context`. Fails like [`Command::encode`].
    pub(crate) fn encode_with(context: &WriteContext, op: &Op) -> Result<Self, CodecError> {
        if *context == WriteContext::default() {
            return Self::encode(op);
        }
        Ok(Self(codec::encode_behind(&preamble(context, None)?, "command", &OpV1::from(op))?.into()))
    }

    /// Encodes `op` so that it is applied once under `key`, and its reply is cached for `window`.
    /// Fails like [`Command::encode`].
    pub(crate) fn encode_once(
        context: &WriteContext,
        op: &Op,
        key: &IdempotencyKey,
        window: Duration,
    ) -> Result<Self, CodecError> {
        let op = codec::encode("command", &OpV1::from(op))?;
        let mut fingerprint = xxh3_128(&op);
        if !context.fences.is_empty() {
            fingerprint ^= xxh3_128(&codec::encode("fences", &context.fences)?);
        }
        let idempotency = Idempotency {
            key: key.scoped_to(context.principal.as_ref().map(|principal| &*principal.name)),
            fingerprint,
            window_ms: u64::try_from(window.as_millis()).unwrap_or(u64::MAX),
        };
        Ok(Self([preamble(context, Some(&idempotency))?, op].concat().into()))
    }

    /// Takes over bytes from the log or from a peer. They are decoded when they are applied; before they get into the
    /// log, [`Command::check`] looks at them.
    ///
    /// # Errors
    /// [`CodecError`] when the header is not one of a command.
    pub(crate) fn from_bytes(bytes: Bytes) -> Result<Self, CodecError> {
        match bytes.first() {
            None => Err(CodecError::Empty { what: "command" }),
            Some(&FORMAT) if bytes.len() > HEADER_BYTES => Ok(Self(bytes)),
            Some(&FORMAT) => Err(CodecError::Empty { what: "command" }),
            Some(&found) => Err(CodecError::UnknownFormat { what: "command", found, known: FORMAT }),
        }
    }

    /// The encoded form.
    pub(crate) fn bytes(&self) -> &Bytes {
        &self.0
    }

    /// Whether it is [`MARK`].
    pub(crate) fn is_mark(&self) -> bool {
        self.0[HEADER_BYTES..] == MARK_RECORD
    }

    /// The same command with the leader's clock, in milliseconds since the Unix epoch.
    ///
    /// Copies only when the bytes are shared.
    #[must_use]
    pub(crate) fn stamped(self, clock_ms: u64) -> Self {
        self.with_field(CLOCK_BYTES, clock_ms)
    }

    /// The same command with the leader's data quota. Copies only when the bytes are shared.
    #[must_use]
    pub(crate) fn with_quota(self, data_bytes_max: u64) -> Self {
        self.with_field(QUOTA_BYTES, data_bytes_max)
    }

    fn with_field(self, field: std::ops::Range<usize>, value: u64) -> Self {
        let mut bytes = BytesMut::from(self.0);
        bytes[field].copy_from_slice(&value.to_le_bytes());
        Self(bytes.freeze())
    }

    /// Returns the idempotency key, if any. Fails like [`Command::decode`].
    pub(crate) fn idempotency(&self) -> Result<Option<Idempotency>, CodecError> {
        Ok(self.split()?.1)
    }

    /// Decodes the envelope, and returns it with the encoded operation.
    fn split(&self) -> Result<(WriteContext, Option<Idempotency>, &[u8]), CodecError> {
        let length = usize::from((&self.0[ENVELOPE_LENGTH_BYTES]).get_u16_le());
        let (envelope, op) = self.0[HEADER_BYTES..].split_at_checked(length).ok_or_else(too_long)?;
        let (context, idempotency) =
            if envelope.is_empty() { Default::default() } else { codec::decode_v2("envelope", envelope)? };
        Ok((context, idempotency, op))
    }

    /// What it says. Its values share the command's memory: who keeps one copies it.
    ///
    /// # Errors
    /// [`CodecError`] when the bytes are damaged.
    pub(crate) fn decode(&self) -> Result<Decoded, CodecError> {
        let (context, idempotency, op) = self.split()?;
        Ok(Decoded {
            clock_ms: (&self.0[CLOCK_BYTES]).get_u64_le(),
            data_bytes_max: (&self.0[QUOTA_BYTES]).get_u64_le(),
            context,
            idempotency,
            op: codec::decode::<OpV1<'_>>("command", op)?.into_op(&self.0),
        })
    }
}

/// Returns a header with the clock at zero and an unlimited quota.
fn header(envelope: &[u8]) -> Result<[u8; HEADER_BYTES], CodecError> {
    let length = u16::try_from(envelope.len()).map_err(|_| too_long())?;
    let mut header = [0; HEADER_BYTES];
    header[0] = FORMAT;
    header[QUOTA_BYTES].fill(u8::MAX);
    header[ENVELOPE_LENGTH_BYTES].copy_from_slice(&length.to_le_bytes());
    Ok(header)
}

/// Returns the header followed by the envelope.
fn preamble(context: &WriteContext, idempotency: Option<&Idempotency>) -> Result<Vec<u8>, CodecError> {
    let envelope = codec::encode_v2("envelope", &(context, idempotency))?;
    Ok([&header(&envelope)?[..], &envelope].concat())
}

fn too_long() -> CodecError {
    CodecError::Malformed { what: "envelope", source: Box::new(bincode::ErrorKind::SizeLimit) }
}

impl fmt::Debug for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Command({} bytes)", self.0.len())
    }
}

/// Only the size: keys and values are the users' and do not belong in logs.
impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU64;

    use super::*;
    use crate::command::op::{Condition, Expect, Test, Txn, TxnOp};

    fn ops() -> Vec<Op> {
        vec![
            Op::Put { key: "a/b".into(), value: Bytes::from_static(b"\0\xff"), content_type: "x/y".into() },
            Op::Delete { key: "ключ".into() },
            Op::AgeAppend { name: "Robert'); DROP TABLE ages;--".into(), age: 31 },
            Op::AgeDelete { name: "🔥".into() },
            Op::PutWith {
                key: "k".into(),
                value: Bytes::from_static(b"v"),
                content_type: String::new(),
                ttl_ms: NonZeroU64::new(1500),
                only_if: vec![Expect::Exists, Expect::Revisions(vec![3])],
            },
            Op::DeleteIf { key: "k".into(), only_if: vec![Expect::Absent, Expect::NotRevisions(vec![])] },
            Op::DeletePrefix { prefix: "p/".into() },
            Op::Txn(Txn {
                conditions: vec![
                    Condition { key: "a".into(), test: Test::Expect(Expect::Absent) },
                    Condition { key: "b".into(), test: Test::Value(Bytes::from_static(b"\0")) },
                ],
                then: vec![
                    TxnOp::Put {
                        key: "a".into(),
                        value: Bytes::from_static(b"1"),
                        content_type: "t".into(),
                        ttl_ms: None,
                        session: Some(7),
                    },
                    TxnOp::Add { key: "n".into(), by: -1 },
                ],
                or_else: vec![TxnOp::Get { key: "a".into() }, TxnOp::Delete { key: "b".into() }],
            }),
            Op::Expire { keys_max: 7 },
            Op::AgeDeleteIf { name: "n".into(), only_if: vec![Expect::Revisions(vec![3])] },
            Op::PutInSession {
                key: "k".into(),
                value: Bytes::from_static(b"v"),
                content_type: "t".into(),
                session: 7,
                only_if: vec![Expect::Held { lock: "l".into(), token: 9 }],
            },
            Op::OpenSession { ttl_ms: 10_000, about: Bytes::from_static(b"{}") },
            Op::EndSession { session: 7, expired: true },
            Op::AcquireLock {
                lock: "l".into(),
                session: 7,
                permits: 2,
                value: Bytes::from_static(b"v"),
                wait: true,
            },
            Op::ReleaseLock { lock: "l".into(), session: 7 },
            Op::CancelWait { lock: "l".into(), session: 7, revision: 8 },
            Op::Add { key: "n".into(), by: -1, only_if: vec![Expect::Exists] },
            Op::CreateToken {
                id: "i".into(),
                name: "n".into(),
                ttl_ms: None,
                data: Bytes::from_static(b"{}"),
            },
            Op::RevokeToken { name_or_id: "n".into() },
        ]
    }

    fn once(op: &Op) -> Command {
        Command::encode_once(&Default::default(), op, &"order-1".parse().unwrap(), Duration::from_secs(600))
            .unwrap()
    }

    #[test]
    fn round_trip() {
        for op in ops() {
            let context = WriteContext { bulk: true, ..crate::state::tests::context_of("app") };
            let command = Command::encode_with(&context, &op).unwrap().stamped(77).with_quota(88);
            assert_eq!(
                command.decode().unwrap(),
                Decoded { clock_ms: 77, data_bytes_max: 88, context, idempotency: None, op: op.clone() }
            );

            let command = once(&op).stamped(77);
            let decoded = command.decode().unwrap();
            let Idempotency { key, window_ms, .. } = decoded.idempotency.unwrap();
            assert_eq!((decoded.clock_ms, decoded.op), (77, op));
            assert_eq!((&*key, window_ms), ("order-1", 600_000));
        }
    }

    /// `golden/at_rest.txt` has the bytes of every operation.
    #[test]
    fn golden_bytes() {
        let put = Command::encode(&ops()[0]).unwrap().stamped(258).with_quota(9);
        let mut expected = vec![4, 2, 1, 0, 0, 0, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0];
        expected.extend([3, 0, 0, 0, 0, 0, 0, 0, b'a', b'/', b'b']);
        expected.extend([2, 0, 0, 0, 0, 0, 0, 0, 0, 0xff]);
        expected.extend([3, 0, 0, 0, 0, 0, 0, 0, b'x', b'/', b'y']);
        assert_eq!(put.bytes().as_ref(), expected);
    }

    #[test]
    fn a_mark_is_known_by_its_bytes() {
        assert!(Command::encode(&MARK).unwrap().stamped(77).is_mark());
        assert!(!once(&MARK).is_mark());
        assert!(ops().iter().all(|op| !Command::encode(op).unwrap().is_mark()));
    }

    #[test]
    fn the_same_write_has_the_same_fingerprint() {
        let fingerprint = |op: &Op| once(op).stamped(9).decode().unwrap().idempotency.unwrap().fingerprint;
        let all: Vec<u128> = ops().iter().map(fingerprint).collect();
        assert_eq!(all, ops().iter().map(fingerprint).collect::<Vec<_>>());
        for (at, one) in all.iter().enumerate() {
            assert!(!all[..at].contains(one));
        }
    }

    #[test]
    fn damaged_bytes_are_errors() {
        let both = ops().into_iter().flat_map(|op| [Command::encode(&op).unwrap(), once(&op)]);
        for bytes in both.map(|command| command.bytes().clone()) {
            for cut in 0..bytes.len() {
                let shorter = Command::from_bytes(bytes.slice(..cut)).and_then(|c| c.decode());
                assert!(shorter.is_err(), "{cut} of {} bytes decoded", bytes.len());
            }
        }
    }
}
