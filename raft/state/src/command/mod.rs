//! Client commands, as they are stored in the log.
//!
//! A [`Command`] is encoded once, on the node that receives the request. The leader copies it into
//! a [`CommandBatch`](batch::CommandBatch), which goes into the log, to the followers, and to the
//! state machine, which keeps a copy of the value. Each node decodes a command once.
//!
//! Layout, with little-endian integers:
//!
//! | bytes | field |
//! |---|---|
//! | 1 | format |
//! | 8 | the leader's clock, in milliseconds since the Unix epoch |
//! | 8 | the leader's data quota, in bytes |
//! | 2 | length of the envelope |
//! | … | envelope: the [`WriteContext`] and the idempotency key, unless both are defaults |
//! | … | operation |
//!
//! The clock and the quota have fixed offsets, so the leader can set them in a command that another
//! node encoded. Replicas then reach the same result regardless of their own clocks and settings.

pub mod accounts;
pub mod batch;
pub mod check;
pub mod context;
pub mod index;
pub mod key;
pub mod nesting;
pub mod once_key;
pub mod op;
pub mod principal;
pub mod query;
pub mod reply;
mod txn_wire;
mod wire;

pub use hearthdb_model::level;

use std::fmt;
use std::time::Duration;

use bytes::{Buf, Bytes};
use hearthdb_io::codec::{self, CodecError};
use xxhash_rust::xxh3::xxh3_128;

use crate::command::context::WriteContext;
use crate::command::key::KeyRange;
use crate::command::op::{Idempotency, IdempotencyKey, Op};
use crate::command::wire::OpV1;

/// The command format. Formats 1 to 3 are retired.
const FORMAT: u8 = 4;
const CLOCK_RANGE: std::ops::Range<usize> = 1..9;
const QUOTA_RANGE: std::ops::Range<usize> = 9..17;
const ENVELOPE_LENGTH_RANGE: std::ops::Range<usize> = 17..19;
const HEADER_BYTES: usize = ENVELOPE_LENGTH_RANGE.end;

/// An encoded operation with the leader's clock. Cheap to clone.
#[derive(Clone, PartialEq, Eq)]
pub struct Command(Bytes);

/// Decoded contents of a [`Command`].
#[derive(Debug, PartialEq, Eq)]
pub struct DecodedCommand {
    /// The leader's clock, in milliseconds since the Unix epoch.
    pub clock_ms: u64,
    /// The leader's data quota.
    pub data_bytes_max: u64,
    pub context: WriteContext,
    /// Idempotency key and fingerprint, if the command must be applied only once.
    pub idempotency: Option<Idempotency>,
    /// The operation to apply.
    pub op: Op,
    /// The size of the encoded command.
    pub encoded_bytes: usize,
}

impl DecodedCommand {
    /// Returns the ranges whose values may affect the state after this command, whichever branches
    /// it takes.
    pub fn deciding_ranges(&self) -> Vec<KeyRange> {
        let mut ranges = Vec::new();
        if let Op::Txn(txn) = &self.op {
            txn.collect_deciding_ranges(self.idempotency.is_some(), &mut ranges);
        }
        ranges
    }
}

impl Command {
    /// Encodes `op` with the default context.
    ///
    /// # Errors
    /// Returns [`CodecError::Malformed`] if the operation exceeds [`codec::RECORD_BYTES_MAX`].
    pub fn encode(op: &Op) -> Result<Self, CodecError> {
        // The operation is itself a record with a format byte: the header and the operation can
        // then change independently.
        Ok(Self(
            codec::encode_with_prefix(&encode_header(&[])?, "command", &OpV1::from(op))?.into(),
        ))
    }

    /// Encodes `op` with `context`. Fails like [`Command::encode`].
    pub fn encode_with_context(context: &WriteContext, op: &Op) -> Result<Self, CodecError> {
        if *context == WriteContext::default() {
            return Self::encode(op);
        }
        Ok(Self(
            codec::encode_with_prefix(
                &encode_preamble(context, None)?,
                "command",
                &OpV1::from(op),
            )?
            .into(),
        ))
    }

    /// Encodes `op` so that it is applied once under `key`, and its reply is cached for `window`.
    /// Fails like [`Command::encode`].
    pub fn encode_idempotent(
        context: &WriteContext,
        op: &Op,
        key: &IdempotencyKey,
        window: Duration,
    ) -> Result<Self, CodecError> {
        let op = codec::encode("command", &OpV1::from(op))?;
        let mut fingerprint = xxh3_128(&op);
        if !context.fences.is_empty() && !context.are_fences_implicit {
            fingerprint ^= xxh3_128(&codec::encode("fences", &context.fences)?);
        }
        let idempotency = Idempotency {
            key: key.scoped_to(context.submitter.name()),
            fingerprint,
            window_ms: u64::try_from(window.as_millis()).unwrap_or(u64::MAX),
        };
        Ok(Self([encode_preamble(context, Some(&idempotency))?, op].concat().into()))
    }

    /// Wraps bytes from a peer. They are decoded when applied, and validated by
    /// [`Command::check`] before they enter the log.
    ///
    /// # Errors
    /// Returns a [`CodecError`] if the bytes do not start with a command header.
    pub fn from_bytes(bytes: Bytes) -> Result<Self, CodecError> {
        Self::check_header(&bytes)?;
        Ok(Self(bytes))
    }

    fn check_header(bytes: &[u8]) -> Result<(), CodecError> {
        match bytes.first() {
            None => Err(CodecError::Empty { what: "command" }),
            Some(&FORMAT) if bytes.len() > HEADER_BYTES => Ok(()),
            Some(&FORMAT) => Err(CodecError::Empty { what: "command" }),
            Some(&found) => {
                Err(CodecError::UnknownFormat { what: "command", found, known: FORMAT })
            }
        }
    }

    /// Returns the encoded form.
    pub fn bytes(&self) -> &Bytes {
        &self.0
    }

    /// Returns a copy with the leader's clock set, in milliseconds since the Unix epoch.
    pub fn with_clock(self, clock_ms: u64) -> Self {
        self.with_field(CLOCK_RANGE, clock_ms)
    }

    /// Returns a copy with the leader's data quota set.
    #[cfg(test)]
    pub(crate) fn with_quota(self, data_bytes_max: u64) -> Self {
        self.with_field(QUOTA_RANGE, data_bytes_max)
    }

    fn with_field(self, field: std::ops::Range<usize>, value: u64) -> Self {
        let mut bytes = self.0.to_vec();
        bytes[field].copy_from_slice(&value.to_le_bytes());
        Self(bytes.into())
    }

    fn envelope_bytes(&self) -> usize {
        usize::from((&self.0[ENVELOPE_LENGTH_RANGE]).get_u16_le())
    }

    /// Returns the idempotency key, if any. Fails like [`Command::decode`].
    pub fn idempotency(&self) -> Result<Option<Idempotency>, CodecError> {
        Ok(self.split_envelope()?.1)
    }

    /// Decodes the envelope, and returns it with the encoded operation.
    fn split_envelope(&self) -> Result<(WriteContext, Option<Idempotency>, &[u8]), CodecError> {
        let (envelope, op) = self.0[HEADER_BYTES..]
            .split_at_checked(self.envelope_bytes())
            .ok_or_else(envelope_too_long)?;
        let (context, idempotency) = if envelope.is_empty() {
            Default::default()
        } else {
            codec::decode_v2("envelope", envelope)?
        };
        Ok((context, idempotency, op))
    }

    /// Decodes the command. The values share the command's memory, so a caller that keeps one
    /// should copy it.
    ///
    /// # Errors
    /// Returns a [`CodecError`] if the bytes are corrupt.
    pub fn decode(&self) -> Result<DecodedCommand, CodecError> {
        let (context, idempotency, op) = self.split_envelope()?;
        let op = codec::decode::<OpV1<'_>>("command", op)?.into_op(&self.0);
        Ok(self.with_contents(context, idempotency, op))
    }

    fn with_contents(
        &self,
        context: WriteContext,
        idempotency: Option<Idempotency>,
        op: Op,
    ) -> DecodedCommand {
        DecodedCommand {
            clock_ms: (&self.0[CLOCK_RANGE]).get_u64_le(),
            data_bytes_max: (&self.0[QUOTA_RANGE]).get_u64_le(),
            context,
            idempotency,
            op,
            encoded_bytes: self.0.len(),
        }
    }
}

/// Returns a header with the clock at zero and an unlimited quota.
fn encode_header(envelope: &[u8]) -> Result<[u8; HEADER_BYTES], CodecError> {
    let length = u16::try_from(envelope.len()).map_err(|_| envelope_too_long())?;
    let mut header = [0; HEADER_BYTES];
    header[0] = FORMAT;
    header[QUOTA_RANGE].fill(u8::MAX);
    header[ENVELOPE_LENGTH_RANGE].copy_from_slice(&length.to_le_bytes());
    Ok(header)
}

/// Returns the header followed by the envelope.
fn encode_preamble(
    context: &WriteContext,
    idempotency: Option<&Idempotency>,
) -> Result<Vec<u8>, CodecError> {
    let envelope = codec::encode_v2("envelope", &(context, idempotency))?;
    Ok([&encode_header(&envelope)?[..], &envelope].concat())
}

fn envelope_too_long() -> CodecError {
    CodecError::Malformed { what: "envelope", source: Box::new(bincode::ErrorKind::SizeLimit) }
}

/// Prints only the size, because keys and values are user data and must not be logged.
impl fmt::Debug for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Command({} bytes)", self.0.len())
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::command::op::{Expiry, Precondition, Predicate};
    use crate::state::tests::golden::sample_ops;
    use crate::testing::fixtures::{
        condition, plain, principal_context, txn, txn_add, txn_get, txn_put,
    };

    fn ops() -> Vec<Op> {
        let ops = sample_ops().into_iter().map(|(_, op)| op);
        ops.chain([Op::HashCheck]).collect()
    }

    fn idempotent(op: &Op) -> Command {
        crate::testing::fixtures::idempotent(op, "order-1", 600_000)
    }

    #[test]
    fn round_trip() {
        for op in ops() {
            let context = WriteContext { bulk: true, ..principal_context("app") };
            let command =
                Command::encode_with_context(&context, &op).unwrap().with_clock(77).with_quota(88);
            assert_eq!(
                command.decode().unwrap(),
                DecodedCommand {
                    clock_ms: 77,
                    data_bytes_max: 88,
                    context,
                    idempotency: None,
                    op: op.clone(),
                    encoded_bytes: command.bytes().len(),
                }
            );

            let command = idempotent(&op).with_clock(77);
            let decoded = command.decode().unwrap();
            let Idempotency { key, window_ms, .. } = decoded.idempotency.unwrap();
            assert_eq!((decoded.clock_ms, decoded.op), (77, op));
            assert_eq!((&*key, window_ms), ("order-1", 600_000));
        }
    }

    /// `testing/golden/disk.txt` has the bytes of every operation.
    #[test]
    fn golden_bytes() {
        let put = Op::Put {
            key: "a/b".into(),
            value: Bytes::from_static(b"\0\xff"),
            content_type: "x/y".into(),
            expiry: Expiry::Never,
            only_if: vec![],
        };
        let put = plain(&put).with_clock(258).with_quota(9);
        let mut expected =
            vec![4, 2, 1, 0, 0, 0, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0];
        expected.extend([3, 0, 0, 0, 0, 0, 0, 0, b'a', b'/', b'b']);
        expected.extend([2, 0, 0, 0, 0, 0, 0, 0, 0, 0xff]);
        expected.extend([3, 0, 0, 0, 0, 0, 0, 0, b'x', b'/', b'y']);
        assert_eq!(put.bytes().as_ref(), expected);
    }

    #[test]
    fn hash_check_is_encoded_as_an_expiry_of_no_keys() {
        let command = plain(&Op::HashCheck);
        assert_eq!(command.bytes()[HEADER_BYTES..], [1, 8, 0, 0, 0, 0, 0, 0, 0]);
    }

    #[test]
    fn returned_values_decide_only_a_cached_reply() {
        let conditions = vec![
            condition("a", Predicate::Precondition(Precondition::Absent)),
            condition("b", Predicate::Value("v".into())),
        ];
        let op = txn(conditions, vec![txn_put("a", "1"), txn_add("n", -1)], vec![txn_get("a")]);
        let ranges = ["b", "a"].map(KeyRange::single);
        assert_eq!(plain(&op).decode().unwrap().deciding_ranges(), ranges[..1]);
        assert_eq!(idempotent(&op).decode().unwrap().deciding_ranges(), ranges);
        for op in ops().iter().filter(|op| !matches!(op, Op::Txn(_))) {
            assert_eq!(plain(op).decode().unwrap().deciding_ranges(), []);
            assert_eq!(idempotent(op).decode().unwrap().deciding_ranges(), []);
        }
    }

    #[test]
    fn fingerprints_are_stable_and_distinct() {
        let fingerprint = |op: &Op| {
            idempotent(op).with_clock(9).decode().unwrap().idempotency.unwrap().fingerprint
        };
        let all: Vec<u128> = ops().iter().map(fingerprint).collect();
        assert_eq!(all, ops().iter().map(fingerprint).collect::<Vec<_>>());
        for (at, value) in all.iter().enumerate() {
            assert!(!all[..at].contains(value));
        }
    }

    #[test]
    fn rejects_truncated_commands() {
        let both = ops().into_iter().flat_map(|op| [plain(&op), idempotent(&op)]);
        for bytes in both.map(|command| command.bytes().clone()) {
            for cut in 0..bytes.len() {
                let truncated = Command::from_bytes(bytes.slice(..cut)).and_then(|c| c.decode());
                assert!(truncated.is_err(), "{cut} of {} bytes decoded", bytes.len());
            }
        }
    }
}
