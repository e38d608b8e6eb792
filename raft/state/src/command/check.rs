//! Validation that the leader performs before proposing a command: members must be able to decode
//! it, and it must be within the limits.
//!
//! An undecodable entry stops every node that applies it, again on each restart. Every command
//! therefore enters the log through [`Command::check`], regardless of which node encoded it.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::num::NonZeroU64;

use hearthdb_io::codec::{self, CodecError, RECORD_BYTES_MAX};
use hearthdb_model::index::{IndexDefinition, IndexLimits};
use hearthdb_model::limits::{
    BULK_PAGE_ROWS_MAX, CONTENT_TYPE_BYTES_MAX, IDEMPOTENCY_KEY_BYTES_MAX, KEY_BYTES_MAX,
    NAME_BYTES_MAX, TTL_MS_MAX, VALUE_BYTES_MAX,
};

use crate::command::accounts::{ACCOUNTS_BYTES_MAX, Accounts};
use crate::command::context::{FENCES_MAX, WriteContext};
use crate::command::index::{Backfill, IndexStep, STEP_ROWS_MAX, SharedBackfill};
use crate::command::key::{INTERNAL_KEY_PREFIX, Key};
use crate::command::level::{LEVEL_12, LEVEL_13, LEVEL_OLDEST};
use crate::command::op::{
    AGE_YEARS_MAX, Attachment, Condition, EXPIRE_KEYS_MAX, IMPORT_KEYS_MAX, IMPORT_REVISION_MAX,
    Idempotency, IdempotencyKey, LARGE_TXN_READ_BYTES_MAX, LARGE_TXN_TOTAL_OPS_MAX,
    LARGE_VALUE_BYTES_MAX, LOCK_PERMITS_MAX, LOCK_VALUE_BYTES_MAX, Op, Precondition, Predicate,
    SESSION_METADATA_BYTES_MAX, SESSION_TTL_MS, SESSION_TTL_MS_MAX, TXN_TOTAL_OPS_MAX, Txn, TxnOp,
    is_valid_session_id,
};
use crate::command::principal::Submitter;
use crate::command::query::{KeyValue, Operand, RangeQuery};
use crate::command::wire::OpV1;
use crate::command::{Command, DecodedCommand};

/// Maximum number of preconditions on one key, and of revisions in one precondition. The HTTP API
/// allows 2 and 64.
const PRECONDITIONS_MAX: usize = 16;
const REVISIONS_MAX: usize = 1024;

/// Maximum size of a command. It leaves space for the header of the replication frame, which is
/// also subject to the record limit.
const COMMAND_BYTES_MAX: u64 = RECORD_BYTES_MAX - 1024;

/// Maximum length of the name of a principal.
const PRINCIPAL_BYTES_MAX: usize = 1024;

/// Reason why a command must not enter the log.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {reason}")]
pub struct InvalidCommand {
    /// Path of the invalid field, such as `then[3].key`.
    pub field: String,
    /// Description of the problem, including the limit.
    pub reason: String,
}

impl InvalidCommand {
    pub fn new(field: &str, reason: impl Into<String>) -> Self {
        Self { field: field.to_owned(), reason: reason.into() }
    }

    fn with_list_index(self, list: &str, index: usize) -> Self {
        Self { field: format!("{list}[{index}].{}", self.field), ..self }
    }
}

type CheckResult = Result<(), InvalidCommand>;

impl Command {
    /// Validates the command against the rules that this build knows. Returns the feature level
    /// that members need to apply it, and its contents.
    ///
    /// # Errors
    /// Returns an [`InvalidCommand`] error that names the field and the limit.
    pub fn check(&self) -> Result<(u16, DecodedCommand), InvalidCommand> {
        check_max("command size", self.bytes().len() as u64, COMMAND_BYTES_MAX)?;
        let undecodable = |field| {
            move |error: CodecError| {
                InvalidCommand::new(
                    field,
                    format!(
                        "the leader cannot decode this field ({error}). Upgrade every member first"
                    ),
                )
            }
        };
        let (context, idempotency, op) = self.split_envelope().map_err(undecodable("envelope"))?;
        context.check()?;
        idempotency.iter().try_for_each(Idempotency::check)?;
        let op: OpV1<'_> = codec::decode("command", op).map_err(undecodable("operation"))?;
        let (level, op) = (op.required_level(), op.into_op(self.bytes()));
        op.check()?;
        let level = if let Op::Txn(txn) = &op { level.max(txn.level_for_size()) } else { level };
        Ok((level, self.with_contents(context, idempotency, op)))
    }
}

impl WriteContext {
    fn check(&self) -> CheckResult {
        if let Some(name) = self.submitter.name() {
            check_text("principal", name, PRINCIPAL_BYTES_MAX)?;
        }
        if let Submitter::Checked { token_id: Some(id), .. } = &self.submitter {
            check_text("token_id", id, NAME_BYTES_MAX)?;
        }
        check_max("read_bytes_max", self.read_bytes_max, LARGE_TXN_READ_BYTES_MAX)?;
        check_max("fences", self.fences.len(), FENCES_MAX)?;
        check_each("fences", &self.fences, |fence| check_lock_name(&fence.lock))
    }
}

impl Idempotency {
    fn check(&self) -> CheckResult {
        let bytes = IdempotencyKey::split_scope(&self.key).1.len();
        if !(1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&bytes) {
            let reason = format!("{bytes} bytes; must be 1 to {IDEMPOTENCY_KEY_BYTES_MAX}");
            return Err(InvalidCommand::new("idempotency_key", reason));
        }
        if !(1..=TTL_MS_MAX).contains(&self.window_ms) {
            let reason = format!("{} ms; must be 1 to {TTL_MS_MAX}", self.window_ms);
            return Err(InvalidCommand::new("idempotency.window", reason));
        }
        Ok(())
    }
}

impl OpV1<'_> {
    /// Returns the feature level that the operation requires. The match has no wildcard, so that
    /// every new operation must declare its level.
    fn required_level(&self) -> u16 {
        match self {
            Self::Put { .. }
            | Self::Delete { .. }
            | Self::AgeAppend { .. }
            | Self::AgeDelete { .. }
            | Self::DeletePrefix { .. }
            | Self::Expire { .. }
            | Self::PutWith { .. }
            | Self::DeleteIf { .. }
            | Self::Import { .. }
            | Self::AgeDeleteIf { .. }
            | Self::PutInSession { .. }
            | Self::PutKeepingExpiry { .. }
            | Self::OpenSession { .. }
            | Self::OpenSessionWithId { .. }
            | Self::ExpireSession { .. }
            | Self::EndSession { .. }
            | Self::AcquireLock { .. }
            | Self::ReleaseLock { .. }
            | Self::CancelWait { .. }
            | Self::Add { .. }
            | Self::CreateToken { .. }
            | Self::RevokeToken { .. }
            | Self::Compact { .. }
            | Self::CompactWithDeletions { .. }
            | Self::SetAccounts(_)
            | Self::CreateLogin { .. }
            | Self::SetApplication { .. }
            | Self::HoldHistory { .. }
            | Self::SetWallClock { .. }
            | Self::CreateIndex { .. }
            | Self::DropIndex { .. } => LEVEL_OLDEST,
            Self::AdvanceIndex { step, .. } => match step {
                IndexStep::Backfill(_) | IndexStep::Fail(_) | IndexStep::Strip => LEVEL_OLDEST,
                IndexStep::SharedBackfill(_) | IndexStep::StripRows(_) | IndexStep::Replace => {
                    LEVEL_13
                }
            },
            Self::Txn(txn) => txn.required_level(),
        }
    }
}

impl Op {
    fn check(&self) -> CheckResult {
        match self {
            Self::Put { key, value, content_type, expiry, only_if } => {
                check_put(key, value, content_type, expiry.ttl_ms())?;
                check_preconditions(only_if)
            }
            Self::AgeAppend { name, age } => {
                check_text("name", name, NAME_BYTES_MAX)?;
                check_max("age", *age, AGE_YEARS_MAX)
            }
            Self::Delete { key, only_if } | Self::Add { key, only_if, .. } => {
                check_text("key", key, KEY_BYTES_MAX)?;
                check_preconditions(only_if)
            }
            Self::DeletePrefix { prefix } => check_text("prefix", prefix, KEY_BYTES_MAX),
            Self::Txn(txn) => {
                check_max("operations and conditions", txn.total_ops(), LARGE_TXN_TOTAL_OPS_MAX)?;
                txn.check()
            }
            Self::Import { revision_min, revision_max, puts, deletes } => {
                check_max("revision_min", *revision_min, IMPORT_REVISION_MAX)?;
                check_max("revision_max", *revision_max, i64::MAX.cast_unsigned())?;
                let keys = puts.len() + deletes.len();
                check_max("puts and deletes", keys, IMPORT_KEYS_MAX)?;
                check_each("puts", puts, check_restored_entry)?;
                check_each("deletes", deletes, check_imported_key)
            }
            Self::AgeDelete { name, only_if } => {
                check_text("name", name, NAME_BYTES_MAX)?;
                check_preconditions(only_if)
            }
            Self::Expire { keys_max } => check_max("keys_max", *keys_max, EXPIRE_KEYS_MAX),
            Self::OpenSession { id: Some(id), .. } if !is_valid_session_id(*id) => {
                Err(InvalidCommand::new("id", format!("{id} is reserved; choose another ID")))
            }
            Self::OpenSession { ttl_ms, metadata, .. } => {
                check_session_ttl(*ttl_ms)?;
                check_max("metadata", metadata.len(), SESSION_METADATA_BYTES_MAX)
            }
            Self::HashCheck | Self::EndSession { .. } | Self::ExpireSession { .. } => Ok(()),
            Self::Compact { deletions, .. } => {
                check_max("deletions", deletions.len(), VALUE_BYTES_MAX)
            }
            Self::AcquireLock { lock, permits, value, .. } => {
                check_lock_name(lock)?;
                if *permits == 0 {
                    return Err(InvalidCommand::new("permits", "must be at least 1"));
                }
                check_max("permits", *permits, LOCK_PERMITS_MAX)?;
                check_max("value", value.len(), LOCK_VALUE_BYTES_MAX)
            }
            Self::ReleaseLock { lock, .. } | Self::CancelWait { lock, .. } => check_lock_name(lock),
            Self::CreateToken { id, name, ttl_ms, data } => {
                check_text("id", id, NAME_BYTES_MAX)?;
                check_text("name", name, NAME_BYTES_MAX)?;
                check_put(id.as_bytes(), data, "", *ttl_ms)
            }
            Self::SetAccounts(data) => {
                check_max("accounts", data.len(), ACCOUNTS_BYTES_MAX)?;
                let invalid =
                    |error: CodecError| InvalidCommand::new("accounts", error.to_string());
                Accounts::decode(data).map(drop).map_err(invalid)
            }
            Self::SetApplication { name, .. } => check_max("name", name.len(), KEY_BYTES_MAX),
            Self::HoldHistory { ttl_ms: 0..=TTL_MS_MAX } | Self::SetWallClock { .. } => Ok(()),
            Self::HoldHistory { ttl_ms } => {
                Err(InvalidCommand::new("ttl", format!("{ttl_ms} ms; the limit is {TTL_MS_MAX}")))
            }
            Self::CreateIndex { name } | Self::DropIndex { name } => {
                name.parse::<IndexDefinition>().map(drop).map_err(invalid_index)
            }
            Self::AdvanceIndex { name, step } => match step {
                IndexStep::Backfill(backfill) => backfill.check(&parse_index(name)?),
                IndexStep::Fail(reason) => check_max("reason", reason.len(), KEY_BYTES_MAX),
                IndexStep::SharedBackfill(backfill) => backfill.check(&parse_index(name)?),
                IndexStep::StripRows(rows) => {
                    check_max("rows", usize::from(*rows), BULK_PAGE_ROWS_MAX)
                }
                IndexStep::Strip | IndexStep::Replace => Ok(()),
            },
            Self::CreateLogin { data, .. } => check_max("data", data.len(), NAME_BYTES_MAX),
            Self::RevokeToken { name_or_id } => check_text("token", name_or_id, NAME_BYTES_MAX),
        }
    }
}

impl Txn {
    /// Returns the number of conditions and operations at all levels.
    pub fn total_ops(&self) -> usize {
        let ops = self.then.iter().chain(&self.or_else).map(|op| match op {
            TxnOp::Txn(nested) => 1 + nested.total_ops(),
            _ => 1,
        });
        self.conditions.len() + ops.sum::<usize>()
    }

    /// Returns the feature level that a transaction of this size requires.
    pub fn level_for_size(&self) -> u16 {
        if self.total_ops() > TXN_TOTAL_OPS_MAX { LEVEL_12 } else { LEVEL_OLDEST }
    }

    /// Decoding has already limited the depth.
    fn check(&self) -> CheckResult {
        check_each("if", &self.conditions, Condition::check)?;
        for (branch, ops) in [("then", &self.then), ("else", &self.or_else)] {
            check_each(branch, ops, TxnOp::check)?;
        }
        Ok(())
    }
}

impl Condition {
    fn check(&self) -> CheckResult {
        let key = &self.key;
        if !matches!(
            self.predicate,
            Predicate::Compare(_) | Predicate::Unchanged { .. } | Predicate::IndexUnchanged { .. }
        ) {
            check_text("key", key, KEY_BYTES_MAX)?;
        }
        match &self.predicate {
            Predicate::Precondition(expect) => check_preconditions(std::slice::from_ref(expect)),
            Predicate::Version(_) => Ok(()),
            Predicate::Unchanged { end, .. } => check_range(key, end.as_deref()),
            Predicate::IndexUnchanged { index, end, .. } => {
                parse_index(index)?;
                let bytes = key.len().max(end.as_deref().unwrap_or_default().len());
                check_max("position", bytes, IndexLimits::LATEST.term_bytes_max + KEY_BYTES_MAX + 1)
            }
            Predicate::Value(value) => check_max("value", value.len(), LARGE_VALUE_BYTES_MAX),
            Predicate::Compare(comparison) => {
                if let Operand::Value(value) = &comparison.operand {
                    check_max("value", value.len(), LARGE_VALUE_BYTES_MAX)?;
                }
                check_range(key, comparison.end.as_deref())
            }
        }
    }
}

impl TxnOp {
    fn check(&self) -> CheckResult {
        match self {
            Self::Put { ttl_ms: Some(_), session: Some(_), .. } => {
                Err(InvalidCommand::new("session", "cannot be combined with ttl"))
            }
            Self::Put { key, value, content_type, ttl_ms, .. } => {
                check_put(key, value, content_type, *ttl_ms)
            }
            Self::PutKeepingExpiry { key, value, content_type } => {
                check_put(key, value, content_type, None)
            }
            Self::Delete { key } | Self::Get { key } => check_text("key", key, KEY_BYTES_MAX),
            Self::Add { key, options, .. } => check_put(key, b"", "", options.ttl_ms),
            Self::Set { key, value, session, .. } => {
                let ttl_ms = if let Attachment::Ttl(ms) = session { Some(*ms) } else { None };
                check_put(key, value.as_deref().unwrap_or_default(), "", ttl_ms)
            }
            Self::DeleteRange { range, .. } | Self::Range(RangeQuery { range, .. }) => {
                check_range(&range.start, range.end.as_deref())
            }
            Self::Txn(txn) => txn.check(),
        }
    }
}

impl Backfill {
    fn check(&self, index: &IndexDefinition) -> CheckResult {
        check_range(&self.start, self.end.as_deref())?;
        check_max("rows", self.rows.len(), STEP_ROWS_MAX)?;
        check_each("rows", &self.rows, |(key, term)| {
            check_row_key(key, index)?;
            let (Ok(text) | Err(text)) = term;
            check_text("term", text, IndexLimits::ORIGINAL.term_bytes_max)
        })
    }
}

impl SharedBackfill {
    fn check(&self, first: &IndexDefinition) -> CheckResult {
        check_range(&self.start, self.end.as_deref())?;
        check_max("rows", self.rows.len(), BULK_PAGE_ROWS_MAX)?;
        let mut names = BTreeSet::new();
        for name in &self.indexes {
            if parse_index(name)?.prefix() != first.prefix() || !names.insert(name) {
                return Err(InvalidCommand::new(
                    "indexes",
                    "must be distinct, and have one prefix",
                ));
            }
        }
        check_each("rows", &self.rows, |(key, terms)| {
            check_row_key(key, first)?;
            if terms.len() != self.indexes.len() {
                return Err(InvalidCommand::new("terms", "must be as many as the indexes"));
            }
            terms.iter().flatten().try_for_each(|(Ok(text) | Err(text))| {
                check_text("term", text, IndexLimits::LATEST.term_bytes_max)
            })
        })
    }
}

fn check_row_key(key: &Key, index: &IndexDefinition) -> CheckResult {
    if !key.starts_with(index.prefix().as_bytes()) {
        return Err(InvalidCommand::new("key", "must begin with the prefix of the index"));
    }
    Ok(())
}

fn parse_index(internal_name: &str) -> Result<IndexDefinition, InvalidCommand> {
    IndexDefinition::from_internal_name(internal_name).map_err(invalid_index)
}

fn invalid_index(reason: String) -> InvalidCommand {
    InvalidCommand::new("index", reason)
}

/// The extra byte allows for the successor of the longest key.
fn check_range(start: &[u8], end: Option<&[u8]>) -> CheckResult {
    let bytes_max = KEY_BYTES_MAX + 1;
    check_max("start", start.len(), bytes_max)?;
    check_max("end", end.unwrap_or_default().len(), bytes_max)
}

fn check_imported_key(key: &Key) -> CheckResult {
    if key.is_internal() {
        let reason = format!("the prefix {INTERNAL_KEY_PREFIX:?} is reserved");
        return Err(InvalidCommand::new("key", reason));
    }
    check_text("key", key, KEY_BYTES_MAX)
}

/// Checks a key from another store, which a restore or an import writes.
pub fn check_restored_entry(entry: &KeyValue) -> CheckResult {
    check_imported_key(&entry.key)?;
    check_max("value", entry.value.len(), LARGE_VALUE_BYTES_MAX)?;
    for (field, number, max) in [
        ("revision", entry.revision, IMPORT_REVISION_MAX),
        ("created_revision", entry.created_revision, entry.revision),
        ("version", entry.version, IMPORT_REVISION_MAX),
    ] {
        if !(1..=max).contains(&number) {
            let reason = format!("{number}; must be 1 to {max}");
            return Err(InvalidCommand::new(field, reason));
        }
    }
    Ok(())
}

fn check_put(
    key: &[u8],
    value: &[u8],
    content_type: &str,
    ttl_ms: Option<NonZeroU64>,
) -> CheckResult {
    check_text("key", key, KEY_BYTES_MAX)?;
    check_max("value", value.len(), LARGE_VALUE_BYTES_MAX)?;
    check_max("content_type", content_type.len(), CONTENT_TYPE_BYTES_MAX)?;
    // The content type is returned as a header on every read.
    if !content_type.bytes().all(|byte| byte == b' ' || byte.is_ascii_graphic()) {
        return Err(InvalidCommand::new("content_type", "must be visible ASCII"));
    }
    check_max("ttl", ttl_ms.map_or(0, NonZeroU64::get), TTL_MS_MAX)
}

fn check_text(field: &str, text: impl AsRef<[u8]>, bytes_max: usize) -> CheckResult {
    match text.as_ref().len() {
        0 => Err(InvalidCommand::new(field, "must not be empty")),
        bytes => check_max(field, bytes, bytes_max),
    }
}

fn check_session_ttl(ttl_ms: u64) -> CheckResult {
    let min = *SESSION_TTL_MS.start();
    if !(min..=SESSION_TTL_MS_MAX).contains(&ttl_ms) {
        let reason = format!("{ttl_ms} ms; must be {min} to {SESSION_TTL_MS_MAX}");
        return Err(InvalidCommand::new("ttl", reason));
    }
    Ok(())
}

/// Validates a lock name. NUL is not allowed, because it terminates the name in the keys of the
/// lock's queue entries.
fn check_lock_name(name: &str) -> CheckResult {
    check_text("lock", name, NAME_BYTES_MAX)?;
    if name.contains('\0') {
        return Err(InvalidCommand::new("lock", "must not contain a NUL byte"));
    }
    Ok(())
}

fn check_preconditions(only_if: &[Precondition]) -> CheckResult {
    check_max("only_if", only_if.len(), PRECONDITIONS_MAX)?;
    only_if.iter().try_for_each(|precondition| match precondition {
        Precondition::Exists | Precondition::Absent => Ok(()),
        Precondition::Revisions(revisions) | Precondition::NotRevisions(revisions) => {
            check_max("revisions", revisions.len(), REVISIONS_MAX)
        }
        Precondition::LockHeld { lock, .. } => check_lock_name(lock),
    })
}

fn check_each<T>(list: &str, items: &[T], check: impl Fn(&T) -> CheckResult) -> CheckResult {
    let mut items = items.iter().enumerate();
    items.try_for_each(|(index, item)| {
        check(item).map_err(|invalid| invalid.with_list_index(list, index))
    })
}

fn check_max<T: PartialOrd + Display>(field: &str, value: T, max: T) -> CheckResult {
    if value <= max {
        Ok(())
    } else {
        Err(InvalidCommand::new(field, format!("{value} exceeds the limit of {max}")))
    }
}

#[cfg(test)]
mod tests {

    use bytes::Bytes;

    use super::*;
    use crate::command::key::KeyRange;
    use crate::command::op::Expiry;
    use crate::testing::fixtures::{
        age, condition, idempotent, plain, txn, txn_add, txn_get, txn_of, txn_put,
        txn_put_keeping_expiry, unchanged,
    };

    fn put(key_bytes: usize, value_bytes: usize, content_type: &str) -> Op {
        Op::Put {
            key: "k".repeat(key_bytes).into(),
            value: vec![0; value_bytes].into(),
            content_type: content_type.to_owned(),
            expiry: Expiry::Never,
            only_if: vec![],
        }
    }

    fn assert_results(cases: impl IntoIterator<Item = (Op, &'static str)>) {
        for (op, expected) in cases {
            let check = |command: Command| command.check().map(|(level, it)| (level, it.op));
            let result = check(plain(&op));
            assert_eq!(check(idempotent(&op, "key", 1000)), result, "{op:?}");
            let result = result
                .map_or_else(|invalid| invalid.to_string(), |(level, _)| format!("level {level}"));
            assert_eq!(result, expected);
        }
    }

    #[test]
    fn checks_limits_of_keys_and_ages() {
        let only_if = |only_if| Op::Delete { key: "k".into(), only_if };
        let held =
            |lock: &str| only_if(vec![Precondition::LockHeld { lock: lock.into(), token: 1 }]);
        assert_results([
            (put(1024, VALUE_BYTES_MAX, &"t".repeat(256)), "level 11"),
            (put(0, 0, ""), "key: must not be empty"),
            (put(16384, 0, ""), "level 11"),
            (put(16385, 0, ""), "key: 16385 exceeds the limit of 16384"),
            (put(1, 10 << 20, ""), "level 11"),
            (put(1, (10 << 20) + 1, ""), "value: 10485761 exceeds the limit of 10485760"),
            (put(1, 1, &"t".repeat(257)), "content_type: 257 exceeds the limit of 256"),
            (put(1, 1, "a\nb"), "content_type: must be visible ASCII"),
            (age(&"n".repeat(256), 150), "level 11"),
            (Op::age_delete("n"), "level 11"),
            (Op::age_delete(""), "name: must not be empty"),
            (age(&"n".repeat(257), 150), "name: 257 exceeds the limit of 256"),
            (age("n", 151), "age: 151 exceeds the limit of 150"),
            (Op::DeletePrefix { prefix: "".into() }, "prefix: must not be empty"),
            (Op::Expire { keys_max: u32::MAX }, "keys_max: 4294967295 exceeds the limit of 1000"),
            (held("l"), "level 11"),
            (held(""), "lock: must not be empty"),
            (only_if(vec![Precondition::Exists; 17]), "only_if: 17 exceeds the limit of 16"),
            (
                only_if(vec![Precondition::Revisions(vec![1; 1025])]),
                "revisions: 1025 exceeds the limit of 1024",
            ),
            (Op::compact(u64::MAX), "level 11"),
        ]);
    }

    #[test]
    fn checks_limits_of_sessions_and_locks() {
        let session = |ttl_ms, metadata_bytes| Op::OpenSession {
            id: None,
            ttl_ms,
            metadata: vec![0; metadata_bytes].into(),
        };
        let with_id = |id, ttl_ms| Op::open_session(Some(id), ttl_ms);
        let acquire = |lock: &str, permits, value: usize| Op::AcquireLock {
            lock: lock.into(),
            session: 1,
            permits,
            value: vec![0; value].into(),
            wait: true,
        };
        assert_results([
            (session(999, 0), "ttl: 999 ms; must be 1000 to 9000000000000"),
            (
                session(SESSION_TTL_MS_MAX + 1, 0),
                "ttl: 9000000000001 ms; must be 1000 to 9000000000000",
            ),
            (session(SESSION_TTL_MS_MAX, 1024), "level 11"),
            (with_id(u64::MAX, 1000), "level 11"),
            (with_id(0, 1000), "id: 0 is reserved; choose another ID"),
            (with_id(1, 0), "ttl: 0 ms; must be 1000 to 9000000000000"),
            (session(1000, 1025), "metadata: 1025 exceeds the limit of 1024"),
            (Op::end_session(1), "level 11"),
            (acquire("l", 1000, 4096), "level 11"),
            (acquire("", 1, 0), "lock: must not be empty"),
            (acquire("a\0b", 1, 0), "lock: must not contain a NUL byte"),
            (acquire("l", 0, 0), "permits: must be at least 1"),
            (acquire("l", 1001, 0), "permits: 1001 exceeds the limit of 1000"),
            (acquire("l", 1, 4097), "value: 4097 exceeds the limit of 4096"),
            (
                Op::ReleaseLock { lock: "l".repeat(257), session: 1 },
                "lock: 257 exceeds the limit of 256",
            ),
        ]);
    }

    #[test]
    fn checks_limits_of_transactions() {
        let sized = |conditions: usize, gets: usize, key: &str| {
            let is_empty = condition("a", Predicate::Value(Bytes::new()));
            let mut then = vec![txn_get("a"); gets];
            then.push(txn_add(key, 1));
            txn(vec![is_empty; conditions], then, vec![])
        };
        let has_version = |key| txn(vec![condition(key, Predicate::Version(1))], vec![], vec![]);
        let is_unchanged =
            |range| Txn { conditions: vec![unchanged(range, 1, 0)], ..Txn::default() };
        let too_long = KeyRange::all().before([1; 16386]);
        assert_results([
            (Op::Txn(is_unchanged(KeyRange::all())), "level 11"),
            (txn(vec![], vec![], vec![TxnOp::Txn(is_unchanged(KeyRange::all()))]), "level 11"),
            (Op::Txn(is_unchanged(too_long)), "if[0].end: 16386 exceeds the limit of 16385"),
            (txn_of([txn_put_keeping_expiry("k", "")]), "level 11"),
            (txn_of([txn_put_keeping_expiry("", "")]), "then[0].key: must not be empty"),
            (sized(128, 127, "a"), "level 11"),
            (sized(129, 0, "a"), "level 11"),
            (sized(0, 128, "a"), "level 11"),
            (sized(0, 4095, "a"), "level 11"),
            (sized(0, 4096, "a"), "level 12"),
            (sized(0, 20_480, "a"), "operations and conditions: 20481 exceeds the limit of 20480"),
            (sized(0, 2, ""), "then[2].key: must not be empty"),
            (has_version("k"), "level 11"),
            (has_version(""), "if[0].key: must not be empty"),
        ]);
    }

    #[test]
    fn largest_command_fits_in_a_frame() {
        let command = |last: usize| {
            let mut then = vec![txn_put("k", vec![0; VALUE_BYTES_MAX]); 21];
            then.push(txn_put("k", vec![0; last]));
            plain(&txn_of(then))
        };
        let available = usize::try_from(COMMAND_BYTES_MAX).unwrap() - command(0).bytes().len();
        assert_eq!(command(available).check().unwrap().0, LEVEL_OLDEST);
        let error = command(available + 1).check().unwrap_err().to_string();
        assert_eq!(error, "command size: 33553409 exceeds the limit of 33553408");
    }

    #[test]
    fn names_the_undecodable_part() {
        let corrupt = |at: usize, byte: u8| {
            let command = idempotent(&Op::delete("k"), "key", 1000);
            let mut bytes = command.bytes().to_vec();
            let at = if at == 0 { bytes.len() - 13 } else { at };
            bytes[at] = byte;
            Command::from_bytes(bytes.into()).unwrap().check().unwrap_err().to_string()
        };
        let unknown = corrupt(0, 77);
        assert!(unknown.starts_with("operation: ") && unknown.contains("77"), "{unknown}");
        for (at, byte) in [(17, 0xff), (19, 9), (20, 0xff)] {
            let error = corrupt(at, byte);
            assert!(error.starts_with("envelope: "), "{error}");
        }
    }
}
