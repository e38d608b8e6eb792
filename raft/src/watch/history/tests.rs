use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::state::record::{Metadata, Record};

const LARGE_LIMITS: HistoryLimits = HistoryLimits {
    events_max: 10_000,
    bytes_max: 1 << 30,
    backlog_bytes_max: 0,
};

fn put(revision: u64, key: &str, value_bytes: usize) -> KeyChange {
    let metadata = Metadata {
        content_type: Default::default(),
        revision,
        created_revision: revision,
        expires_at_ms: None,
        hash: 0,
    };
    let change = Change::Put {
        record: Record::new(key, metadata, &vec![b'v'; value_bytes]),
        created: true,
    };
    KeyChange {
        revision,
        key: key.into(),
        change,
    }
}

fn deletion(revision: u64, key: &str) -> KeyChange {
    KeyChange {
        revision,
        key: key.into(),
        change: Change::Deleted,
    }
}

/// Builds a history from pairs of a revision and the keys that it deletes.
fn history(limits: HistoryLimits, entries: &[(u64, &[&str])]) -> History {
    let mut history = History::new(limits, 0);
    for (revision, keys) in entries {
        history.record(*revision, keys.iter().map(|key| deletion(*revision, key)));
    }
    history
}

fn id(text: &str) -> EventId {
    text.parse().unwrap()
}

/// Reads all events after `after` in batches of `events_max`, and formats each as `id key`.
fn read_all(
    history: &History,
    prefix: &str,
    after: EventId,
    events_max: usize,
) -> Result<Vec<String>, u64> {
    let mut cursor = history.cursor(after)?;
    let (mut received, mut events) = (Vec::new(), VecDeque::new());
    loop {
        let outcome = history.read(&mut cursor, prefix, events_max, &mut events);
        assert!(
            events.len() <= events_max,
            "{} events in one read",
            events.len()
        );
        received.extend(
            events
                .drain(..)
                .map(|event| format!("{} {}", event.id, event.key)),
        );
        match outcome {
            ReadOutcome::CaughtUp => return Ok(received),
            ReadOutcome::More => {}
            ReadOutcome::Overflowed => panic!("events were lost: {history:?}"),
        }
    }
}

#[test]
fn stats_reflect_retained_events() {
    let limits = HistoryLimits {
        events_max: 3,
        ..LARGE_LIMITS
    };
    let mut history = history(limits, &[(3, &["a"]), (5, &["a", "b"])]);
    assert_eq!(
        (
            history.stats().events,
            history.stats().oldest_resumable_revision
        ),
        (3, 0)
    );
    history.record(8, [deletion(8, "c")]);
    let bytes = ["a", "b", "c"]
        .iter()
        .map(|key| event_bytes(key, &Change::Deleted))
        .sum();
    assert_eq!(
        history.stats(),
        HistoryStats {
            events: 3,
            bytes,
            oldest_resumable_revision: 3
        }
    );
}

#[test]
fn last_matching_event_uses_revision_as_id() {
    let history = history(
        LARGE_LIMITS,
        &[
            (3, &["a/1"]),
            (5, &["a/1", "b/1", "a/2", "b/2"]),
            (6, &["b/3", "b/4"]),
            (9, &["a/3", "b/5"]),
        ],
    );
    let cases: [(&str, &[&str]); 5] = [
        (
            "",
            &[
                "3 a/1", "5.1 a/1", "5.2 b/1", "5.3 a/2", "5 b/2", "6.1 b/3", "6 b/4", "9.1 a/3",
                "9 b/5",
            ],
        ),
        ("a/", &["3 a/1", "5.1 a/1", "5 a/2", "9 a/3"]),
        ("b/", &["5.2 b/1", "5 b/2", "6.1 b/3", "6 b/4", "9 b/5"]),
        ("b/4", &["6 b/4"]),
        ("c", &[]),
    ];
    for (prefix, expected) in cases {
        for events_max in [1, 2, 3, 100] {
            let actual = read_all(&history, prefix, EventId::end_of(0), events_max).unwrap();
            assert_eq!(
                actual, expected,
                "prefix {prefix:?}, batch size {events_max}"
            );
        }
    }
}

#[test]
fn resumes_exactly_after_event_id() {
    let history = history(
        LARGE_LIMITS,
        &[(3, &["a"]), (5, &["a", "b", "c"]), (8, &["a"])],
    );
    let cases: [(&str, &[&str]); 9] = [
        ("2", &["3 a", "5.1 a", "5.2 b", "5 c", "8 a"]),
        ("3", &["5.1 a", "5.2 b", "5 c", "8 a"]),
        // Entry 4 changed no key, but it is still a valid log position.
        ("4", &["5.1 a", "5.2 b", "5 c", "8 a"]),
        ("5.1", &["5.2 b", "5 c", "8 a"]),
        ("5.2", &["5 c", "8 a"]),
        ("5.3", &["8 a"]),
        // This event does not exist, and its revision has no later events.
        ("5.70", &["8 a"]),
        ("5", &["8 a"]),
        ("8", &[]),
    ];
    for (after, expected) in cases {
        assert_eq!(
            read_all(&history, "", id(after), 2).unwrap(),
            expected,
            "{after}"
        );
    }
}

#[test]
fn evicts_entire_revisions_and_rejects_stale_resume() {
    let limits = HistoryLimits {
        events_max: 4,
        ..LARGE_LIMITS
    };
    let history = history(limits, &[(3, &["a", "b"]), (5, &["a", "b"]), (6, &["a"])]);
    assert_eq!(history.floor, 3);
    for after in ["0", "2", "2.9", "3.1", "3.2"] {
        assert_eq!(read_all(&history, "", id(after), 9), Err(3), "{after}");
    }
    for (after, count) in [("3", 3), ("4", 3), ("5.1", 2), ("5", 1), ("6", 0)] {
        assert_eq!(
            read_all(&history, "", id(after), 9).unwrap().len(),
            count,
            "{after}"
        );
    }
}

#[test]
fn retains_newest_entry_regardless_of_size() {
    let limits = HistoryLimits {
        events_max: 2,
        ..LARGE_LIMITS
    };
    let history = history(limits, &[(3, &["a", "b"]), (4, &["a", "b", "c", "d"])]);
    assert_eq!(history.floor, 3);
    assert_eq!(
        read_all(&history, "", id("3"), 9).unwrap(),
        ["4.1 a", "4.2 b", "4.3 c", "4 d"]
    );

    let limits = HistoryLimits {
        bytes_max: 1,
        ..LARGE_LIMITS
    };
    let mut history = History::new(limits, 0);
    history.record(2, [put(1, "a", 10), put(2, "b", 1000)]);
    assert_eq!((history.floor, history.events.len()), (1, 1));
    assert_eq!(read_all(&history, "", id("1"), 9).unwrap(), ["2 b"]);
}

#[test]
fn tracks_size_across_inserts_and_evictions() {
    let limits = HistoryLimits {
        events_max: 100,
        bytes_max: 5000,
        backlog_bytes_max: 0,
    };
    let mut history = History::new(limits, 0);
    for (revision, number) in (1..200).zip(1..) {
        history.record(revision, [put(revision, "key", number * 37 % 900)]);
        let counted: u64 = history.events.iter().map(StoredEvent::bytes).sum();
        assert_eq!(history.bytes, counted);
        assert!(counted <= limits.bytes_max && history.events.len() <= limits.events_max);
        assert_eq!(history.floor + history.events.len() as u64, revision);
    }
}

#[test]
fn slow_reader_detects_lost_events() {
    let limits = HistoryLimits {
        events_max: 2,
        ..LARGE_LIMITS
    };
    let mut history = history(limits, &[(1, &["a"]), (2, &["a"])]);
    let (mut slow, mut fast) = (
        history.cursor(id("0")).unwrap(),
        history.cursor(id("1")).unwrap(),
    );
    let mut events = VecDeque::new();
    history.record(3, [deletion(3, "a")]);
    assert_eq!(
        history.read(&mut slow, "", 9, &mut events),
        ReadOutcome::Overflowed
    );
    assert_eq!((events.len(), slow.delivered()), (0, id("0")));
    assert_eq!(
        history.read(&mut fast, "", 9, &mut events),
        ReadOutcome::CaughtUp
    );
    assert_eq!((events.len(), fast.delivered()), (2, id("3")));
}

/// A pending event is delivered before the loss is reported, with an ID that is correct regardless
/// of which events followed it.
#[test]
fn delivers_pending_event_before_reporting_loss() {
    let limits = HistoryLimits {
        events_max: 3,
        ..LARGE_LIMITS
    };
    let mut history = history(limits, &[(1, &["a", "b", "b"])]);
    let (mut cursor, mut events) = (history.cursor(id("0")).unwrap(), VecDeque::new());
    // Simulate a scan that stopped after the first event.
    cursor.pending = history.events.front().cloned();
    cursor.next_sequence += 1;
    history.record(2, [deletion(2, "a")]);
    assert_eq!(
        history.read(&mut cursor, "a", 9, &mut events),
        ReadOutcome::Overflowed
    );
    let ids: Vec<String> = events.iter().map(|event| event.id.to_string()).collect();
    assert_eq!(
        (ids, cursor.delivered()),
        (vec!["1.1".to_owned()], id("1.1"))
    );
}

#[test]
fn restart_invalidates_all_cursors() {
    let mut history = history(LARGE_LIMITS, &[(1, &["a"]), (2, &["a"])]);
    let mut cursors = ["0", "1", "2"].map(|after| history.cursor(id(after)).unwrap());
    history.restart(40);
    for cursor in &mut cursors {
        assert_eq!(
            history.read(cursor, "", 9, &mut VecDeque::new()),
            ReadOutcome::Overflowed
        );
    }
    assert_eq!(read_all(&history, "", id("39"), 9), Err(40));
    history.record(41, [deletion(41, "a")]);
    assert_eq!(read_all(&history, "", id("40"), 9).unwrap(), ["41 a"]);
}

/// A watcher may start after a revision that is visible in a view but not yet recorded in the
/// history.
#[test]
fn skips_late_events_before_start_position() {
    let mut history = history(LARGE_LIMITS, &[(1, &["a"])]);
    let (mut cursor, mut events) = (history.cursor(id("3")).unwrap(), VecDeque::new());
    history.record(
        4,
        [
            deletion(2, "a"),
            deletion(3, "a"),
            deletion(4, "a"),
            deletion(4, "a"),
        ],
    );
    assert_eq!(
        history.read(&mut cursor, "", 9, &mut events),
        ReadOutcome::CaughtUp
    );
    let ids: Vec<String> = events.iter().map(|event| event.id.to_string()).collect();
    assert_eq!(ids, ["4.1", "4"]);
}

/// This limits the memory that a slow watcher holds for evicted events.
#[test]
fn limits_value_bytes_per_read() {
    let mut history = History::new(LARGE_LIMITS, 0);
    history.record(
        9,
        (1..=9).map(|revision| put(revision, "k", READ_BYTES_MAX / 2 + 1)),
    );
    history.record(10, [put(10, "k", 9 * READ_BYTES_MAX)]);
    let mut cursor = history.cursor(id("0")).unwrap();
    let mut counts = Vec::new();
    loop {
        let mut events = VecDeque::new();
        let outcome = history.read(&mut cursor, "", 100, &mut events);
        counts.push(events.len());
        if outcome == ReadOutcome::CaughtUp {
            break;
        }
    }
    // The cursor holds one additional pending event.
    assert_eq!(counts, [2, 2, 2, 2, 2]);
    assert_eq!(cursor.delivered(), id("10"));
}

/// Generates random entries: increasing revisions, each with the keys that it changes.
fn entries() -> impl Strategy<Value = Vec<(u64, Vec<String>)>> {
    vec((1..4u64, vec("[ab]{1,2}", 0..5)), 0..12).prop_map(|steps| {
        let mut revision = 0;
        let next_entry = |(step, keys)| {
            revision += step;
            (revision, keys)
        };
        steps.into_iter().map(next_entry).collect()
    })
}

proptest! {
    /// A watcher that is interrupted after any event resumes with exactly the next one. No event is
    /// lost or duplicated and the IDs are unchanged, for any read size and apply batch size.
    #[test]
    fn resumes_after_any_event(
        entries in entries(), prefix in "[ab]{0,2}", events_max in 1..4usize,
        batch in 1..5usize, floor in 0..6usize,
    ) {
        // Some entries are evicted. Each retained entry keeps all of its events.
        let left: usize = entries.iter().rev().take(floor).map(|(_, keys)| keys.len()).sum();
        let limits = match floor {
            0 => LARGE_LIMITS,
            _ => HistoryLimits { events_max: left.max(1), ..LARGE_LIMITS },
        };
        let mut history = History::new(limits, 0);
        for batch in entries.chunks(batch) {
            let last = batch.last().map_or(0, |(revision, _)| *revision);
            let changes = batch
                .iter()
                .flat_map(|(revision, keys)| keys.iter().map(|key| deletion(*revision, key)));
            history.record(last, changes.collect::<Vec<_>>());
        }
        let all = read_all(&history, &prefix, EventId::end_of(history.floor), events_max).unwrap();

        // Reference model without cursors.
        let mut expected = Vec::new();
        for (revision, keys) in entries.iter().filter(|(revision, _)| *revision > history.floor) {
            let mut of_entry: Vec<(usize, &String)> =
                (1..).zip(keys).filter(|(_, key)| key.starts_with(&prefix)).collect();
            let last = of_entry.pop();
            expected.extend(
                of_entry.iter().map(|(position, key)| format!("{revision}.{position} {key}")),
            );
            expected.extend(last.map(|(_, key)| format!("{revision} {key}")));
        }
        prop_assert_eq!(&all, &expected);

        for cut in 0..all.len() {
            let after = id(all[cut].split_once(' ').unwrap().0);
            let rest = read_all(&history, &prefix, after, events_max).unwrap();
            prop_assert_eq!(&rest, &all[cut + 1..], "after {}", after);
        }
    }
}
