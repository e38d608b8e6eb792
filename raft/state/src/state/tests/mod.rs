pub(crate) mod golden;
mod import;
mod indexes;
mod memory;
mod model;
mod ranges;
mod sequences;
mod stored_values;
mod terms;
mod validation;

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hearthdb_io::codec::{decode_v2, encode_v2};

use crate::command::Command;
use crate::command::context::WriteContext;
use crate::command::key::Key;
use crate::command::op::{Condition, Expiry, Op, Precondition, Predicate, Txn, TxnOp};
use crate::command::principal::Submitter;
use crate::command::reply::{Rejection, Reply, TxnError};
use crate::state::contents::State;
use crate::state::history::Changes;
use crate::testing::fixtures::*;
use crate::types::member::{Member, MemberRole};
use crate::types::raft::{LogId, Membership};

#[test]
fn memory_counts_the_record_and_its_entry() {
    let state = state_after([put("key", &[0; 100])]);
    assert_eq!(state.memory_bytes, 160 + 17);
    assert_eq!(rebuild(&state).memory_bytes, state.memory_bytes);
}

#[test]
fn data_size_counts_keys_values_media_types_and_ages() {
    let mut state = State::default();
    for (op, data_bytes) in [
        (put("k", b"one"), 1 + 3 + 10),
        (put("k", b"three"), 1 + 5 + 10),
        (Op::delete("k"), 0),
        (age("n", 3), 2),
        (age("m", 9), 4),
        (age("n", 1), 5),
        (Op::age_delete("n"), 2),
    ] {
        apply_next(&mut state, op);
        assert_eq!(state.data_bytes, data_bytes);
    }
}

#[test]
fn empty_cluster_is_at_revision_1() {
    let mut state = State::default();
    for index in [0, 1] {
        state.apply_membership(LogId::new_term_index(1, index), full_membership());
        assert_eq!(state.revision(), 1);
    }
    apply_next(&mut state, put("k", b""));
    assert_eq!(state.get("k").unwrap().revision, 2);
}

/// The hash reflects every change, regardless of how the state was reached, and deleted data leaves
/// no trace in it.
#[test]
fn hash_depends_only_on_contents() {
    let mut state = sample_state();
    let recomputed = |state: &State| {
        let fresh = rebuild(state);
        (fresh.hash, fresh.data_bytes)
    };
    let mut seen = vec![state.hash];
    let ops = [
        put("a", b"2"),
        put("a", b"2"),
        put("z", &[9; 5000]),
        age("Lukas", 1),
        Op::delete("a/b"),
        Op::age_delete("Lukas"),
    ];
    for (index, op) in (8..).zip(ops) {
        apply(&mut state, index, op);
        assert_eq!((state.hash, state.data_bytes), recomputed(&state));
        assert!(!seen.contains(&state.hash), "the hash did not change");
        seen.push(state.hash);
    }
    for (index, key) in (20..).zip(["a", "large", "z"]) {
        apply(&mut state, index, Op::delete(key));
    }
    apply(&mut state, 30, Op::age_delete("Zo\u{eb} \u{1f525}"));
    assert_eq!((state.hash, state.data_bytes), (0, 0));
}

/// Returns a membership in which every field is set.
fn full_membership() -> Membership {
    let member = Member {
        http: "h:2".into(),
        role: MemberRole::Learner,
        replaces: Some(258),
        reserved: true,
        public_key: vec![1],
        level: 6,
        ..Member::new("n1", "h:1")
    };
    Membership::new(vec![[1].into()], BTreeMap::from([(1, member)])).unwrap()
}
