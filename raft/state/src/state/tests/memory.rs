//! The writes that a full store must accept, and the moves that return memory.

use super::*;
use crate::state::defragmentation::Census;
use crate::state::memory::spare_bytes;
use crate::state::memory_growth::{charged_bytes, growth_bytes};
use crate::state::record::Record;
use crate::testing::indexes::compare_with_rebuild;

#[test]
fn work_keeps_its_allowance_beyond_the_quota() {
    for (used_mib, spare_mib) in [(0, 90), (80, 10), (91, 10), (120, 10)] {
        assert_eq!(spare_bytes(80 << 20, used_mib << 20), spare_mib << 20);
    }
}

#[test]
fn value_that_is_no_longer_is_not_charged() {
    let lengths = [0, 8, 64, 65, 300, 512, 513, 5000];
    for old_bytes in lengths {
        let state = state_after([put("k", &vec![0; old_bytes])]);
        for new_bytes in lengths {
            let value = vec![0; new_bytes];
            for op in [put("k", &value), txn_of([txn_put("k", &value)])] {
                let growth = growth_bytes(&op, &state.indexes, Some(&state));
                let expected = if new_bytes <= old_bytes { 0 } else { growth };
                assert_eq!(charged_bytes(&op, &state), expected, "{old_bytes} to {new_bytes}");
            }
        }
    }
}

#[test]
fn expired_responses_do_not_count_against_a_view() {
    let mut live = state_after((0..100).map(|number| put(&number.to_string(), b"")));
    for number in 0..100 {
        apply_when(&mut live, 2000, idempotent(&Op::delete("absent"), &number.to_string(), 1000));
    }
    let view = live.clone();
    apply_when(&mut live, 60_000, plain(&Op::Expire { keys_max: 1 }));
    assert_eq!((view.cached_responses.len(), live.cached_responses.len()), (100, 0));
    assert_eq!(view.unshared_bytes(&live), 0);
}

/// Returns the writes to one row, one key with a TTL and one age list. Every name is on the heap.
fn writes(number: usize, value: usize) -> [Op; 3] {
    let name = format!("{:030}", number % 600);
    [
        put(&format!("t/{name}"), format!(r#"{{"a":"{value:040}"}}"#).as_bytes()),
        put_with_ttl(&format!("u/{name}"), 1_000_000),
        age(&format!("{:030}", if number.is_multiple_of(2) { number % 6 } else { number }), 7),
    ]
}

#[test]
fn evacuation_beside_writes_changes_only_addresses() {
    let new_state = || {
        let index = Op::CreateIndex { name: "t/:by:a".into() };
        state_after([index].into_iter().chain((0..600).flat_map(|number| writes(number, number))))
    };
    let (mut state, mut twin) = (new_state(), new_state());
    let mut apply_to_both = |state: &mut State, op: Op| {
        assert_eq!(apply_next(state, op.clone()), apply_next(&mut twin, op));
    };
    for number in (0..600).filter(|number| number % 10 > 2) {
        apply_to_both(&mut state, Op::delete(format!("t/{number:030}")));
        apply_to_both(&mut state, Op::age_delete(format!("{:030}", 2 * number + 1)));
    }
    let (view, dump) = (state.clone(), dump_state(&state));
    // Another thread gets its memory elsewhere, so most pages receive no copy.
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut evacuation = Census::of(&view).plan(&view, u64::MAX);
            let mut number = 0;
            while evacuation.advance(&mut state, 10) {
                number += 7;
                writes(number, 0).into_iter().for_each(|op| apply_to_both(&mut state, op));
                apply_to_both(&mut state, Op::delete(format!("t/{:030}", number * 3 % 600)));
            }
        });
    });

    let is_moved =
        |old: &Record| state.get(old.key()).is_some_and(|it| it == old && !it.is_same(old));
    assert!(view.keys.iter().any(is_moved));
    assert_eq!((dump_state(&view), dump_state(&state)), (dump, dump_state(&twin)));
    let derived = |it: &State| (it.hash, it.memory_bytes, it.freed_bytes, it.dirty.keys.clone());
    assert_eq!((derived(&state), &state.index_trees), (derived(&twin), &twin.index_trees));
    compare_with_rebuild(&state, |key, _| value_of(&state, key).into()).unwrap();
    // An entry that kept the old copy would keep its block.
    for record in state.index_trees.trees().flat_map(|tree| tree.iter()) {
        assert!(state.get(record.key()).unwrap().is_same(record));
    }
}
