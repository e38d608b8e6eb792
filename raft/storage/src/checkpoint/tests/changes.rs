//! A checkpoint holds exactly the state, whatever changed since the previous one.

use hearthdb_state::command::op::Op;
use hearthdb_state::state::contents::State;
use proptest::collection::vec;
use proptest::prelude::proptest;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{assert_restart_loads, assert_same_state, create, restart};
use crate::testing::fixtures::*;
use crate::testing::model::{config, run_steps, step};
use crate::testing::seed::seed;

/// Makes the state on this thread use small buffers and value files, so that one checkpoint has
/// several of them.
fn use_small_sizes() {
    if cfg!(debug_assertions) {
        hearthdb_io::simulation::start(seed());
    }
}

/// Every change is persisted, even if an item changes several times between two checkpoints.
#[test]
fn checkpoint_captures_all_changes() {
    use_small_sizes();
    let mut rng = StdRng::seed_from_u64(seed());
    let (dir, mut checkpoints) = create();
    let mut state = State::default();
    let mut index = 0;
    for round in 0..40 {
        for _ in 0..rng.random_range(0..60) {
            index += 1;
            let (key, name) = (format!("k{}", rng.random_range(0..20)), format!("n{}", index % 3));
            let row = format!("k{}", rng.random_range(0..20));
            if state.get(&row).is_some() {
                let term = [None, Some("a"), Some("b")][rng.random_range(0..3)];
                set_term(&mut state, &row, rng.random_range(0..2), term);
            }
            let value = vec![7; [0, 10, 512, 513, 9000, 20_000][rng.random_range(0..6)]];
            let op = match rng.random_range(0..20) {
                0..8 => put(&key, &value),
                8..12 => Op::delete(key),
                12 => Op::DeletePrefix { prefix: "k1".into() },
                13..18 => age(&name, 9),
                18 => Op::age_delete(name),
                _ => {
                    for _ in 0..1100 {
                        apply(&mut state, index, age(&name, 5));
                        index += 1;
                    }
                    age(&name, 6)
                }
            };
            let command = match rng.random_range(0..3) {
                // Use few keys and a short window, so that responses are constantly replaced and
                // evicted.
                0 => idempotent(&op, &format!("i{}", rng.random_range(0..8)), 20),
                _ => plain(&op),
            };
            apply_at(&mut state, index, 1000 + index, command);
        }
        let frozen = state.freeze();
        assert!(
            frozen.tracks_all_changes_since(checkpoints.last_position().last_applied),
            "round {round}"
        );
        checkpoints.write_blocking(frozen).unwrap();
        if round % 8 == 7 {
            checkpoints.compact_all(&state);
        }
        let (reopened, loaded) = restart(checkpoints, &dir);
        assert_eq!(dump_state(&loaded), dump_state(&state), "round {round}");
        checkpoints = reopened;
        if round % 4 == 0 {
            state = State::from_checkpointed(&loaded);
        }
    }
}

/// A dirty set that was abandoned, or that does not start at the last checkpoint, is ignored and
/// the full state is written.
#[test]
fn writes_full_state_without_valid_dirty_set() {
    let (dir, checkpoints) = create();
    let mut state = sample_state();
    checkpoints.save(&mut state);

    apply(&mut state, 8, put("large", b"small now"));
    // This checkpoint is requested but never written.
    drop(state.freeze());
    apply(&mut state, 9, put("b", b"2"));
    checkpoints.save(&mut state);
    let (checkpoints, loaded) = restart(checkpoints, &dir);
    assert_same_state(&loaded, &state);

    apply(&mut state, 10, Op::delete("a"));
    state.dirty.abandoned = true;
    apply(&mut state, 11, put("c", b"3"));
    checkpoints.save(&mut state);
    let (checkpoints, loaded) = restart(checkpoints, &dir);
    assert_same_state(&loaded, &state);

    // The next checkpoint is incremental again.
    apply(&mut state, 12, put("d", b"4"));
    let frozen = state.freeze();
    assert!(frozen.tracks_all_changes_since(checkpoints.last_position().last_applied));
    checkpoints.write_blocking(frozen).unwrap();
    assert_restart_loads(checkpoints, &dir, &state);
}

proptest! {
    #![proptest_config(config(12))]
    #[test]
    fn checkpoints_preserve_state(steps in vec(step(), 20..60)) {
        use_small_sizes();
        let (dir, checkpoints) = create();
        let mut checkpoints = Some(checkpoints);
        let mut number = 0;
        run_steps(steps, |mut state| {
            let Some(current) = checkpoints.take() else {
                unreachable!("every path restores the handle")
            };
            // There is nothing to write.
            if state.last_applied == current.last_position().last_applied {
                checkpoints = Some(current);
                return state;
            }
            // Every checkpoint is incremental.
            let frozen = state.freeze();
            assert!(frozen.tracks_all_changes_since(current.last_position().last_applied));
            number += 1;
            current.write_blocking(frozen).unwrap();
            if number % 3 == 0 {
                current.compact_all(&state);
            }
            // Without a restart, the next checkpoint builds on the state frozen here.
            if number % 2 == 0 {
                checkpoints = Some(current);
                return state;
            }
            let (reopened, loaded) = restart(current, &dir);
            checkpoints = Some(reopened);
            State::from_checkpointed(&loaded)
        });
    }
}
