//! Golden bytes of commands and of the rows of a checkpoint.

use super::import::{entry, import};
use super::indexes::index_unchanged;
use super::ranges::{compare, delete_range, set};
use super::*;
use crate::command::accounts::{Accounts, Permission, User};
use crate::command::context::Fence;
use crate::command::index::{Backfill, IndexStep, SharedBackfill};
use crate::command::key::KeyRange;
use crate::command::op::{AddOptions, Attachment};
use crate::command::principal::{Grant, Principal};
use crate::command::query::{Operand, Operator, RangeQuery, RangeResult, SortKey};
use crate::command::reply::{TxnReply, TxnResult};
use crate::snapshot::items::{CachedResponseV2, MetaV3};
use crate::state::idempotency_table::CachedResponse;
use crate::state::indexes::Phase;
use crate::state::record::RecordV1;
use crate::testing::golden;
use crate::types::membership_codec;
use crate::types::raft::StoredMembership;

/// Returns one precondition of each kind.
fn all_preconditions() -> Vec<Precondition> {
    vec![
        Precondition::Exists,
        Precondition::Absent,
        Precondition::Revisions(vec![258]),
        Precondition::NotRevisions(vec![1, 2]),
    ]
}

/// Returns a transaction with conditions and operations on single keys.
fn full_txn() -> Op {
    let conditions = vec![
        condition("a", Predicate::Precondition(Precondition::Exists)),
        condition("a", Predicate::Value("v".into())),
    ];
    let put = TxnOp::Put {
        key: "a".into(),
        value: "v".into(),
        content_type: "t".into(),
        ttl_ms: NonZeroU64::new(258),
        session: None,
    };
    txn(conditions, vec![put, txn_delete("a")], vec![txn_get("a"), txn_add("a", -258)])
}

/// Returns a transaction with every kind of comparison, set and range operation.
fn range_txn() -> Txn {
    let comparisons = [
        (Operator::Equal, Operand::Version(1)),
        (Operator::NotEqual, Operand::CreatedRevision(2)),
        (Operator::Greater, Operand::Revision(3)),
        (Operator::Less, Operand::Session(-1)),
        (Operator::Equal, Operand::Value(Bytes::from_static(b"v"))),
    ];
    let sort_keys = [SortKey::Key, SortKey::Version, SortKey::CreatedRevision, SortKey::Revision];
    let query = |sort_by| {
        TxnOp::Range(RangeQuery {
            revision: Some(258),
            limit: 3,
            sort_by,
            reverse: true,
            revisions: 4..=5,
            ..RangeQuery::new(KeyRange::all())
        })
    };
    Txn {
        conditions: comparisons
            .map(|(operator, operand)| compare(KeyRange::prefix("a"), operator, operand))
            .into(),
        then: vec![
            set("a", Some(b"v"), Attachment::Detached),
            set("a", None, Attachment::Session(258)),
            set("a", None, Attachment::Unchanged),
            delete_range(KeyRange::prefix("a"), true),
            TxnOp::Txn(Txn::default()),
        ],
        or_else: sort_keys.map(query).into(),
    }
}

fn typed_put(expiry: Expiry, only_if: Vec<Precondition>) -> Op {
    Op::Put { key: "a".into(), value: "v".into(), content_type: "t".into(), expiry, only_if }
}

/// Returns an operation for each wire layout, with its name in the golden file.
pub(crate) fn sample_ops() -> Vec<(&'static str, Op)> {
    let advance = |step| Op::AdvanceIndex { name: "a:by:b".into(), step };
    let rows = vec![("a".into(), Ok("t".into())), ("a".into(), Err("e".into()))];
    let backfill = Backfill { revision: 258, start: "a".into(), end: Some("b".into()), rows };
    let shared = SharedBackfill {
        indexes: ["b", "c", "d"].map(|field| format!("a:by:{field}")).into(),
        revision: 258,
        start: "a".into(),
        end: Some("b".into()),
        rows: vec![("a".into(), vec![Some(Ok("t".into())), None, Some(Err("e".into()))])],
    };
    vec![
        ("put", put("a/b", b"\0\xff")),
        ("delete", Op::delete("a")),
        ("age append", age("n", 9)),
        ("age delete", Op::age_delete("n")),
        ("put with", typed_put(Expiry::new(None, NonZeroU64::new(258)), all_preconditions())),
        ("delete if", Op::Delete { key: "a".into(), only_if: all_preconditions() }),
        ("delete prefix", Op::DeletePrefix { prefix: "a".into() }),
        ("txn", full_txn()),
        ("txn with ranges", Op::Txn(range_txn())),
        (
            "txn with ttls",
            txn_of([
                TxnOp::Add {
                    key: "a".into(),
                    by: 1,
                    options: AddOptions {
                        ttl_ms: NonZeroU64::new(258),
                        min: Some(-2),
                        max: Some(3),
                    },
                },
                set("a", None, Attachment::Ttl(NonZeroU64::MIN)),
            ]),
        ),
        ("import", import(258, vec![entry("a", b"v", 3, Some(4))], &["b"])),
        ("expire", Op::Expire { keys_max: 258 }),
        ("age delete if", Op::AgeDelete { name: "n".into(), only_if: all_preconditions() }),
        (
            "put in session",
            typed_put(
                Expiry::Session(258),
                vec![Precondition::LockHeld { lock: "l".into(), token: 258 }],
            ),
        ),
        (
            "open session",
            Op::OpenSession { id: None, ttl_ms: 1000, metadata: Bytes::from_static(b"{}") },
        ),
        ("end session", Op::EndSession { session: 258, expired: true }),
        ("open session with ID", Op::open_session(Some(258), 1000)),
        ("expire session", Op::ExpireSession { created_revision: 258 }),
        (
            "acquire lock",
            Op::AcquireLock {
                lock: "l".into(),
                session: 258,
                permits: 1,
                value: Bytes::from_static(b"v"),
                wait: true,
            },
        ),
        ("release lock", Op::ReleaseLock { lock: "l".into(), session: 258 }),
        ("cancel wait", Op::CancelWait { lock: "l".into(), session: 258, revision: 259 }),
        ("add", Op::Add { key: "a".into(), by: -258, only_if: all_preconditions() }),
        ("create token", create_token("t", 258)),
        ("revoke token", Op::RevokeToken { name_or_id: "t".into() }),
        ("set accounts", Op::SetAccounts(sample_accounts().encode().unwrap())),
        ("create login", Op::CreateLogin { user: "u".into(), password_id: 258, data: "d".into() }),
        ("set application", Op::SetApplication { name: "b".into(), previous: Some("a".into()) }),
        ("compact", Op::compact(258)),
        ("compact with deletions", Op::Compact { revision: 258, deletions: "d".into() }),
        ("put keeping expiry", typed_put(Expiry::Keep, vec![Precondition::Exists])),
        (
            "txn with unchanged range",
            txn(vec![unchanged(KeyRange::prefix("a"), 258, 3)], vec![], vec![]),
        ),
        ("create index", Op::CreateIndex { name: "a:by:b".into() }),
        ("drop index", Op::DropIndex { name: "a:by:b".into() }),
        ("backfill index", advance(IndexStep::Backfill(backfill))),
        ("fail index", advance(IndexStep::Fail("e".into()))),
        ("hold history", Op::HoldHistory { ttl_ms: 258 }),
        ("set wall clock", Op::SetWallClock { offset_ms: -258, jumped_after_ms: Some(259) }),
        ("strip index", advance(IndexStep::Strip)),
        ("backfill indexes", advance(IndexStep::SharedBackfill(shared))),
        ("strip rows of index", advance(IndexStep::StripRows(258))),
        ("replace index", advance(IndexStep::Replace)),
        (
            "txn with unchanged index",
            txn(vec![index_unchanged("a:by:b", KeyRange::prefix("a"), 258, 3)], vec![], vec![]),
        ),
        ("txn keeping expiry", txn_of([txn_put_keeping_expiry("a", "v")])),
        ("txn with version", txn(vec![condition("a", Predicate::Version(258))], vec![], vec![])),
    ]
}

fn sample_accounts() -> Accounts {
    let user = User { password_hash: Some("h".into()), roles: ["r".into()].into(), generation: 2 };
    let range = KeyRange::prefix("a");
    let permission = Permission { range, can_read: true, can_write: false };
    let (users, roles) = ([("u".into(), user)].into(), [("r".into(), vec![permission])].into());
    Accounts { is_enabled: true, revision: 3, users, roles }
}

/// Covers every on-disk format of this crate, except those that have golden bytes next to their own
/// code.
#[test]
fn golden_bytes_on_disk() {
    let state = sample_state();
    let mut written: Vec<(String, Vec<u8>)> = Vec::new();
    let mut add_case = |name: &str, bytes: Vec<u8>| written.push((name.to_owned(), bytes));

    let key = "k".parse().unwrap();
    let context = WriteContext {
        fences: vec![Fence { lock: "l".into(), token: 258 }],
        ..principal_context("t")
    };
    let idempotent =
        Command::encode_idempotent(&context, &put("a", b"v"), &key, Duration::from_millis(258))
            .unwrap();
    add_case("command idempotent", idempotent.with_clock(258).bytes().to_vec());
    let principals = [
        Principal::Anonymous { is_admitted: true },
        Principal::Node,
        Principal::User {
            name: "u".into(),
            password_id: sample_accounts().users["u"].password_id(),
            is_admitted: false,
        },
        Principal::Token { name: "t".into(), id: "i".into() },
        Principal::Configured(Grant {
            name: "c".into(),
            role: "read".into(),
            prefixes: vec!["a".into()],
        }),
    ];
    let submitters = principals.map(Submitter::Principal);
    add_case("submitters", encode_v2("submitters", &(Submitter::Unnamed, &submitters)).unwrap());
    add_case("enqueuer", encode_v2("enqueuer", &Submitter::Enqueuer(Principal::Node)).unwrap());
    add_case("lock waiter", submitters[2].waiter_label().into());
    for (name, op) in sample_ops() {
        // No wildcard arm: a new operation fails to compile here, as a reminder to add it to
        // `sample_ops`.
        match op {
            Op::Put { .. } | Op::Delete { .. } | Op::AgeAppend { .. } | Op::AgeDelete { .. } => {}
            Op::DeletePrefix { .. } | Op::Txn(_) | Op::Import { .. } | Op::Compact { .. } => {}
            Op::OpenSession { .. } | Op::EndSession { .. } | Op::ExpireSession { .. } => {}
            Op::AcquireLock { .. } | Op::ReleaseLock { .. } | Op::CancelWait { .. } => {}
            Op::Add { .. } | Op::CreateToken { .. } | Op::RevokeToken { .. } => {}
            Op::Expire { .. } | Op::HashCheck | Op::SetAccounts(_) | Op::CreateLogin { .. } => {}
            Op::SetApplication { .. } | Op::HoldHistory { .. } | Op::SetWallClock { .. } => {}
            Op::CreateIndex { .. } | Op::DropIndex { .. } | Op::AdvanceIndex { .. } => {}
        }
        add_case(&format!("command {name}"), plain(&op).with_clock(258).bytes().to_vec());
    }
    let mut later = state.clone();
    later.membership = Arc::new(StoredMembership::new(state.last_applied, full_membership()));
    add_case("membership", membership_codec::encode(later.membership.membership()).unwrap());
    add_case("meta row", encode_v2("meta row", &MetaV3::from(&later)).unwrap());

    let response = CachedResponse { fingerprint: 1, revision: 2, expires_at_ms: 3, reply: CREATED };
    add_case(
        "cached response row",
        encode_v2("cached response row", &CachedResponseV2::from(response)).unwrap(),
    );
    let entries = vec![entry("a", b"v", 3, None)];
    let results = [
        TxnResult::Set { previous: entries.first().cloned() },
        TxnResult::RangeDeleted { keys: 4, previous: entries.clone() },
        TxnResult::Range(RangeResult { entries, has_more: true, count: 5 }),
        TxnResult::Txn(TxnReply { succeeded: true, results: vec![TxnResult::PastRange] }),
    ];
    let errors = [
        TxnError::KeyNotFound,
        TxnError::Compacted,
        TxnError::FutureRevision,
        TxnError::TooManyKeys { keys_max: 6 },
    ];
    add_case("range results", encode_v2("results", &(results, errors)).unwrap());
    for (name, key) in [("inline record row", "a/b"), ("stored record row", "large")] {
        let record = RecordV1::from(state.get(key).unwrap());
        add_case(name, encode_v2("record row", &record).unwrap());
    }
    let phases = [
        Phase::Building { since_revision: 2, cursor: "a".into() },
        Phase::Ready,
        Phase::Failed { reason: "e".into(), rows: vec!["a".into()], revision: 3 },
        Phase::Dropping,
    ];
    add_case("index phases", encode_v2("phases", &phases).unwrap());
    golden::check(golden::ON_DISK, "", &written);
}
