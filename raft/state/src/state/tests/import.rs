//! Imports of keys with their revisions.

use std::collections::BTreeSet;

use super::*;
use crate::command::key::KeyRange;
use crate::command::level::{LEVEL_8, LEVEL_9};
use crate::command::query::{KeyValue, RangeQuery};
use crate::command::reply::SessionError;
use crate::mvcc::query::{QueryLimits, read_query};
use crate::mvcc::range::was_quiet;
use crate::testing::disk::Disk;

pub(super) fn entry(key: &str, value: &[u8], revision: u64, session: Option<u64>) -> KeyValue {
    KeyValue {
        key: key.into(),
        value: Bytes::copy_from_slice(value),
        revision,
        created_revision: 2,
        version: 9,
        session,
    }
}

pub(super) fn import(revision_min: u64, puts: Vec<KeyValue>, deletes: &[&str]) -> Op {
    let deletes = deletes.iter().map(|key| Key::from(*key)).collect();
    Op::Import { revision_min, revision_max: i64::MAX.cast_unsigned(), puts, deletes }
}

#[test]
fn imported_keys_keep_their_revisions() {
    let open = Op::open_session(Some(7), 1000);
    let mut state = state_after([open, put("a", &[1; 600]), put("gone", b"")]);
    let entries = vec![entry("a", &[2; 600], 2, None), entry("b", b"b", 500, Some(7))];
    let op = import(100, entries.clone(), &["gone"]);
    assert_eq!(apply_next(&mut state, op), CREATED);
    assert_eq!((state.compacted_revision(), state.revision()), (501, 502));
    assert_eq!(state.attached_keys(7).collect::<Vec<_>>(), [b"b"]);
    assert_eq!(dump_state(&rebuild(&state)), dump_state(&state));

    // The imported records are the start of each key's history.
    for op in [put("a", b"1"), put("a", b"2"), Op::delete("b")] {
        apply_next(&mut state, op);
    }
    let query = RangeQuery { revision: Some(502), ..RangeQuery::new(KeyRange::all()) };
    let disk = Disk::new();
    for _ in 0..2 {
        let records =
            read_query(&state, &query, QueryLimits::of_result(usize::MAX)).unwrap().records;
        let read = records.into_iter().map(|record| KeyValue {
            key: record.key().into(),
            value: record.read_uncached().unwrap(),
            revision: record.revision,
            created_revision: record.created_revision(),
            version: record.version(),
            session: record.session(),
        });
        assert_eq!(read.collect::<Vec<_>>(), entries);
        disk.persist(&mut state);
        state.history = disk.reopen(&state.history.log, state.history.log.end(), 501);
    }

    for (revision_min, expected) in [(0, 507), (1000, 1002)] {
        apply_next(&mut state, import(revision_min, Vec::new(), &[]));
        assert_eq!((state.oldest_complete_revision(), state.revision()), (expected, expected));
    }
}

#[test]
fn watches_are_kept_from_the_last_revision_of_the_source_until_the_next_import() {
    let resumes = |state: &State, after| was_quiet(state, &KeyRange::all(), after).unwrap();
    for (level, is_kept) in [(LEVEL_8, false), (LEVEL_9, true)] {
        let mut state = state_after([put("gone", b"")]);
        let members = BTreeMap::from([(1, Member { level, ..Member::new("n1", "n1:7080") })]);
        let membership = Membership::new(vec![BTreeSet::from([1])], members).unwrap();
        state.apply_membership(LogId::new_term_index(1, 2), membership);
        apply_next(&mut state, import(60, vec![entry("a", b"", 50, None)], &["gone"]));
        apply_next(&mut state, put("a", b"later"));
        assert!(!resumes(&state, 60));

        let keep = Op::keep_watches(60, 61).unwrap();
        apply_next(&mut state, keep.clone());
        apply_next(&mut state, Op::compact(61));
        assert_eq!([59, 60].map(|after| resumes(&state, after)), [false, is_kept]);
        assert_eq!((state.compacted_revision(), state.revision()), (61, 63));

        // No remaining key shows this deletion.
        apply_next(&mut state, import(0, Vec::new(), &["a"]));
        apply_next(&mut state, keep);
        assert!(!resumes(&state, 60));
    }
}

#[test]
fn delayed_import_does_not_overwrite_a_later_one() {
    let mut state = state_after([put("a", b"1")]);
    let attempt = |value: &[u8], revision_max| Op::Import {
        revision_min: 0,
        revision_max,
        puts: vec![entry("a", value, 50, None)],
        deletes: Vec::new(),
    };
    let seen = state.revision();

    assert_eq!(apply_next(&mut state, attempt(b"new", seen)), UPDATED);
    let (before, current) = (dump_state(&state), Some(state.revision()));
    let reply = apply_next(&mut state, attempt(b"old", seen));
    assert_eq!(reply, Reply::PreconditionFailed { current });
    assert_eq!(Some(state.revision()), current);
    // The first line includes the position in the Raft log.
    assert_eq!(dump_state(&state)[1..], before[1..]);
}

#[test]
fn failed_import_changes_nothing() {
    let mut state = state_after([put("a", b"1"), put("b", b"1")]);
    let before = dump_state(&state);
    for (session, quota, reply) in [
        (Some(7), u64::MAX, Reply::SessionFailed(SessionError::NoSession)),
        (None, 600, Reply::Rejected(Rejection::QuotaExceeded(600))),
    ] {
        let puts = vec![entry("a", &[2; 600], 50, None), entry("c", b"", 60, session)];
        let command = plain(&import(100, puts, &["b"]));
        assert_eq!(apply_at(&mut state, 2, 0, command.with_quota(quota)).reply, reply);
        assert_eq!(dump_state(&state), before);
    }
}

#[test]
fn validates_imported_keys() {
    let one = |key, revision| import(0, vec![entry(key, b"", revision, None)], &[]);
    for (op, expected) in [
        (one("k", 1), "puts[0].created_revision: 2; must be 1 to 1"),
        (one("k", u64::MAX), "puts[0].revision: "),
        (one("\0hearth/k", 2), r#"puts[0].key: the prefix "\0hearth/" is reserved"#),
        (import(0, vec![], &[""]), "deletes[0].key: must not be empty"),
        (import(0, vec![], &["k"; 1001]), "puts and deletes: 1001"),
        (import(u64::MAX, vec![], &[]), "revision_min: "),
    ] {
        let error = plain(&op).check().unwrap_err();
        assert!(error.to_string().starts_with(expected), "{error}");
    }
}
