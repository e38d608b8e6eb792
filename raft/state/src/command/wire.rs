//! Frozen wire layouts of operations. Variants and fields may only be appended.
//!
//! Several variants can encode one [`Op`]. The choice among them is frozen too, because the
//! fingerprint of an idempotent write is a hash of these bytes, and a retry may reach another
//! release.

use std::num::NonZeroU64;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::command::index::IndexStep;
use crate::command::key::Key;
use crate::command::op::{Expiry, Op, Precondition};
use crate::command::query::KeyValue;
use crate::command::txn_wire::TxnV1;

#[derive(Serialize, Deserialize)]
pub(super) enum OpV1<'a> {
    Put {
        #[serde(with = "serde_bytes")]
        key: &'a [u8],
        #[serde(with = "serde_bytes")]
        value: &'a [u8],
        content_type: &'a str,
    },
    Delete {
        #[serde(with = "serde_bytes")]
        key: &'a [u8],
    },
    AgeAppend {
        name: &'a str,
        age: u8,
    },
    AgeDelete {
        name: &'a str,
    },
    PutWith {
        #[serde(with = "serde_bytes")]
        key: &'a [u8],
        #[serde(with = "serde_bytes")]
        value: &'a [u8],
        content_type: &'a str,
        ttl_ms: Option<NonZeroU64>,
        only_if: Vec<Precondition>,
    },
    DeleteIf {
        #[serde(with = "serde_bytes")]
        key: &'a [u8],
        only_if: Vec<Precondition>,
    },
    DeletePrefix {
        #[serde(with = "serde_bytes")]
        prefix: &'a [u8],
    },
    Txn(#[serde(borrow)] TxnV1<'a>),
    Expire {
        keys_max: u32,
    },
    AgeDeleteIf {
        name: &'a str,
        only_if: Vec<Precondition>,
    },
    PutInSession {
        #[serde(with = "serde_bytes")]
        key: &'a [u8],
        #[serde(with = "serde_bytes")]
        value: &'a [u8],
        content_type: &'a str,
        session: u64,
        only_if: Vec<Precondition>,
    },
    OpenSession {
        ttl_ms: u64,
        #[serde(with = "serde_bytes")]
        metadata: &'a [u8],
    },
    EndSession {
        session: u64,
        expired: bool,
    },
    AcquireLock {
        lock: &'a str,
        session: u64,
        permits: u32,
        #[serde(with = "serde_bytes")]
        value: &'a [u8],
        wait: bool,
    },
    ReleaseLock {
        lock: &'a str,
        session: u64,
    },
    CancelWait {
        lock: &'a str,
        session: u64,
        revision: u64,
    },
    Add {
        #[serde(with = "serde_bytes")]
        key: &'a [u8],
        by: i64,
        only_if: Vec<Precondition>,
    },
    CreateToken {
        id: &'a str,
        name: &'a str,
        ttl_ms: Option<NonZeroU64>,
        #[serde(with = "serde_bytes")]
        data: &'a [u8],
    },
    RevokeToken {
        name_or_id: &'a str,
    },
    Compact {
        revision: u64,
    },
    OpenSessionWithId {
        id: u64,
        ttl_ms: u64,
    },
    ExpireSession {
        created_revision: u64,
    },
    Import {
        revision_min: u64,
        revision_max: u64,
        puts: Vec<KeyValue>,
        deletes: Vec<Key>,
    },
    PutKeepingExpiry {
        #[serde(with = "serde_bytes")]
        key: &'a [u8],
        #[serde(with = "serde_bytes")]
        value: &'a [u8],
        content_type: &'a str,
        only_if: Vec<Precondition>,
    },
    CompactWithDeletions {
        revision: u64,
        #[serde(with = "serde_bytes")]
        deletions: &'a [u8],
    },
    SetAccounts(#[serde(with = "serde_bytes")] &'a [u8]),
    CreateLogin {
        user: &'a str,
        password_id: u64,
        #[serde(with = "serde_bytes")]
        data: &'a [u8],
    },
    SetApplication {
        name: &'a str,
        previous: Option<&'a str>,
    },
    CreateIndex {
        name: &'a str,
    },
    DropIndex {
        name: &'a str,
    },
    AdvanceIndex {
        name: &'a str,
        step: IndexStep,
    },
    HoldHistory {
        ttl_ms: u64,
    },
    SetWallClock {
        offset_ms: i64,
        jumped_after_ms: Option<u64>,
    },
}

impl<'a> From<&'a Op> for OpV1<'a> {
    fn from(op: &'a Op) -> Self {
        match op {
            Op::Put { key, value, content_type, expiry, only_if } => {
                Self::put(key, value, content_type, *expiry, only_if.clone())
            }
            Op::Delete { key, only_if } if only_if.is_empty() => Self::Delete { key },
            Op::Delete { key, only_if } => Self::DeleteIf { key, only_if: only_if.clone() },
            Op::AgeAppend { name, age } => Self::AgeAppend { name, age: *age },
            Op::AgeDelete { name, only_if } if only_if.is_empty() => Self::AgeDelete { name },
            Op::AgeDelete { name, only_if } => Self::AgeDeleteIf { name, only_if: only_if.clone() },
            Op::DeletePrefix { prefix } => Self::DeletePrefix { prefix },
            Op::Txn(txn) => Self::Txn(txn.into()),
            Op::Import { revision_min, revision_max, puts, deletes } => Self::Import {
                revision_min: *revision_min,
                revision_max: *revision_max,
                puts: puts.clone(),
                deletes: deletes.clone(),
            },
            &Op::Expire { keys_max } => Self::Expire { keys_max },
            Op::HashCheck => Self::Expire { keys_max: 0 },
            &Op::OpenSession { id, ttl_ms, ref metadata } => match id {
                None => Self::OpenSession { ttl_ms, metadata },
                Some(id) => {
                    debug_assert!(metadata.is_empty(), "the layout has no metadata");
                    Self::OpenSessionWithId { id, ttl_ms }
                }
            },
            &Op::ExpireSession { created_revision } => Self::ExpireSession { created_revision },
            &Op::EndSession { session, expired } => Self::EndSession { session, expired },
            Op::AcquireLock { lock, session, permits, value, wait } => {
                Self::AcquireLock { lock, session: *session, permits: *permits, value, wait: *wait }
            }
            Op::ReleaseLock { lock, session } => Self::ReleaseLock { lock, session: *session },
            Op::CancelWait { lock, session, revision } => {
                Self::CancelWait { lock, session: *session, revision: *revision }
            }
            Op::Add { key, by, only_if } => Self::Add { key, by: *by, only_if: only_if.clone() },
            Op::CreateToken { id, name, ttl_ms, data } => {
                Self::CreateToken { id, name, ttl_ms: *ttl_ms, data }
            }
            Op::RevokeToken { name_or_id } => Self::RevokeToken { name_or_id },
            Op::SetApplication { name, previous } => {
                Self::SetApplication { name, previous: previous.as_deref() }
            }
            &Op::HoldHistory { ttl_ms } => Self::HoldHistory { ttl_ms },
            &Op::SetWallClock { offset_ms, jumped_after_ms } => {
                Self::SetWallClock { offset_ms, jumped_after_ms }
            }
            Op::CreateIndex { name } => Self::CreateIndex { name },
            Op::DropIndex { name } => Self::DropIndex { name },
            Op::AdvanceIndex { name, step } => Self::AdvanceIndex { name, step: step.clone() },
            Op::SetAccounts(data) => Self::SetAccounts(data),
            Op::CreateLogin { user, password_id, data } => {
                Self::CreateLogin { user, password_id: *password_id, data }
            }
            &Op::Compact { revision, ref deletions } => match &deletions[..] {
                [] => Self::Compact { revision },
                deletions => Self::CompactWithDeletions { revision, deletions },
            },
        }
    }
}

impl<'a> OpV1<'a> {
    /// Chooses the layout of a put.
    fn put(
        key: &'a [u8],
        value: &'a [u8],
        content_type: &'a str,
        expiry: Expiry,
        only_if: Vec<Precondition>,
    ) -> Self {
        match expiry {
            Expiry::Never if only_if.is_empty() => Self::Put { key, value, content_type },
            Expiry::Never | Expiry::Ttl(_) => {
                Self::PutWith { key, value, content_type, ttl_ms: expiry.ttl_ms(), only_if }
            }
            Expiry::Session(session) => {
                Self::PutInSession { key, value, content_type, session, only_if }
            }
            Expiry::Keep => Self::PutKeepingExpiry { key, value, content_type, only_if },
        }
    }

    /// Converts to an operation whose values are slices of `command`, the buffer that `self`
    /// borrows from.
    pub(super) fn into_op(self, command: &Bytes) -> Op {
        let put = |key: &[u8], value: &[u8], content_type: &str, expiry, only_if| Op::Put {
            key: key.into(),
            value: command.slice_ref(value),
            content_type: content_type.to_owned(),
            expiry,
            only_if,
        };
        match self {
            Self::Put { key, value, content_type } => {
                put(key, value, content_type, Expiry::Never, Vec::new())
            }
            Self::PutWith { key, value, content_type, ttl_ms, only_if } => {
                put(key, value, content_type, Expiry::new(None, ttl_ms), only_if)
            }
            Self::PutInSession { key, value, content_type, session, only_if } => {
                put(key, value, content_type, Expiry::Session(session), only_if)
            }
            Self::PutKeepingExpiry { key, value, content_type, only_if } => {
                put(key, value, content_type, Expiry::Keep, only_if)
            }
            Self::Delete { key } => Op::delete(key),
            Self::DeleteIf { key, only_if } => Op::Delete { key: key.into(), only_if },
            Self::AgeAppend { name, age } => Op::AgeAppend { name: name.to_owned(), age },
            Self::AgeDelete { name } => Op::age_delete(name),
            Self::AgeDeleteIf { name, only_if } => Op::AgeDelete { name: name.to_owned(), only_if },
            Self::DeletePrefix { prefix } => Op::DeletePrefix { prefix: prefix.into() },
            Self::Txn(txn) => Op::Txn(txn.into_txn(command)),
            Self::Import { revision_min, revision_max, puts, deletes } => {
                Op::Import { revision_min, revision_max, puts, deletes }
            }
            Self::Expire { keys_max: 0 } => Op::HashCheck,
            Self::Expire { keys_max } => Op::Expire { keys_max },
            Self::OpenSession { ttl_ms, metadata } => {
                Op::OpenSession { id: None, ttl_ms, metadata: command.slice_ref(metadata) }
            }
            Self::OpenSessionWithId { id, ttl_ms } => Op::open_session(Some(id), ttl_ms),
            Self::ExpireSession { created_revision } => Op::ExpireSession { created_revision },
            Self::EndSession { session, expired } => Op::EndSession { session, expired },
            Self::AcquireLock { lock, session, permits, value, wait } => Op::AcquireLock {
                lock: lock.to_owned(),
                session,
                permits,
                value: command.slice_ref(value),
                wait,
            },
            Self::ReleaseLock { lock, session } => {
                Op::ReleaseLock { lock: lock.to_owned(), session }
            }
            Self::CancelWait { lock, session, revision } => {
                Op::CancelWait { lock: lock.to_owned(), session, revision }
            }
            Self::Add { key, by, only_if } => Op::Add { key: key.into(), by, only_if },
            Self::CreateToken { id, name, ttl_ms, data } => Op::CreateToken {
                id: id.to_owned(),
                name: name.to_owned(),
                ttl_ms,
                data: command.slice_ref(data),
            },
            Self::RevokeToken { name_or_id } => {
                Op::RevokeToken { name_or_id: name_or_id.to_owned() }
            }
            Self::SetApplication { name, previous } => {
                Op::SetApplication { name: name.to_owned(), previous: previous.map(str::to_owned) }
            }
            Self::HoldHistory { ttl_ms } => Op::HoldHistory { ttl_ms },
            Self::SetWallClock { offset_ms, jumped_after_ms } => {
                Op::SetWallClock { offset_ms, jumped_after_ms }
            }
            Self::CreateIndex { name } => Op::CreateIndex { name: name.to_owned() },
            Self::DropIndex { name } => Op::DropIndex { name: name.to_owned() },
            Self::AdvanceIndex { name, step } => Op::AdvanceIndex { name: name.to_owned(), step },
            Self::SetAccounts(data) => Op::SetAccounts(command.slice_ref(data)),
            Self::CreateLogin { user, password_id, data } => Op::CreateLogin {
                user: user.to_owned(),
                password_id,
                data: command.slice_ref(data),
            },
            Self::Compact { revision } => Op::compact(revision),
            Self::CompactWithDeletions { revision, deletions } => {
                Op::Compact { revision, deletions: command.slice_ref(deletions) }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Command;
    use crate::command::op::Attachment;
    use crate::command::query::{Operand, Operator, SortKey};
    use crate::command::txn_wire::{ConditionV1, TxnOpV1};
    use crate::testing::golden::{ON_DISK, assert_all_variants};

    #[test]
    fn golden_commands_decode_and_cover_every_variant() {
        let mut samples = String::new();
        for line in ON_DISK.lines().filter(|line| line.starts_with("command ")) {
            let (name, hex) = line.split_once(": ").unwrap();
            let byte = |at: usize| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
            let bytes: Bytes = (0..hex.len()).step_by(2).map(byte).collect();
            let decoded = Command::from_bytes(bytes.clone()).unwrap().decode();
            let op = decoded.unwrap().op;
            let op = OpV1::from(&op);
            let encoded = hearthdb_io::codec::encode("command", &op).unwrap();
            assert!(bytes.ends_with(&encoded), "{name} does not round-trip");
            samples += &serde_json::to_string(&op).unwrap();
        }
        assert_all_variants::<OpV1<'_>>(&samples);
        assert_all_variants::<TxnOpV1<'_>>(&samples);
        assert_all_variants::<ConditionV1<'_>>(&samples);
        assert_all_variants::<Precondition>(&samples);
        assert_all_variants::<Attachment>(&samples);
        assert_all_variants::<Operator>(&samples);
        assert_all_variants::<Operand>(&samples);
        assert_all_variants::<IndexStep>(&samples);
        assert_all_variants::<SortKey>(&samples);
    }
}
