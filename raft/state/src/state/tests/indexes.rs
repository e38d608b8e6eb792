//! Declaring, building, maintaining and querying secondary indexes.

use std::assert_matches;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::import::{entry, import};
use super::ranges::{delete_range, set};
use super::validation::holds;
use super::*;
use crate::command::index::{IndexStep, IndexViolation};
use crate::command::key::KeyRange;
use crate::command::once_key::once_key;
use crate::command::op::Attachment;
use crate::command::principal::{Grant, Principal};
use crate::mvcc::range::RangeRequest;
use crate::state::indexes::query::IndexState;
use crate::state::memory_growth::growth_bytes;
use crate::testing::indexes::compare_with_rebuild;
use crate::testing::seed::seed;

const UNIQUE: &str = "t/:unique:a";
const NAMES: [&str; 3] = [UNIQUE, "t/:by:b,a", "t/1:unique:b,a"];

fn create(name: &str) -> Op {
    Op::CreateIndex { name: name.into() }
}

fn drop_index(name: &str) -> Op {
    Op::DropIndex { name: name.into() }
}

fn json(a: &str) -> Vec<u8> {
    format!(r#"{{"a":{a}}}"#).into()
}

fn row(key: &str, a: &str) -> Op {
    put(key, &json(a))
}

pub(super) fn index_unchanged(name: &str, range: KeyRange, revision: u64, count: u64) -> Condition {
    let predicate =
        Predicate::IndexUnchanged { index: name.into(), end: range.end, revision, count };
    Condition { key: range.start, predicate }
}

/// Returns what the leader would propose.
fn next_step(state: &State, name: &str) -> Op {
    let step = state.next_row_batch(name).map_or(IndexStep::Strip, |batch| {
        let values = Vec::from_iter(batch.records.iter().map(|it| it.read_uncached().unwrap()));
        IndexStep::Backfill(batch.into_backfill(&values).0)
    });
    Op::AdvanceIndex { name: name.into(), step }
}

fn finish(state: &mut State, name: &str) -> Option<IndexState> {
    while apply_next(state, next_step(state, name)) == UPDATED {}
    check(state);
    state.index_status(name).map(|status| status.state)
}

fn check(state: &State) -> usize {
    compare_with_rebuild(state, |key, _| value_of(state, key).into()).unwrap()
}

fn random_key(rng: &mut StdRng) -> String {
    format!("t/{}", rng.random_range(6..16))
}

fn random_value(rng: &mut StdRng) -> Vec<u8> {
    let (a, b) = (rng.random_range(0..20), rng.random_range(0..3));
    match rng.random_range(0..30) {
        0 => json("1.5"),
        1..3 => "7".into(),
        3..8 => format!(r#"{{"b":{b}}}"#).into(),
        8..16 => format!(r#"{{"a":{a},"b":{b:600}}}"#).into(),
        _ => format!(r#"{{"a":{a},"b":{b}}}"#).into(),
    }
}

fn random_txn_op(rng: &mut StdRng) -> TxnOp {
    let (key, value) = (random_key(rng), random_value(rng));
    match rng.random_range(0..16) {
        0 => delete_range(KeyRange { start: key.into(), end: Some(random_key(rng).into()) }, false),
        1 => txn_add(&key, 1),
        2 => txn_delete(&key),
        3 => txn_put(&b"t/1\xff"[..], value),
        4..6 => txn_put(once_key([0; 13]), value),
        6..8 => set(&key, None, Attachment::Ttl(NonZeroU64::MIN)),
        8..10 => set(&key, Some(&value), Attachment::Session(1)),
        _ => txn_put_keeping_expiry(&key, value),
    }
}

fn random_op(rng: &mut StdRng, state: &State, earlier: &State) -> Op {
    let (key, name) = (random_key(rng), NAMES.choose(rng).unwrap());
    match rng.random_range(0..100) {
        0..20 => put(&key, &random_value(rng)),
        20..40 => txn_of([(); 3].map(|()| random_txn_op(rng))),
        40..42 => Op::DeletePrefix { prefix: key[..3].into() },
        42..44 => Op::Expire { keys_max: 2 },
        44..47 => Op::open_session(Some(1), 1000),
        47 => Op::end_session(1),
        48..51 => {
            let revision = state.get(&key).map_or(2, |record| record.revision);
            import(0, vec![entry(&key, &random_value(rng), revision, None)], &[])
        }
        51..55 => drop_index(name),
        55..67 => create(name),
        _ => next_step(earlier, name),
    }
}

#[test]
fn indexes_equal_a_rebuild_and_validate_like_a_second_read() {
    let rng = &mut StdRng::seed_from_u64(seed());
    let (mut state, mut views, mut entries) = (State::default(), Vec::new(), 0);
    for _ in 0..2000 {
        views.truncate(5);
        views.insert(0, state.clone());
        let (before, earlier) = (&views[0], views.choose(rng).unwrap());
        let op = random_op(rng, &state, earlier);
        if let Reply::IndexViolated(_) = apply_next(&mut state, op) {
            assert_eq!((state.hash, state.revision), (before.hash, before.revision));
        }
        entries += check(&state);
        let derived = |it: State| (it.indexes, it.index_trees, it.memory_bytes);
        assert_eq!(derived(state.clone()), derived(rebuild(&state)));
        let declared: u64 = state.index_statuses().iter().map(|status| status.entries).sum();
        assert_eq!(declared, state.keys.iter().flat_map(|it| it.terms()).count() as u64);

        let range = KeyRange::prefix(["", "1", "2", "10", "11"].choose(rng).unwrap());
        let (name, request) = (NAMES.choose(rng).unwrap(), RangeRequest::new(range.clone()));
        let read = |state: &State| {
            let rows = state.index_range(name, &request)?.records.into_iter();
            Some(Vec::from_iter(rows.map(|(position, it)| (position, it.hash_without_terms()))))
        };
        if let Some(rows) = read(earlier) {
            let condition = index_unchanged(name, range, earlier.revision, rows.len() as u64);
            let is_retained = earlier.revision >= state.compacted_revision();
            assert_eq!(holds(&state, condition), is_retained && read(&state) == Some(rows));
        }
    }
    assert!(entries > 1000, "only {entries} entries were checked");
}

#[test]
fn only_the_result_of_a_command_must_be_valid() {
    let put = |key: &str, a| txn_put(key, json(a));
    for (ops, refusal) in [
        (vec![put("t/1", "2"), put("t/2", "1")], None),
        (vec![put("t/3", "1"), txn_delete("t/1")], None),
        (vec![put("t/3", "[]"), put("t/3", "3"), put("t/4", "[]"), txn_delete("t/4")], None),
        (vec![put("t/1", "null"), put("t/2", "null"), put("table", "[]")], None),
        (vec![put("t/3", "3"), put("t/4", "3")], Some("another row has the same value")),
        (vec![put("t/3", "1.5")], Some("cannot add \"t/3\": an indexed field must be")),
    ] {
        let mut state = state_after([create(UNIQUE), row("t/1", "1"), row("t/2", "2")]);
        match (apply_next(&mut state, txn_of(ops)), refusal) {
            (Reply::Txn(_), None) => {}
            (Reply::IndexViolated(it), Some(text)) if it.to_string().contains(text) => {}
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn refusal_has_no_events_and_is_final_for_its_idempotency_key() {
    let mut state = state_after([create(UNIQUE), row("t/1", "1")]);
    let command = idempotent(&row("t/2", "1"), "key", 1000);
    assert!(try_apply(&mut state, &command).unwrap().is_empty());
    apply_next(&mut state, Op::delete("t/1"));
    let duplicate = IndexViolation::Duplicate { index: UNIQUE.into() };
    assert_eq!(apply_when(&mut state, 0, command).reply, Reply::IndexViolated(duplicate.into()));
    assert_eq!(state.key_count(), 0);
}

#[test]
fn build_fails_until_every_conflict_is_resolved() {
    let mut state =
        state_after([row("t/1", "1"), row("t/2", "2"), row("t/5", "{}"), create(UNIQUE)]);
    apply_next(&mut state, txn_of(["t/3", "t/4"].map(|key| txn_put(key, json("2")))));
    for (cause, key) in [
        (r#""t/4" and "t/3" have the same value"#, "t/3"),
        (r#""t/4" and "t/2" have the same value"#, "t/2"),
        (r#"cannot add "t/5""#, "t/5"),
    ] {
        let failed = finish(&mut state, UNIQUE).unwrap();
        assert_matches!(&failed, IndexState::Failed(it) if it.starts_with(cause));
        apply_next(&mut state, create(UNIQUE));
        assert_eq!(state.index_status(UNIQUE).unwrap().state, failed);
        apply_next(&mut state, Op::delete(key));
        apply_next(&mut state, create(UNIQUE));
    }
    assert_eq!(finish(&mut state, UNIQUE), Some(IndexState::Ready));
}

#[test]
fn delayed_backfill_is_harmless() {
    for meanwhile in [
        vec![row("t/2", "3")],
        vec![import(0, vec![entry("t/2", &json("3"), 2, None)], &[])],
        vec![drop_index(UNIQUE), row("t/3", "3"), create(UNIQUE)],
    ] {
        let mut state = state_after([row("t/1", "1"), row("t/2", "2"), create(UNIQUE)]);
        for op in meanwhile.into_iter().chain([next_step(&state, UNIQUE)]) {
            apply_next(&mut state, op);
        }
        assert_eq!(finish(&mut state, UNIQUE), Some(IndexState::Ready));
    }
}

#[test]
fn pages_follow_the_index_and_a_drop_leaves_no_trace() {
    let before = state_after((0..10).map(|n| row(&format!("t/{n}"), &(9 - n).to_string())));
    let mut state = before.clone();
    apply_next(&mut state, create(UNIQUE));
    finish(&mut state, UNIQUE);
    for (reverse, offset, expected, has_more) in [
        (false, 1, "16t/3 17t/2", true),
        (true, 2, "11t/8 10t/9", false),
        (true, u64::MAX, "", false),
    ] {
        let (after, all) =
            (state.index_position(UNIQUE, "t/5"), RangeRequest::new(KeyRange::all()));
        let request = RangeRequest { after, reverse, offset, limit: 2, count: true, ..all };
        let page = state.index_range(UNIQUE, &request).unwrap();
        let positions = Vec::from_iter(page.records.iter().map(|it| it.0.to_string())).join(" ");
        assert_eq!((&*positions, page.has_more, page.count), (expected, has_more, Some(10)));
    }
    apply_next(&mut state, drop_index(UNIQUE));
    assert_eq!(finish(&mut state, UNIQUE), None);
    assert_eq!((state.hash, state.revision), (before.hash, before.revision));
}

#[test]
fn memory_quota_counts_terms() {
    let mut state = state_after([create(UNIQUE)]);
    let long = format!("{:?}", "long".repeat(20));
    for a in ["1", "2", &long] {
        let (op, before) = (row("t/1", a), state.memory_bytes);
        let growth = |known| growth_bytes(&op, &state.indexes, known);
        let (blind, informed) = (growth(None), growth(Some(&state)));
        apply_next(&mut state, op);
        let actual = state.memory_bytes - before;
        // An overwrite may add a size class.
        assert!(actual <= informed + 16 && informed <= blind, "{actual} {informed} {blind}");
        assert_eq!(actual == 0, a == "2");
    }
}

#[test]
fn number_of_indexes_is_limited() {
    let tables = (0..248).map(|n| format!("{n}/:by:a"));
    let names = (0..8).map(|n| format!("t/:by:{n}")).chain(tables);
    let mut state = state_after(names.map(|name| create(&name)));
    for (name, limit) in [("t/:by:a", 8), ("t:by:a", 8), ("t/1:by:a", 8), ("u/:by:a", 256)] {
        let violation = IndexViolation::TooManyIndexes { index: name.into(), limit };
        assert_eq!(apply_next(&mut state, create(name)), Reply::IndexViolated(violation.into()));
    }
}

#[test]
fn commands_need_permission() {
    let read = txn(vec![index_unchanged(UNIQUE, KeyRange::all(), 0, 0)], vec![], vec![]);
    for (op, role, prefix, is_allowed) in [
        (create(UNIQUE), "admin", "", true),
        (create(UNIQUE), "write", "", false),
        (drop_index(UNIQUE), "write", "", false),
        (next_step(&State::default(), UNIQUE), "write", "", false),
        (read.clone(), "read", "t/", true),
        (read, "read", "t/1", false),
    ] {
        plain(&op).check().unwrap();
        let grant = Grant { name: "n".into(), role: role.into(), prefixes: vec![prefix.into()] };
        let checked =
            State::default().policy.check_write(&Principal::Configured(grant), &op, &[], 0);
        assert_eq!(checked.is_ok(), is_allowed, "{op:?}");
    }
    assert!(plain(&create("\0hearth/:by:a")).check().is_err());
}
