use super::*;
use crate::state::contents::State;
use crate::testing::fixtures::*;

#[test]
fn overwritten_item_is_recorded_once() {
    let mut state = State::from_checkpointed(&state_after([put("k", b"1"), age("n", 1)]));
    for index in 3..100 {
        apply(&mut state, index, put("k", b"2"));
        apply(&mut state, index, age("n", 2));
    }
    assert_eq!(state.dirty.len(), 2);
    assert_eq!(state.clone().dirty.len(), 0, "a view must not track changes");
    assert_eq!(state.freeze().dirty.len(), 2);
    assert_eq!(state.dirty.len(), 0);
}

#[test]
fn abandons_tracking_on_overflow() {
    let mut dirty = DirtySet::tracking_since(None, 0);
    for number in 0..=DIRTY_RECORDS_MAX {
        dirty.mark_key(&format!("{number}").into(), None);
        dirty.enforce_limit(0);
        assert_eq!(dirty.abandoned, number == DIRTY_RECORDS_MAX);
    }
    assert_eq!(dirty.len(), 0);
    dirty.mark_key(&"k".into(), None);
    dirty.mark_age_list("n", None);
    assert_eq!(dirty.len(), 0);
    // A larger state has a higher limit.
    let mut dirty = DirtySet::tracking_since(None, 0);
    (0..=DIRTY_RECORDS_MAX).for_each(|number| dirty.mark_key(&format!("{number}").into(), None));
    dirty.enforce_limit(2 * DIRTY_RECORDS_MAX);
    assert!(!dirty.abandoned);
}
