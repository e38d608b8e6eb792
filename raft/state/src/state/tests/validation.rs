//! The conditions that validate the reads of optimistic transactions.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::import::{entry, import};
use super::ranges::delete_range;
use super::*;
use crate::command::key::KeyRange;
use crate::testing::seed::seed;

/// Some keys sort before the internal ones.
fn random_key(rng: &mut StdRng) -> String {
    format!("{}{}", ["\0a", "k", "l"].choose(rng).unwrap(), rng.random_range(10..40))
}

fn random_range(rng: &mut StdRng) -> KeyRange {
    let start = random_key(rng);
    match rng.random_range(0..4) {
        0 => KeyRange::single(start),
        1 => KeyRange::prefix(&start[..start.len() - 1]),
        2 => KeyRange { start: start.into(), end: None },
        _ => KeyRange { start: start.into(), end: Some(random_key(rng).into()) },
    }
}

fn random_op(rng: &mut StdRng, revision: u64) -> Op {
    let key = random_key(rng);
    match rng.random_range(0..100) {
        0..40 => put(&key, b"put"),
        40..50 => put_with_ttl(&key, 5),
        50..60 => Op::Expire { keys_max: 2 },
        60..75 => Op::delete(key),
        75..85 => txn_of([txn_delete(&key), txn_put(random_key(rng), "moved")]),
        85 => txn_of([delete_range(random_range(rng), false)]),
        86..92 => Op::open_session(None, 1000),
        92..95 => Op::compact(revision.saturating_sub(rng.random_range(0..9))),
        _ => {
            import(0, vec![entry(&key, b"imported", rng.random_range(2..revision + 9), None)], &[])
        }
    }
}

pub(super) fn holds(state: &State, condition: Condition) -> bool {
    let reply = apply_next(&mut state.clone(), txn(vec![condition], vec![], vec![]));
    matches!(reply, Reply::Txn(reply) if reply.succeeded)
}

#[test]
fn range_is_unchanged_exactly_if_a_second_read_is_equal() {
    let rng = &mut StdRng::seed_from_u64(seed());
    let (mut state, mut views) = (State::default(), Vec::new());
    for _ in 0..1000 {
        views.truncate(8);
        views.insert(0, state.clone());
        let op = random_op(rng, state.revision());
        apply_next(&mut state, op);
        for view in views.iter().step_by(2) {
            let (range, revision) = (random_range(rng), view.revision());
            let count = view.client_keys(&range).count() as u64;
            let is_valid = holds(&state, unchanged(range.clone(), revision, count));
            if view.client_keys(&range).ne(state.client_keys(&range)) {
                assert!(!is_valid, "missed conflict in {range:?} since {revision}");
            } else if revision >= state.compacted_revision() {
                assert!(is_valid, "false conflict in {range:?} since {revision}");
            }
        }
    }
    assert!(!holds(&state, unchanged(KeyRange::single("z"), state.revision() + 1, 0)));
}

/// The state has no files, so the values come from memory.
#[test]
fn commands_of_one_entry_validate_each_others_stored_values() {
    let (mut state, mut changes) = (state_after([put("k", &[0; 9000])]), Changes::default());
    for (read, written) in [(0, 1), (1, 2), (1, 7), (7, 8), (2, 3)] {
        let is_equal = condition("k", Predicate::Value(vec![read; 9000].into()));
        let op = txn(vec![is_equal], vec![txn_put_keeping_expiry("k", [written; 9000])], vec![]);
        state
            .apply_command(LogId::new_term_index(1, 2), plain(&op).decode().unwrap(), &mut changes)
            .unwrap();
    }
    assert_eq!((value_of(&state, "k")[0], state.revision()), (3, 4));
}
