//! What the leader looks at before it proposes a command: whether the members can decode it, and its limits.
//!
//! An entry that cannot be decoded stops every node that applies it, at each start again. So whatever node
//! encoded a command, it gets into the log only through [`Command::check`]. Values are not copied.

use std::num::NonZeroU64;

use crate::codec::{self, CodecError, RECORD_BYTES_MAX};
use crate::command::Command;
use crate::command::context::{FENCES_MAX, WriteContext};
use crate::command::level::LEVEL_OLDEST;
use crate::command::op::{
    AGE_YEARS_MAX, CONTENT_TYPE_BYTES_MAX, EXPIRE_KEYS_MAX, Expect, IDEMPOTENCY_KEY_BYTES_MAX, Idempotency,
    IdempotencyKey, KEY_BYTES_MAX, LOCK_PERMITS_MAX, LOCK_VALUE_BYTES_MAX, NAME_BYTES_MAX,
    SESSION_ABOUT_BYTES_MAX, SESSION_TTL_MS, TTL_MS_MAX, TXN_OPS_MAX, TXN_READ_BYTES_MAX, VALUE_BYTES_MAX,
};
use crate::command::wire::{ConditionV1, OpV1, TxnOpV1};
use crate::mutation;

/// Conditions on one key, and revisions that one of them may list. HTTP allows two and 64.
const EXPECTATIONS_MAX: usize = 16;
const REVISIONS_MAX: usize = 1024;

/// Bytes of a command. The frame that replicates it has a head, and as much room as the command alone may take.
const COMMAND_BYTES_MAX: u64 = RECORD_BYTES_MAX - 1024;

/// Why a command must not get into the log.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {reason}")]
pub(crate) struct Invalid {
    /// What is wrong, such as `then[3].key`.
    pub(crate) field: String,
    /// How, with the limit.
    pub(crate) reason: String,
}

impl Invalid {
    pub(crate) fn new(field: &str, reason: impl Into<String>) -> Self {
        Self { field: field.to_owned(), reason: reason.into() }
    }

    fn within(self, place: &str, at: usize) -> Self {
        Self { field: format!("{place}[{at}].{}", self.field), ..self }
    }
}

type Checked = Result<(), Invalid>;

impl Command {
    /// Whether it may get into the log, as far as this build can tell: gives the level that members must have
    /// reached to apply it.
    ///
    /// # Errors
    /// [`Invalid`] names the field and the limit.
    pub(crate) fn check(&self) -> Result<u16, Invalid> {
        if mutation::is("unchecked-command") {
            return Ok(LEVEL_OLDEST);
        }
        most("bytes of the command", self.bytes().len() as u64, COMMAND_BYTES_MAX)?;
        let unknown = |field| {
            move |error: CodecError| {
                Invalid::new(
                    field,
                    format!("the leader cannot decode it ({error}): upgrade every member first"),
                )
            }
        };
        let (context, idempotency, op) = self.split().map_err(unknown("envelope"))?;
        context.check()?;
        idempotency.iter().try_for_each(Idempotency::check)?;
        let op: OpV1<'_> = codec::decode("command", op).map_err(unknown("operation"))?;
        op.check()?;
        Ok(op.level())
    }
}

impl WriteContext {
    fn check(&self) -> Checked {
        if let Some(principal) = &self.principal {
            text("principal", &principal.name, KEY_BYTES_MAX)?;
            principal.token_id.iter().try_for_each(|id| text("token_id", id, NAME_BYTES_MAX))?;
        }
        most("read_bytes_max", self.read_bytes_max, TXN_READ_BYTES_MAX)?;
        most("fences", self.fences.len() as u64, FENCES_MAX as u64)?;
        each("fences", &self.fences, |fence| lock_name(&fence.lock))
    }
}

impl Idempotency {
    fn check(&self) -> Checked {
        let bytes = IdempotencyKey::split_scope(&self.key).1.len();
        if !(1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&bytes) {
            let reason = format!("{bytes} bytes, not 1 to {IDEMPOTENCY_KEY_BYTES_MAX}");
            return Err(Invalid::new("idempotency_key", reason));
        }
        if !(1..=TTL_MS_MAX).contains(&self.window_ms) {
            let reason = format!("{} ms, not 1 to {TTL_MS_MAX}", self.window_ms);
            return Err(Invalid::new("idempotency.window", reason));
        }
        Ok(())
    }
}

impl OpV1<'_> {
    /// The feature level that the operation requires. There is no wildcard, so that a new operation must declare its level.
    /// An operation that uses a new kind of condition needs a new level too.
    fn level(&self) -> u16 {
        match self {
            Self::Put { .. }
            | Self::Delete { .. }
            | Self::AgeAppend { .. }
            | Self::AgeDelete { .. }
            | Self::DeletePrefix { .. }
            | Self::Expire { .. }
            | Self::PutWith { .. }
            | Self::DeleteIf { .. }
            | Self::Txn { .. }
            | Self::AgeDeleteIf { .. }
            | Self::PutInSession { .. }
            | Self::OpenSession { .. }
            | Self::EndSession { .. }
            | Self::AcquireLock { .. }
            | Self::ReleaseLock { .. }
            | Self::CancelWait { .. }
            | Self::Add { .. }
            | Self::CreateToken { .. }
            | Self::RevokeToken { .. } => LEVEL_OLDEST,
        }
    }

    fn check(&self) -> Checked {
        match self {
            Self::Put { key, value, content_type } => put(key, value, content_type, None),
            Self::Delete { key } => text("key", key, KEY_BYTES_MAX),
            Self::AgeAppend { name, age } => {
                text("name", name, NAME_BYTES_MAX)?;
                most("age", u64::from(*age), u64::from(AGE_YEARS_MAX))
            }
            Self::AgeDelete { name } => text("name", name, NAME_BYTES_MAX),
            Self::PutWith { key, value, content_type, ttl_ms, only_if } => {
                put(key, value, content_type, *ttl_ms)?;
                expectations(only_if)
            }
            Self::DeleteIf { key, only_if } | Self::Add { key, only_if, .. } => {
                text("key", key, KEY_BYTES_MAX)?;
                expectations(only_if)
            }
            Self::DeletePrefix { prefix } => text("prefix", prefix, KEY_BYTES_MAX),
            Self::Txn { conditions, then, or_else } => {
                most("if", conditions.len() as u64, TXN_OPS_MAX as u64)?;
                most("then and else", (then.len() + or_else.len()) as u64, TXN_OPS_MAX as u64)?;
                each("if", conditions, ConditionV1::check)?;
                each("then", then, TxnOpV1::check)?;
                each("else", or_else, TxnOpV1::check)
            }
            Self::AgeDeleteIf { name, only_if } => {
                text("name", name, NAME_BYTES_MAX)?;
                expectations(only_if)
            }
            Self::Expire { keys_max } => most("keys_max", u64::from(*keys_max), u64::from(EXPIRE_KEYS_MAX)),
            Self::PutInSession { key, value, content_type, only_if, .. } => {
                put(key, value, content_type, None)?;
                expectations(only_if)
            }
            Self::OpenSession { ttl_ms, about } => {
                if !SESSION_TTL_MS.contains(ttl_ms) {
                    let (least, most) = (SESSION_TTL_MS.start(), SESSION_TTL_MS.end());
                    return Err(Invalid::new("ttl", format!("{ttl_ms} ms, not {least} to {most}")));
                }
                most("about", about.len() as u64, SESSION_ABOUT_BYTES_MAX as u64)
            }
            Self::EndSession { .. } => Ok(()),
            Self::AcquireLock { lock, permits, value, .. } => {
                lock_name(lock)?;
                if *permits == 0 {
                    return Err(Invalid::new("permits", "0, not 1 or more"));
                }
                most("permits", u64::from(*permits), u64::from(LOCK_PERMITS_MAX))?;
                most("value", value.len() as u64, LOCK_VALUE_BYTES_MAX as u64)
            }
            Self::ReleaseLock { lock, .. } | Self::CancelWait { lock, .. } => lock_name(lock),
            Self::CreateToken { id, name, ttl_ms, data } => {
                text("id", id, NAME_BYTES_MAX)?;
                text("name", name, NAME_BYTES_MAX)?;
                put(id, data, "", *ttl_ms)
            }
            Self::RevokeToken { name_or_id } => text("token", name_or_id, NAME_BYTES_MAX),
        }
    }
}

impl ConditionV1<'_> {
    fn check(&self) -> Checked {
        match self {
            Self::Expect { key, expect } => {
                text("key", key, KEY_BYTES_MAX)?;
                expectations(std::slice::from_ref(expect))
            }
            Self::Value { key, value } => {
                text("key", key, KEY_BYTES_MAX)?;
                most("value", value.len() as u64, VALUE_BYTES_MAX as u64)
            }
        }
    }
}

impl TxnOpV1<'_> {
    fn check(&self) -> Checked {
        match self {
            Self::Put { ttl_ms: Some(_), session: Some(_), .. } => {
                Err(Invalid::new("session", "cannot be combined with ttl"))
            }
            Self::Put { key, value, content_type, ttl_ms, .. } => put(key, value, content_type, *ttl_ms),
            Self::Delete { key } | Self::Get { key } | Self::Add { key, .. } => {
                text("key", key, KEY_BYTES_MAX)
            }
        }
    }
}

fn put(key: &str, value: &[u8], content_type: &str, ttl_ms: Option<NonZeroU64>) -> Checked {
    text("key", key, KEY_BYTES_MAX)?;
    most("value", value.len() as u64, VALUE_BYTES_MAX as u64)?;
    most("content_type", content_type.len() as u64, CONTENT_TYPE_BYTES_MAX as u64)?;
    // It is sent as a header with every read.
    if !content_type.bytes().all(|byte| byte == b' ' || byte.is_ascii_graphic()) {
        return Err(Invalid::new("content_type", "not visible ASCII"));
    }
    most("ttl", ttl_ms.map_or(0, NonZeroU64::get), TTL_MS_MAX)
}

fn text(field: &str, text: &str, bytes_max: usize) -> Checked {
    match text.len() {
        0 => Err(Invalid::new(field, "empty")),
        bytes => most(field, bytes as u64, bytes_max as u64),
    }
}

/// The name of a lock. A zero ends it in the keys under which its places are.
fn lock_name(name: &str) -> Checked {
    text("lock", name, NAME_BYTES_MAX)?;
    if name.contains('\0') {
        return Err(Invalid::new("lock", "has a zero byte"));
    }
    Ok(())
}

fn expectations(only_if: &[Expect]) -> Checked {
    most("only_if", only_if.len() as u64, EXPECTATIONS_MAX as u64)?;
    only_if.iter().try_for_each(|expect| match expect {
        Expect::Exists | Expect::Absent => Ok(()),
        Expect::Revisions(revisions) | Expect::NotRevisions(revisions) => {
            most("revisions", revisions.len() as u64, REVISIONS_MAX as u64)
        }
        Expect::Held { lock, .. } => lock_name(lock),
    })
}

fn each<T>(place: &str, items: &[T], check: impl Fn(&T) -> Checked) -> Checked {
    let mut items = items.iter().enumerate();
    items.try_for_each(|(at, item)| check(item).map_err(|invalid| invalid.within(place, at)))
}

fn most(field: &str, value: u64, most: u64) -> Checked {
    if value <= most { Ok(()) } else { Err(Invalid::new(field, format!("{value}, more than {most}"))) }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;

    use super::*;
    use crate::command::op::{Condition, Op, Test, Txn, TxnOp};

    fn put(key_bytes: usize, value_bytes: usize, content_type: &str) -> Op {
        Op::Put {
            key: "k".repeat(key_bytes).into(),
            value: vec![0; value_bytes].into(),
            content_type: content_type.to_owned(),
        }
    }

    fn said(op: &Op) -> String {
        let once =
            Command::encode_once(&Default::default(), op, &"key".parse().unwrap(), Duration::from_secs(1))
                .unwrap()
                .check();
        let plain = Command::encode(op).unwrap().check();
        assert_eq!(once, plain, "{op:?}");
        plain.map_or_else(|invalid| invalid.to_string(), |level| format!("level {level}"))
    }

    #[test]
    fn every_limit_is_checked_and_named() {
        let txn = |conditions: usize, then: usize, key: &str| {
            let condition = Condition { key: "a".into(), test: Test::Value(Bytes::new()) };
            let mut then = vec![TxnOp::Get { key: "a".into() }; then];
            then.push(TxnOp::Add { key: key.into(), by: 1 });
            Op::Txn(Txn { conditions: vec![condition; conditions], then, or_else: vec![] })
        };
        let only_if = |only_if| Op::DeleteIf { key: "k".into(), only_if };
        let session = |ttl_ms, about| Op::OpenSession { ttl_ms, about: vec![0; about].into() };
        let place = |lock: &str, permits, value: usize| Op::AcquireLock {
            lock: lock.into(),
            session: 1,
            permits,
            value: vec![0; value].into(),
            wait: true,
        };
        for (op, expected) in [
            (put(1024, 1 << 20, &"t".repeat(256)), "level 5"),
            (put(0, 0, ""), "key: empty"),
            (put(1025, 0, ""), "key: 1025, more than 1024"),
            (put(1, (1 << 20) + 1, ""), "value: 1048577, more than 1048576"),
            (put(1, 1, &"t".repeat(257)), "content_type: 257, more than 256"),
            (put(1, 1, "a\nb"), "content_type: not visible ASCII"),
            (Op::AgeAppend { name: "n".repeat(256), age: 150 }, "level 5"),
            (Op::AgeDeleteIf { name: "n".into(), only_if: vec![] }, "level 5"),
            (Op::AgeDeleteIf { name: String::new(), only_if: vec![] }, "name: empty"),
            (Op::AgeAppend { name: "n".repeat(257), age: 150 }, "name: 257, more than 256"),
            (Op::AgeAppend { name: "n".into(), age: 151 }, "age: 151, more than 150"),
            (Op::DeletePrefix { prefix: String::new() }, "prefix: empty"),
            (Op::Expire { keys_max: u32::MAX }, "keys_max: 4294967295, more than 1000"),
            (session(999, 0), "ttl: 999 ms, not 1000 to 86400000"),
            (session(86_400_001, 0), "ttl: 86400001 ms, not 1000 to 86400000"),
            (session(86_400_000, 1024), "level 5"),
            (session(1000, 1025), "about: 1025, more than 1024"),
            (Op::EndSession { session: 1, expired: true }, "level 5"),
            (place("l", 1000, 4096), "level 5"),
            (place("", 1, 0), "lock: empty"),
            (place("a\0b", 1, 0), "lock: has a zero byte"),
            (place("l", 0, 0), "permits: 0, not 1 or more"),
            (place("l", 1001, 0), "permits: 1001, more than 1000"),
            (place("l", 1, 4097), "value: 4097, more than 4096"),
            (Op::ReleaseLock { lock: "l".repeat(257), session: 1 }, "lock: 257, more than 256"),
            (only_if(vec![Expect::Held { lock: "l".into(), token: 1 }]), "level 5"),
            (only_if(vec![Expect::Held { lock: String::new(), token: 1 }]), "lock: empty"),
            (only_if(vec![Expect::Exists; 17]), "only_if: 17, more than 16"),
            (only_if(vec![Expect::Revisions(vec![1; 1025])]), "revisions: 1025, more than 1024"),
            (txn(128, 127, "a"), "level 5"),
            (txn(129, 0, "a"), "if: 129, more than 128"),
            (txn(0, 128, "a"), "then and else: 129, more than 128"),
            (txn(0, 2, ""), "then[2].key: empty"),
        ] {
            assert_eq!(said(&op), expected);
        }
    }

    #[test]
    fn what_is_committed_fits_into_a_frame() {
        let command = |last: usize| {
            let value = |bytes| Bytes::from(vec![0; bytes]);
            let put = |value| TxnOp::Put {
                key: "k".into(),
                value,
                content_type: String::new(),
                ttl_ms: None,
                session: None,
            };
            let mut then = vec![put(value(VALUE_BYTES_MAX)); 31];
            then.push(put(value(last)));
            Command::encode(&Op::Txn(Txn { then, ..Txn::default() })).unwrap()
        };
        let room = usize::try_from(COMMAND_BYTES_MAX).unwrap() - command(0).bytes().len();
        assert_eq!(command(room).check(), Ok(LEVEL_OLDEST));
        let error = command(room + 1).check().unwrap_err().to_string();
        assert_eq!(error, "bytes of the command: 33553409, more than 33553408");
    }

    #[test]
    fn what_cannot_be_decoded_is_named() {
        let damaged = |at: usize, byte: u8| {
            let op = Op::Delete { key: "k".into() };
            let command = Command::encode_once(
                &Default::default(),
                &op,
                &"key".parse().unwrap(),
                Duration::from_secs(1),
            )
            .unwrap();
            let mut bytes = command.bytes().to_vec();
            let at = if at == 0 { bytes.len() - 13 } else { at };
            bytes[at] = byte;
            Command::from_bytes(bytes.into()).unwrap().check().unwrap_err().to_string()
        };
        let unknown = damaged(0, 77);
        assert!(unknown.starts_with("operation: ") && unknown.contains("77"), "{unknown}");
        for (at, byte) in [(17, 0xff), (19, 9), (20, 0xff)] {
            let error = damaged(at, byte);
            assert!(error.starts_with("envelope: "), "{error}");
        }
    }
}
