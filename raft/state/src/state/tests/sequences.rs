//! Sequenced idempotency keys.

use super::*;
use crate::command::op::IdempotencyKey;

fn add(state: &mut State, sequence: u128, number: u64) -> Reply {
    let op = Op::Add { key: "n".into(), by: 1, only_if: vec![] };
    apply_when(state, 0, idempotent(&op, &sequenced_key(sequence, number), 1000)).reply
}

#[test]
fn sequence_has_an_exact_format_and_includes_the_principal() {
    let key = sequenced_key(0xab, 0xcd);
    for (scoped, sequence_bytes) in [
        (key.clone(), Some(33)),
        (format!("zoë {key}"), Some(38)),
        (format!("x{key}"), None),
        (format!("{key}0"), None),
        (format!("{key} k"), None),
        (key.replace('a', "A"), None),
        (key.replace('d', "g"), None),
        (key.replace('~', "0"), None),
    ] {
        assert_eq!(IdempotencyKey::sequence_of(&scoped).map(str::len), sequence_bytes, "{scoped}");
    }
}

#[test]
fn superseded_command_changes_nothing() {
    let mut state = State::default();
    set_level(&mut state, 10);
    let replies = [(5, 1), (5, 3), (5, 3), (4, 1), (6, 9)].map(|it| add(&mut state, it.0, it.1));
    assert_eq!(replies, [1, 2, 2, 3, 4].map(Reply::Added));
    let hash = state.hash;
    for number in [1, 2] {
        assert_eq!(add(&mut state, 5, number), Reply::KeyReused, "applied a superseded command");
    }
    assert_eq!((state.hash, state.cached_responses.len()), (hash, 3));
}

#[test]
fn responses_from_level_9_are_removed_in_bounded_steps() {
    let mut state = State::default();
    set_level(&mut state, 9);
    (1..=100).rev().for_each(|number| drop(add(&mut state, 1, number)));
    set_level(&mut state, 10);
    for (number, sum, responses) in [(100, 1, 100), (101, 101, 37), (102, 102, 1)] {
        assert_eq!(add(&mut state, 1, number), Reply::Added(sum));
        assert_eq!(state.cached_responses.len(), responses);
    }
}

#[test]
fn checkpoint_skips_responses_that_came_and_went() {
    let mut state = State::default();
    set_level(&mut state, 10);
    // Deletes of a missing key share a revision.
    for op in [put("k", b""), Op::delete("missing")] {
        let first = state.applied_index();
        for number in first..=first + 50 {
            apply_when(&mut state, 0, idempotent(&op, &sequenced_key(1, number), 1000));
            if number == first {
                state.freeze();
            }
        }
        let dirty = state.freeze().dirty.cached_responses;
        let keys: Vec<_> = dirty.iter().map(|entry| entry.key()).collect();
        assert_eq!(keys, [first, first + 50].map(|number| sequenced_key(1, number)));
    }
}
