//! Transactions with comparisons, ranges and nesting, and queries of a view.

use std::cmp::Reverse;

use hearthdb_model::limits::VALUE_BYTES_MAX;
use proptest::prelude::*;

use super::*;
use crate::command::key::KeyRange;
use crate::command::nesting::TXN_DEPTH_MAX;
use crate::command::op::{Attachment, PREFIX_KEYS_MAX};
use crate::command::query::{
    Comparison, ENTRY_OVERHEAD_BYTES, KeyValue, Operand, Operator, RangeQuery, SortKey,
};
use crate::command::reply::{SessionError, TxnReply, TxnResult};
use crate::mvcc::query::{QueryLimits, read_query};
use crate::state::txn_budget::TxnBudget;
use crate::testing::disk::Disk;

/// A negative ID, as an etcd client may choose it.
const SESSION: u64 = u64::MAX;

pub(super) fn set(key: &str, value: Option<&[u8]>, session: Attachment) -> TxnOp {
    TxnOp::Set {
        key: key.into(),
        value: value.map(Bytes::copy_from_slice),
        session,
        return_previous: false,
    }
}

pub(super) fn delete_range(range: KeyRange, return_previous: bool) -> TxnOp {
    TxnOp::DeleteRange { range, return_previous }
}

pub(super) fn compare(range: KeyRange, operator: Operator, operand: Operand) -> Condition {
    let KeyRange { start: key, end } = range;
    let predicate = Predicate::Compare(Comparison { end, operator, operand });
    Condition { key, predicate }
}

fn read(range: KeyRange, revision: Option<u64>) -> TxnOp {
    TxnOp::Range(RangeQuery { revision, ..RangeQuery::new(range) })
}

fn nested(conditions: Vec<Condition>, then: Vec<TxnOp>, or_else: Vec<TxnOp>) -> TxnOp {
    TxnOp::Txn(Txn { conditions, then, or_else })
}

/// Returns a state at revision 5 in which `a` has version 2, `b` has a value on disk, and `c` is
/// attached to [`SESSION`].
fn sample(disk: &Disk) -> State {
    let mut state = state_after([
        Op::open_session(Some(SESSION), 1000),
        put("a", b"0"),
        put("a", b"1"),
        put("b", &[b'2'; 600]),
        txn_of([set("c", Some(b"3"), Attachment::Session(SESSION))]),
    ]);
    disk.persist(&mut state);
    state
}

fn results(reply: Reply) -> Vec<TxnResult> {
    match reply {
        Reply::Txn(reply) => reply.results,
        reply => panic!("{reply:?}"),
    }
}

#[test]
fn comparisons_hold_for_every_key() {
    use Operand::{CreatedRevision, Revision, Session, Version};
    use Operator::{Equal, Greater, Less, NotEqual};
    let disk = Disk::new();
    let state = sample(&disk);
    let value = |value: &[u8]| Operand::Value(Bytes::copy_from_slice(value));
    let (one, all) = (|key: &str| KeyRange::single(key), KeyRange::all);
    for (range, operator, operand, expected) in [
        (one("a"), Equal, Version(2), true),
        (one("a"), NotEqual, CreatedRevision(2), false),
        (one("a"), Greater, Revision(-1), true),
        (one("a"), Less, Revision(3), false),
        (one("a"), Equal, Session(0), true),
        (one("c"), Equal, Session(-1), true),
        (one("a"), Less, value(b"10"), true),
        (one("b"), Equal, value(&[b'2'; 600]), true),
        (one("b"), NotEqual, value(&[b'2'; 600]), false),
        (one("b"), NotEqual, value(&[b'3'; 600]), true),
        (one("b"), Greater, value(&[b'2'; 599]), true),
        (one("b"), Less, value(b"2"), false),
        (one("absent"), Equal, CreatedRevision(0), true),
        (one("absent"), Greater, Version(0), false),
        (one("absent"), NotEqual, value(b"1"), false),
        // The session itself is an internal key at revision 1.
        (all(), Greater, Revision(2), true),
        (all(), Equal, Version(1), false),
        (all().before("c"), Less, value(b"3"), true),
        (all().after("c").before("a"), Equal, Version(0), true),
    ] {
        let txn = Txn { conditions: vec![compare(range, operator, operand)], ..Txn::default() };
        let reply = TxnReply { succeeded: expected, results: Vec::new() };
        let read = state.read_txn(&txn, TxnBudget::new(0)).unwrap();
        assert_eq!(read, Reply::Txn(Box::new(reply)), "{txn:?}");
        assert_eq!(apply_next(&mut state.clone(), Op::Txn(txn)), read);
    }
}

#[test]
fn nested_conditions_see_the_initial_state() {
    let disk = Disk::new();
    let mut state = sample(&disk);
    let is_absent = compare(KeyRange::single("d"), Operator::Equal, Operand::Version(0));
    let ops = [
        set("d", Some(&[4; 700]), Attachment::Detached),
        nested(
            vec![is_absent],
            vec![delete_range(KeyRange::all().after("c"), true)],
            vec![txn_put("untaken", "")],
        ),
        delete_range(KeyRange::all(), false),
    ];
    let previous = vec![KeyValue {
        key: "d".into(),
        value: vec![4; 700].into(),
        revision: 6,
        created_revision: 6,
        version: 1,
        session: None,
    }];
    let expected = [
        TxnResult::Set { previous: None },
        TxnResult::Txn(TxnReply {
            succeeded: true,
            results: vec![TxnResult::RangeDeleted { keys: 1, previous }],
        }),
        TxnResult::RangeDeleted { keys: 3, previous: Vec::new() },
    ];
    assert_eq!(results(apply_next(&mut state, txn_of(ops))), expected);
    assert_eq!((state.revision(), state.keys.len(), state.session_count()), (6, 1, 1));
}

#[test]
fn set_keeps_the_value_or_the_session() {
    let disk = Disk::new();
    let mut state = sample(&disk);
    let ops = [
        set("a", Some(b"new"), Attachment::Detached),
        set("b", None, Attachment::Session(SESSION)),
        set("b", None, Attachment::Unchanged),
        set("c", None, Attachment::Detached),
    ];
    results(apply_next(&mut state, txn_of(ops)));
    for (key, value, content_type, version, session) in [
        ("a", &b"new"[..], "", 3, None),
        ("b", &[b'2'; 600], "text/plain", 3, Some(SESSION)),
        ("c", b"3", "", 2, None),
    ] {
        let record = state.get(key).unwrap();
        assert_eq!(value_of(&state, key), value);
        let actual = (record.content_type(), record.version(), record.session());
        assert_eq!(actual, (content_type, version, session), "{key}");
    }
}

#[test]
fn failed_transaction_changes_nothing() {
    let disk = Disk::new();
    let mut state = sample(&disk);
    apply_next(&mut state, Op::compact(2));
    let (write, at) = (|| txn_put("a", "new"), |revision| read(KeyRange::all(), Some(revision)));
    let keep = |key| set(key, None, Attachment::Session(7));
    let too_large = TxnError::ResultTooLarge { bytes_max: 600 };
    let context = WriteContext { read_bytes_max: 600, ..WriteContext::default() };
    for (ops, operation, reason) in [
        (vec![write(), at(3), at(5), at(6)], 3, TxnError::FutureRevision),
        (vec![write(), at(2)], 1, TxnError::Compacted),
        (vec![at(2), keep("absent")], 1, TxnError::KeyNotFound),
        (
            vec![at(6), nested(vec![], vec![write(), write(), keep("b")], vec![])],
            1,
            TxnError::Session(7, SessionError::NoSession),
        ),
        (
            vec![delete_range(KeyRange::all(), false), set("a", None, Attachment::Detached)],
            1,
            TxnError::KeyNotFound,
        ),
        (vec![write(), read(KeyRange::all(), None)], 1, too_large),
        (vec![delete_range(KeyRange::all(), true), write()], 0, too_large),
    ] {
        let (op, before) = (txn_of(ops), dump_state(&state));
        let command = Command::encode_with_context(&context, &op).unwrap();
        let (index, clock_ms) = (state.applied_index(), state.clock_ms);
        let failed = txn_failed(operation, reason);
        assert_eq!(apply_at(&mut state, index, clock_ms, command).reply, failed, "{op:?}");
        assert_eq!(dump_state(&state), before, "{op:?}");
    }
}

#[test]
fn limits_apply_to_all_operations_together() {
    let small = (0..PREFIX_KEYS_MAX / 100).map(|number| txn_put(format!("k{number}"), ""));
    let mut state = state_after([txn_of(small), put("large", &vec![0; VALUE_BYTES_MAX])]);
    let count = TxnOp::Range(RangeQuery { limit: 0, ..RangeQuery::new(KeyRange::prefix("k")) });
    let keys_max = PREFIX_KEYS_MAX as u64;
    for (op, repeats_max, reason) in [
        (count, 100, TxnError::TooManyKeys { keys_max }),
        (
            set("large", None, Attachment::Detached),
            5,
            TxnError::ResultTooLarge { bytes_max: 8 << 20 },
        ),
    ] {
        let repeat = |times| txn_of((0..times).map(|_| op.clone()));
        results(apply_next(&mut state, repeat(repeats_max)));
        let failed = txn_failed(repeats_max, reason);
        assert_eq!(apply_next(&mut state, repeat(repeats_max + 1)), failed);
    }
}

#[test]
fn validation_bounds_depth_and_size() {
    let check = |ops| plain(&txn_of(ops)).check().map_err(|error| error.to_string());
    let nest = |depth| (0..depth).fold(Vec::new(), |then, _| vec![nested(vec![], then, vec![])]);
    let error = check(nest(TXN_DEPTH_MAX + 1)).unwrap_err();
    assert!(error.contains("nested more than 16 levels"), "{error}");
    check(nest(TXN_DEPTH_MAX)).unwrap();

    let longest = |bytes| read(KeyRange::single("k".repeat(bytes)), None);
    let wide = |count| vec![nested(vec![], vec![longest(1); 127], vec![]); count];
    assert_eq!([32, 33].map(|count| check(wide(count)).unwrap().0), [11, 12]);
    assert_eq!(
        check(wide(161)).unwrap_err(),
        "operations and conditions: 20608 exceeds the limit of 20480"
    );
    assert_eq!(
        check(vec![nested(vec![], vec![], vec![longest(16385)])]).unwrap_err(),
        "then[0].else[0].end: 16386 exceeds the limit of 16385"
    );

    let decode_results = |depth| {
        let nest = |results, _| vec![TxnResult::Txn(TxnReply { succeeded: true, results })];
        let bytes = encode_v2("results", &(0..depth).fold(Vec::new(), nest)).unwrap();
        decode_v2::<Vec<TxnResult>>("results", &bytes)
    };
    decode_results(TXN_DEPTH_MAX + 1).unwrap_err();
    decode_results(TXN_DEPTH_MAX).unwrap();
}

fn any_query() -> impl Strategy<Value = RangeQuery> {
    use SortKey::{CreatedRevision, Key, Revision, Version};
    let revisions =
        || prop_oneof![Just(0..=u64::MAX), (0..8u64, 4..20u64).prop_map(|(min, max)| min..=max)];
    let range = prop_oneof![
        Just(KeyRange::all()),
        "[a-h]".prop_map(KeyRange::single),
        ("[a-d]", "[c-h]").prop_map(|(low, high)| KeyRange::all().after(low).before(high)),
    ];
    let sort_by = prop::sample::select(vec![Key, Version, CreatedRevision, Revision]);
    (range, 0..9usize, sort_by, any::<(bool, bool)>(), revisions(), revisions()).prop_map(
        |(range, limit, sort_by, (reverse, keys_only), revisions, created_revisions)| RangeQuery {
            range,
            revision: None,
            limit,
            sort_by,
            reverse,
            revisions,
            created_revisions,
            keys_only,
        },
    )
}

/// Returns all entries that pass the filters of `query` in its order, and the count.
fn sorted_entries(state: &State, query: &RangeQuery) -> (Vec<KeyValue>, u64) {
    let in_range = || state.keys.iter().filter(|record| query.range.contains(record.key()));
    let mut entries: Vec<KeyValue> = in_range()
        .filter(|record| query.revisions.contains(&record.revision))
        .filter(|record| query.created_revisions.contains(&record.created_revision()))
        .map(|record| KeyValue {
            key: record.key().into(),
            value: value_of(state, record.key())
                .slice(..usize::from(!query.keys_only) * record.value_bytes()),
            revision: record.revision,
            created_revision: record.created_revision(),
            version: record.version(),
            session: None,
        })
        .collect();
    let field = |entry: &KeyValue| match query.sort_by {
        SortKey::Key => u64::from(entry.key[0]),
        SortKey::Version => entry.version,
        SortKey::CreatedRevision => entry.created_revision,
        SortKey::Revision => entry.revision,
    };
    if query.reverse {
        entries.sort_by_key(|entry| Reverse(field(entry)))
    } else {
        entries.sort_by_key(field)
    }
    (entries, in_range().count() as u64)
}

proptest! {
    #[test]
    fn queries_match_a_full_sort(
        writes in prop::collection::vec(("[a-h]", 0..700usize), 1..20),
        query in any_query(),
        bytes_max in 1..2000usize,
    ) {
        let mut state = state_after(writes.iter().map(|(key, bytes)| put(key, &vec![7; *bytes])));
        let (sorted, count) = sorted_entries(&state, &query);
        let entries = sorted[..sorted.len().min(query.limit)].to_vec();
        let has_more = |len| query.limit > 0 && len < sorted.len();
        let expected = crate::command::query::RangeResult { has_more: has_more(entries.len()), entries, count };
        let reply = apply_next(&mut state, txn_of([TxnOp::Range(query.clone())]));
        prop_assert_eq!(results(reply), [TxnResult::Range(expected.clone())]);

        let (mut keys, mut bytes) = (Vec::new(), 0);
        for entry in expected.entries {
            if bytes < bytes_max {
                bytes += ENTRY_OVERHEAD_BYTES + entry.key.len() + entry.value.len();
                keys.push(entry.key);
            }
        }
        let past = RangeQuery { revision: Some(state.revision()), ..query.clone() };
        // First at the current revision, then from the history.
        for _ in 0..2 {
            let page = read_query(&state, &past, QueryLimits::of_result(bytes_max)).unwrap();
            prop_assert_eq!((page.has_more, page.count), (has_more(keys.len()), count));
            let read: Vec<Key> = page.records.iter().map(|record| record.key().into()).collect();
            prop_assert_eq!(&read, &keys);
            let later = [txn_put("a", ""), delete_range(KeyRange::all().after("d"), false)];
            apply_next(&mut state, txn_of(later));
        }
    }
}
