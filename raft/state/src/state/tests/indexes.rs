//! Declaring, building, maintaining and querying secondary indexes.

use std::assert_matches;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::import::{entry, import};
use super::ranges::{delete_range, set};
use super::validation::holds;
use super::*;
use crate::command::index::{IndexStep, IndexViolation, STEP_ROWS_MAX};
use crate::command::key::KeyRange;
use crate::command::once_key::once_key;
use crate::command::op::Attachment;
use crate::command::principal::{Grant, Principal};
use crate::mvcc::range::RangeRequest;
use crate::state::indexes::query::IndexState;
use crate::state::indexes::{Phase, StepSize};
use crate::state::memory_growth::growth_bytes;
use crate::testing::indexes::compare_with_rebuild;
use crate::testing::seed::seed;

const UNIQUE: &str = "t/:unique:a";
const LOWER: &str = "t/:unique:c::lower";
const NAMES: [&str; 4] = [UNIQUE, "t/:by:b,a", "t/1:unique:b,a", LOWER];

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

/// Returns what the leader would propose for the index with the internal `name`.
fn step_of_size(state: &State, name: &str, size: StepSize) -> Op {
    let is_due = state.indexes.get(name).is_some_and(|it| state.due_replacement(it).is_some());
    let other = if is_due { IndexStep::Replace } else { state.next_strip(size) };
    let step = state.next_row_batch(name, size).map_or(other, |batch| {
        let values = Vec::from_iter(batch.records.iter().map(|it| it.read_uncached().unwrap()));
        batch.into_step(&values).0
    });
    let op = Op::AdvanceIndex { name: name.into(), step };
    assert!(plain(&op).check().unwrap().0 <= state.feature_level().max(11));
    op
}

fn next_step(state: &State, name: &str) -> Op {
    step_of_size(state, name, StepSize::Small)
}

fn internal_names(state: &State) -> Vec<String> {
    state.indexes.iter().map(|index| index.definition.internal_name().to_owned()).collect()
}

/// Takes steps until no index can advance. Returns their number.
fn finish_all(state: &mut State, size: StepSize) -> usize {
    let advance = |state: &mut State, name: &str| {
        matches!(apply_next(state, step_of_size(state, name, size)), Reply::Written { .. })
    };
    let mut steps = 0;
    while internal_names(state).iter().any(|name| advance(state, name)) {
        steps += 1;
        check(state);
    }
    steps
}

fn finish(state: &mut State, name: &str) -> Option<IndexState> {
    finish_all(state, StepSize::Small);
    state.index_status(name).map(|status| status.state)
}

fn at_level(level: u16, ops: impl IntoIterator<Item = Op>) -> State {
    let mut state = State::default();
    set_level(&mut state, level);
    ops.into_iter().for_each(|op| drop(apply_next(&mut state, op)));
    state
}

fn named_row(key: &str, c: &str) -> Op {
    put(key, format!(r#"{{"c":"{c}"}}"#).as_bytes())
}

fn check(state: &State) -> usize {
    compare_with_rebuild(state, |key, _| value_of(state, key).into()).unwrap()
}

fn random_key(rng: &mut StdRng) -> String {
    format!("t/{}", rng.random_range(6..16))
}

fn random_value(rng: &mut StdRng) -> Vec<u8> {
    let (a, b) = (rng.random_range(0..20), rng.random_range(0..3));
    let c = format!("{}{}", ["é", "É", "E"].choose(rng).unwrap(), rng.random_range(0..12));
    match rng.random_range(0..30) {
        0 => json("1.5"),
        1..3 => "7".into(),
        3..8 => format!(r#"{{"b":{b}}}"#).into(),
        8..16 => format!(r#"{{"a":{a},"b":{b:600}}}"#).into(),
        _ => format!(r#"{{"a":{a},"b":{b},"c":"{c}"}}"#).into(),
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
        _ => {
            let (names, size) =
                (internal_names(earlier), [StepSize::Small, StepSize::Large].choose(rng));
            step_of_size(earlier, names.choose(rng).map_or(*name, String::as_str), *size.unwrap())
        }
    }
}

#[test]
fn indexes_equal_a_rebuild_and_validate_like_a_second_read() {
    let rng = &mut StdRng::seed_from_u64(seed());
    let (mut state, mut views, mut entries) = (State::default(), Vec::new(), 0);
    for round in 0..2400 {
        if round % 400 == 0 {
            (state, views) = (at_level(12, []), Vec::new());
        } else if round % 400 == 150 {
            set_level(&mut state, 13);
        }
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
        let declared: u64 = state.indexes.iter().map(|index| state.status_of(index).entries).sum();
        for index in state.indexes.iter().filter(|index| index.phase == Phase::Ready) {
            assert_eq!(state.indexes.serving(index.definition.name()), Some(index));
        }
        assert_eq!(declared, state.keys.iter().flat_map(|it| it.terms()).count() as u64);

        let range = KeyRange::prefix(["", "1", "2", "10", "11"].choose(rng).unwrap());
        let (name, request) = (NAMES[..3].choose(rng).unwrap(), RangeRequest::new(range.clone()));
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
fn indexes_of_large_transactions_are_dropped_in_one_pass() {
    // No index has the order of the keys, and every seventh row is in none.
    let put = |n: u32| match n % 7 {
        0 => txn_put(format!("t/{n}"), "{}"),
        _ => txn_put(format!("t/{n}"), format!(r#"{{"a":{},"b":{}}}"#, n * 37 % 401, n % 3)),
    };
    let mut state = at_level(13, [create(UNIQUE), create(NAMES[1])]);
    for rows in [0..100, 100..200, 50..150, 200..300] {
        assert_matches!(apply_next(&mut state, txn_of(rows.map(put))), Reply::Txn(_));
        check(&state);
    }
    let with_duplicate = (300..320).map(put).chain([txn_put("t/999", json("37"))]);
    assert_matches!(apply_next(&mut state, txn_of(with_duplicate)), Reply::IndexViolated(_));

    apply_next(&mut state, drop_index(UNIQUE));
    apply_next(&mut state, drop_index(NAMES[1]));
    let entries = |state: &State, name: &str| state.index_status(name).map_or(0, |it| it.entries);
    let mut left = entries(&state, UNIQUE);
    assert!(left > 100);
    while left > 0 {
        let step = IndexStep::StripRows(20);
        apply_next(&mut state, Op::AdvanceIndex { name: UNIQUE.into(), step });
        check(&state);
        left = left.saturating_sub(20);
        assert_eq!(entries(&state, UNIQUE), left);
    }
    // The other index keeps only rows that the first one lost at once.
    assert!(entries(&state, NAMES[1]) <= STEP_ROWS_MAX as u64);
    assert_eq!(finish(&mut state, NAMES[1]), None);
    assert!(state.keys.iter().all(|record| record.encoded_terms().is_empty()));
}

#[test]
fn large_transaction_finds_every_duplicate_and_may_swap_values() {
    let put = |key: u32, a: u32| txn_put(format!("t/{key}"), json(&a.to_string()));
    let mut state = at_level(13, [create(UNIQUE), txn_of((0..120).map(|n| put(n, 2 * n)))]);
    let hash = state.hash;
    // The other row is old, in the same batch or in another one, and at every place of a leaf.
    for a in 0..240 {
        let new_rows = (0..120).map(|n| put(200 + n, 2 * n + 1));
        let reply = apply_next(&mut state, txn_of(new_rows.chain([put(999, a)])));
        assert_matches!(reply, Reply::IndexViolated(_), "{a}");
        assert_eq!(state.hash, hash);
    }
    let rotated = (0..120).map(|n| put(n, 2 * ((n + 70) % 120)));
    assert_matches!(apply_next(&mut state, txn_of(rotated)), Reply::Txn(_));
    let all = delete_range(KeyRange::prefix("t/"), false);
    let replaced = [put(500, 0), all, put(501, 0), put(502, 2)];
    assert_matches!(apply_next(&mut state, txn_of(replaced)), Reply::Txn(_));
    check(&state);
    assert_eq!(state.index_status(UNIQUE).unwrap().entries, 2);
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
fn each_level_has_its_limits() {
    for (level, row_max, cluster_max, term_max) in [(12, 8, 256, 512), (13, 32, 4096, 2700)] {
        let tables = (row_max..cluster_max).map(|n| format!("u{n}/:by:a"));
        let names = (1..row_max).map(|n| format!("t/:by:{n}")).chain([UNIQUE.into()]).chain(tables);
        let mut state = at_level(level, names.map(|name| create(&name)));
        for (name, limit) in [
            ("t/:by:a", row_max),
            ("t:by:a", row_max),
            ("t/1:by:a", row_max),
            ("v/:by:a", cluster_max),
        ] {
            let violation = IndexViolation::TooManyIndexes { index: name.into(), limit };
            assert_eq!(
                apply_next(&mut state, create(name)),
                Reply::IndexViolated(violation.into())
            );
        }
        let text = |term_bytes: usize| format!("{:?}", "x".repeat(term_bytes - 2));
        assert_matches!(apply_next(&mut state, row("t/1", &text(term_max))), Reply::Written { .. });
        assert_matches!(
            apply_next(&mut state, row("t/1", &text(term_max + 1))),
            Reply::IndexViolated(_)
        );
        // The first indexes have IDs of one byte, however many there are.
        apply_next(&mut state, row("t/1", "1"));
        assert_eq!(state.get("t/1").unwrap().encoded_terms().len(), 4);
    }
}

#[test]
fn build_that_failed_at_the_old_limit_restarts_after_the_upgrade() {
    let mut state = at_level(12, [row("t/1", &format!("{:?}", "x".repeat(600))), create(UNIQUE)]);
    assert_matches!(finish(&mut state, UNIQUE), Some(IndexState::Failed(_)));
    set_level(&mut state, 13);
    apply_next(&mut state, create(UNIQUE));
    assert_eq!(finish(&mut state, UNIQUE), Some(IndexState::Ready));
}

#[test]
fn write_maintains_exactly_the_indexes_whose_prefix_matches() {
    let prefixes = ["a", "a/", "a/b", "a/b/", "a/c", "a:", "ab", "b", "é"];
    let state = at_level(13, prefixes.map(|prefix| create(&format!("{prefix}:by:a"))));
    for key in ["", "a", "a/a", "a/b/1", "a/bb", "a/d", "a:by:a", "aa", "abc", "c", "è", "éa"] {
        let found = state.indexes.maintained(key.as_bytes()).map(|it| it.definition.prefix());
        let expected = prefixes.into_iter().filter(|prefix| key.starts_with(prefix)).rev();
        assert_eq!(Vec::from_iter(found), Vec::from_iter(expected), "{key}");
    }
}

#[test]
fn builds_of_a_table_share_one_pass_and_fail_alone() {
    let json = |n: u32| format!(r#"{{"a":{n},"b":{},"d":{n}}}"#, n.min(60));
    let rows = (10..80).map(|n| put(&format!("t/{n}"), json(n).as_bytes()));
    let mut state = at_level(13, rows.chain([create(UNIQUE)]));
    let first_step = step_of_size(&state, UNIQUE, StepSize::Large);
    apply_next(&mut state, first_step);
    for name in ["t/:unique:b", "t/:by:d,a"] {
        apply_next(&mut state, create(name));
    }
    // The later two catch up in one step, and all three take the other nine together.
    assert_eq!(finish_all(&mut state, StepSize::Large), 10);
    let is_ready = state.index_statuses().into_iter().map(|it| it.state == IndexState::Ready);
    assert_eq!(Vec::from_iter(is_ready), [true, true, false]);
    apply_next(&mut state, drop_index(UNIQUE));
    assert_eq!(finish_all(&mut state, StepSize::Large), 10);
}

#[test]
fn step_ends_once_its_terms_are_large() {
    let fields = Vec::from_iter((0..32).map(|n| format!("t/:by:a,{n}")));
    let rows = (0..7).map(|n| row(&format!("t/{n}"), &format!("{:?}", "x".repeat(2600))));
    let mut state = at_level(13, rows.chain(fields.iter().map(|name| create(name))));
    let mut batch = state.next_row_batch(&fields[0], StepSize::Large).unwrap();
    // Tests have short steps, so this one has its rows several times.
    batch.records = [&batch.records[..]; 3].concat();
    let values = Vec::from_iter(batch.records.iter().map(|it| it.read_uncached().unwrap()));
    let (step, _) = batch.into_step(&values);
    assert_matches!(&step, IndexStep::SharedBackfill(it) if it.rows.len() == 13 && it.end == Some("t/6".into()));
    apply_next(&mut state, Op::AdvanceIndex { name: fields[0].clone(), step });
    assert_eq!(finish(&mut state, &fields[31]), Some(IndexState::Ready));
}

#[test]
fn sample_is_not_misled_by_a_long_row() {
    let long = row("t/0", &format!("{:?}", "x".repeat(2600)));
    let rows = (1..1000).map(|n| row(&format!("t/{n}"), &n.to_string()));
    let mut state = at_level(13, rows.chain([long, create(UNIQUE)]));
    let batches = [state.next_row_batch(UNIQUE, StepSize::Small), state.sample_rows(UNIQUE)];
    let [step, sample] = batches.map(|batch| {
        let batch = batch.unwrap();
        let values = Vec::from_iter(batch.records.iter().map(|it| it.read_uncached().unwrap()));
        batch.into_step(&values).1
    });
    let before_bytes = state.memory_bytes;
    while state.next_row_batch(UNIQUE, StepSize::Large).is_some() {
        let op = step_of_size(&state, UNIQUE, StepSize::Large);
        apply_next(&mut state, op);
    }
    let needed_bytes = state.memory_bytes - before_bytes;
    assert!(step.step_bytes > 2600 && step.remaining_bytes > 10 * needed_bytes, "{step:?}");
    assert!((needed_bytes / 2..3 * needed_bytes).contains(&sample.remaining_bytes), "{sample:?}");
}

#[test]
fn lower_keeps_its_old_rule_until_the_replacement_is_ready() {
    let names =
        [("t/1", "émile"), ("t/2", "Émile"), ("t/3", "иван"), ("t/4", "ИВАН"), ("t/5", "Zoë")];
    let rows = names.map(|(key, name)| named_row(key, name));
    let mut state = at_level(12, [create(LOWER)].into_iter().chain(rows));
    assert_eq!((finish_all(&mut state, StepSize::Large), check(&state)), (0, 5));

    set_level(&mut state, 13);
    apply_next(&mut state, create(LOWER));
    finish_all(&mut state, StepSize::Large);
    let status = state.index_status(LOWER).unwrap();
    assert_eq!((status.state, status.definition.internal_name()), (IndexState::Ready, LOWER));
    let pairs = r#""t/1" and "t/2", "t/3" and "t/4". Change"#;
    assert_matches!(status.replacement.unwrap().state, IndexState::Failed(it) if it.contains(pairs));
    assert_matches!(apply_next(&mut state, named_row("t/6", "ZOë")), Reply::IndexViolated(_));
    let old_query = |state: &State, term, count| {
        index_unchanged(LOWER, KeyRange::prefix(term), state.revision, count)
    };

    apply_next(&mut state, txn_of(["t/1", "t/3"].map(txn_delete)));
    let read_before = old_query(&state, "sÉmile\0", 1);
    finish_all(&mut state, StepSize::Small);
    assert_eq!(internal_names(&state), [format!("{LOWER}::unicode")]);
    assert_eq!((check(&state), state.index_status(LOWER).unwrap().replacement), (3, None));
    let duplicate = Reply::IndexViolated(IndexViolation::Duplicate { index: LOWER.into() }.into());
    assert_eq!(apply_next(&mut state, named_row("t/6", "émile")), duplicate);

    // A client of 0.7.0 still lowers only ASCII letters.
    apply_next(&mut state, named_row("t/6", "Þór"));
    assert!(!holds(&state, read_before));
    for (term, count) in [("sÉmile\0", 1), ("sÞ", 1), ("sИВ", 1), ("s@", 0), ("s", 4)] {
        assert!(holds(&state, old_query(&state, term, count)), "{term}");
    }
}

#[test]
fn drop_removes_an_index_with_its_replacement() {
    let before = at_level(12, (0..20).map(|n| named_row(&format!("t/{n}"), &format!("É{n}"))));
    let mut state = before.clone();
    apply_next(&mut state, create(LOWER));
    finish(&mut state, LOWER);
    set_level(&mut state, 13);
    for name in [LOWER, &format!("{LOWER}::unicode")] {
        let step = next_step(&state, name);
        apply_next(&mut state, step);
    }
    assert_eq!(state.index_status(LOWER).unwrap().replacement.unwrap().rows_done, 3);
    apply_next(&mut state, drop_index(LOWER));
    let mut declared_again = state.clone();
    assert_eq!((finish(&mut state, LOWER), state.hash), (None, before.hash));

    apply_next(&mut declared_again, create(LOWER));
    assert_eq!(finish(&mut declared_again, LOWER), Some(IndexState::Ready));
    assert_eq!(internal_names(&declared_again), [format!("{LOWER}::unicode")]);
}

#[test]
fn newer_rule_needs_its_level_and_cannot_be_declared_by_name() {
    let name = format!("{LOWER}::unicode");
    let read = txn(vec![index_unchanged(&name, KeyRange::all(), 0, 0)], vec![], vec![]);
    assert_eq!(plain(&read).check().unwrap().0, 13);
    assert!(plain(&create(&name)).check().is_err() && plain(&drop_index(&name)).check().is_err());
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
