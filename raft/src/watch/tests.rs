use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Wake;

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::consensus::state_machine::apply_entry;
use crate::state::event::Change;

const LARGE_LIMITS: HistoryLimits = HistoryLimits {
    events_max: 10_000,
    bytes_max: 1 << 30,
    backlog_bytes_max: 0,
};

/// A waker that counts its wakeups.
#[derive(Default)]
struct WakeCounter(AtomicUsize);

impl Wake for WakeCounter {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

impl WakeCounter {
    fn take(&self) -> usize {
        self.0.swap(0, Ordering::Relaxed)
    }
}

/// A watcher and the events that it has received, formatted as `id key`.
struct Reader {
    watcher: Watcher,
    counter: Arc<WakeCounter>,
    waker: Waker,
    received: Vec<String>,
}

impl Reader {
    fn new(watches: &Arc<Watches>, prefix: &str, after: &str) -> Self {
        let watcher = watches.watch(prefix, Some(after.parse().unwrap())).unwrap();
        let counter = Arc::new(WakeCounter::default());
        Self {
            watcher,
            waker: Arc::clone(&counter).into(),
            counter,
            received: Vec::new(),
        }
    }

    /// Reads all available events. Returns the outcome that ended the watcher, or `None` if it is
    /// waiting.
    fn read(&mut self, events_max: usize) -> Option<WatchOutcome> {
        let mut cx = Context::from_waker(&self.waker);
        loop {
            let mut events = VecDeque::new();
            let outcome = self.watcher.poll_events(&mut cx, events_max, &mut events);
            self.received.extend(
                events
                    .iter()
                    .map(|event| format!("{} {}", event.id, event.key)),
            );
            match outcome {
                Poll::Ready(WatchOutcome::Events) => assert!(!events.is_empty()),
                Poll::Ready(ended) => return Some(ended),
                Poll::Pending => return None,
            }
        }
    }
}

fn record(watches: &Watches, revision: u64, keys: &[&str]) {
    let mut changes = Changes::default();
    changes.begin_revision(revision);
    keys.iter()
        .for_each(|key| changes.record((*key).into(), Change::Deleted));
    watches.record(revision, &mut changes).wake();
    assert!(changes.list.is_empty());
}

/// Asserts that dropped watchers left no state behind.
fn assert_empty(watches: &Watches) {
    let shared = watches.lock();
    assert!(shared.watchers.is_empty());
    assert!(
        shared.waiting.by_prefix.is_empty() && shared.waiting.prefix_counts_by_length.is_empty()
    );
}

#[test]
fn wakes_only_matching_watchers_once() {
    let watches = Watches::new(LARGE_LIMITS, 0);
    let prefixes = ["", "a", "a/", "a/b", "a/c", "b", "é", "\u{1f525}"];
    let mut readers = prefixes.map(|prefix| Reader::new(&watches, prefix, "0"));
    readers
        .iter_mut()
        .for_each(|reader| assert_eq!(reader.read(9), None));
    let cases: [(&[&str], [usize; 8]); 6] = [
        (&["a/b"], [1, 1, 1, 1, 0, 0, 0, 0]),
        (&["b", "b", "b"], [1, 0, 0, 0, 0, 1, 0, 0]),
        (&["c"], [1, 0, 0, 0, 0, 0, 0, 0]),
        // This key shares its first byte with the prefix "é" but must not match it.
        (&["è"], [1, 0, 0, 0, 0, 0, 0, 0]),
        (&["éa", "\u{1f525}"], [1, 0, 0, 0, 0, 0, 1, 1]),
        (&[], [0; 8]),
    ];
    for (revision, (keys, expected)) in (1..).zip(cases) {
        record(&watches, revision, keys);
        // A second batch finds none of them still waiting.
        record(&watches, 10 * revision, &[]);
        let woken = readers.each_ref().map(|reader| reader.counter.take());
        assert_eq!(woken, expected, "{keys:?}");
        readers
            .iter_mut()
            .for_each(|reader| assert_eq!(reader.read(9), None));
    }
    assert_eq!(readers[3].received, ["1 a/b"]);
    assert_eq!(readers[7].received, ["5 \u{1f525}"]);
    drop(readers);
    assert_empty(&watches);
}

/// A watcher loses nothing, no matter how many unrelated events are evicted.
#[test]
fn unrelated_events_never_overflow_watcher() {
    let watches = Watches::new(
        HistoryLimits {
            events_max: 3,
            ..LARGE_LIMITS
        },
        0,
    );
    let mut quiet = Reader::new(&watches, "quiet/", "0");
    assert_eq!(quiet.read(9), None);
    for revision in 1..100 {
        record(&watches, revision, &["busy"]);
    }
    assert_eq!((quiet.counter.take(), quiet.read(9)), (0, None));
    assert_eq!(quiet.watcher.position().to_string(), "99");
    record(&watches, 100, &["busy", "quiet/1"]);
    record(&watches, 101, &["busy"]);
    assert_eq!(quiet.counter.take(), 1);
    // The position must not advance to revision 101 before the event of revision 100 is delivered.
    assert_eq!(quiet.watcher.position().to_string(), "99");
    assert_eq!(
        (quiet.read(9), &quiet.received[..]),
        (None, &["100 quiet/1".to_owned()][..])
    );
    assert_eq!(quiet.watcher.position().to_string(), "101");
    // The watcher does overflow once one of its own events is evicted.
    record(&watches, 102, &["quiet/2"]);
    for revision in 103..110 {
        record(&watches, revision, &["busy"]);
    }
    assert_eq!(quiet.read(9), Some(WatchOutcome::Overflow));
    assert_eq!(quiet.watcher.position().to_string(), "101");
}

#[test]
fn stop_ends_all_watchers() {
    let watches = Watches::new(LARGE_LIMITS, 0);
    let mut readers = ["", "a", "b"].map(|prefix| Reader::new(&watches, prefix, "0"));
    readers
        .iter_mut()
        .for_each(|reader| assert_eq!(reader.read(9), None));
    record(&watches, 1, &["a"]);
    watches.stop();
    for reader in &mut readers {
        assert_eq!(
            (reader.counter.take(), reader.read(9)),
            (1, Some(WatchOutcome::Stopped))
        );
    }
    assert_eq!(
        Reader::new(&watches, "", "0").read(9),
        Some(WatchOutcome::Stopped)
    );
    drop(readers);
    assert_empty(&watches);
}

#[test]
fn replacing_state_overflows_all_watchers() {
    let watches = Watches::new(LARGE_LIMITS, 0);
    let mut readers = ["", "a", "b"].map(|prefix| Reader::new(&watches, prefix, "0"));
    readers[..2]
        .iter_mut()
        .for_each(|reader| assert_eq!(reader.read(9), None));
    watches.restart(50).wake();
    for reader in &mut readers {
        assert_eq!(reader.read(9), Some(WatchOutcome::Overflow));
    }
    assert_eq!(watches.watch("", Some(EventId::end_of(49))).err(), Some(50));
    let mut new_reader = Reader::new(&watches, "", "50");
    record(&watches, 51, &["a"]);
    assert_eq!(
        (new_reader.read(9), &new_reader.received[..]),
        (None, &["51 a".to_owned()][..])
    );
}

/// Watchers under a prefix change slots when others are removed.
#[test]
fn dropping_watchers_in_any_order_leaks_nothing() {
    let watches = Watches::new(LARGE_LIMITS, 0);
    let mut readers: Vec<Reader> = (0..60)
        .map(|number| Reader::new(&watches, ["", "a", "ab"][number % 3], "0"))
        .collect();
    readers
        .iter_mut()
        .for_each(|reader| assert_eq!(reader.read(9), None));
    let mut index = 0;
    while !readers.is_empty() {
        index = (index * 7 + 3) % readers.len();
        readers.swap_remove(index);
        if readers.len().is_multiple_of(13) {
            record(&watches, 1000 - readers.len() as u64, &["a"]);
        }
        if readers.len().is_multiple_of(5) {
            readers
                .iter_mut()
                .for_each(|reader| assert_eq!(reader.read(1), None));
        }
    }
    assert_empty(&watches);
}

#[tokio::test]
async fn wakes_many_watchers_in_batches() {
    let watches = Watches::new(LARGE_LIMITS, 0);
    let mut readers: Vec<Reader> = (0..1000).map(|_| Reader::new(&watches, "a", "0")).collect();
    readers
        .iter_mut()
        .for_each(|reader| assert_eq!(reader.read(9), None));
    record(&watches, 1, &["ab"]);
    while readers
        .iter()
        .any(|reader| reader.counter.0.load(Ordering::Relaxed) == 0)
    {
        tokio::task::yield_now().await;
    }
    for reader in &mut readers {
        assert_eq!((reader.counter.take(), reader.read(9)), (1, None));
        assert_eq!(reader.received, ["1 ab"]);
    }
}

#[derive(Debug, Clone)]
enum Step {
    /// A batch of entries, each with the keys it changes.
    Record(Vec<Vec<String>>),
    /// One watcher reads all available events in batches of the given size.
    Read(usize, usize),
    /// One watcher disconnects and resumes from its position.
    Resume(usize),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let entry = || vec("[ab]{1,2}", 0..4);
    vec(
        prop_oneof![
            3 => vec(entry(), 1..4).prop_map(Step::Record),
            4 => (0..4usize, 1..4usize).prop_map(|(reader, limit)| Step::Read(reader, limit)),
            1 => (0..4usize).prop_map(Step::Resume),
        ],
        0..40,
    )
}

proptest! {
    /// For any sequence of reads and reconnects, a watcher receives a prefix of its matching
    /// events, with no gaps or duplicates. It receives all of them unless it is notified of an
    /// overflow.
    #[test]
    fn watchers_see_no_gaps(steps in steps(), events_max in prop_oneof![1..8usize, Just(10_000)]) {
        let watches = Watches::new(HistoryLimits { events_max, ..LARGE_LIMITS }, 0);
        let prefixes = ["", "a", "b", "ab"];
        let mut readers: Vec<Option<Reader>> =
            prefixes.iter().map(|prefix| Some(Reader::new(&watches, prefix, "0"))).collect();
        let mut all: Vec<Vec<String>> = vec![vec![]; 4];
        let mut revision = 0;
        for step in steps.into_iter().chain((0..4).map(|reader| Step::Read(reader, 3))) {
            match step {
                Step::Record(entries) => {
                    let mut changes = Changes::default();
                    for keys in entries {
                        revision += 1;
                        changes.begin_revision(revision);
                        for (prefix, all) in prefixes.iter().zip(&mut all) {
                            let keys: Vec<&String> =
                                keys.iter().filter(|key| key.starts_with(prefix)).collect();
                            all.extend(keys.iter().map(|key| format!("{revision} {key}")));
                        }
                        for key in &keys {
                            changes.record(key.as_str().into(), Change::Deleted);
                        }
                    }
                    watches.record(revision, &mut changes).wake();
                }
                Step::Read(index, limit) => {
                    let Some(reader) = &mut readers[index] else { continue };
                    let ended = reader.read(limit);
                    // Compare only revisions. The history tests cover event IDs.
                    let actual: Vec<String> = reader.received.iter().map(|event| {
                        let (id, key) = event.split_once(' ').unwrap();
                        format!("{} {key}", id.split('.').next().unwrap())
                    }).collect();
                    match ended {
                        None => prop_assert_eq!(&actual, &all[index]),
                        Some(ended) => {
                            prop_assert_eq!(ended, WatchOutcome::Overflow);
                            prop_assert!(events_max < 10_000 && all[index].starts_with(&actual));
                            readers[index] = None;
                        }
                    }
                }
                Step::Resume(index) => {
                    let Some(reader) = &mut readers[index] else { continue };
                    let after = reader.watcher.position();
                    match watches.watch(prefixes[index], Some(after)) {
                        Ok(watcher) => reader.watcher = watcher,
                        // The position is older than the history, so the client gets an error and
                        // starts over.
                        Err(oldest) => {
                            prop_assert!(after.last_complete_revision() < oldest);
                            readers[index] = None;
                        }
                    }
                }
            }
        }
        drop(readers);
        assert_empty(&watches);
    }
}

/// Prints the cost of a put without history, with history, and with many idle watchers of other
/// keys.
#[test]
#[ignore = "soak: applies 6.6 million puts; run it with --release"]
fn soak_history_cost_per_put() {
    use crate::command::Command;
    use crate::state::contents::State;
    use crate::state::tests::put;
    use crate::types::raft::{Entry, LogId};

    const PUTS: u64 = 1_000_000;
    const KEYS: u64 = 100_000;
    const BATCH: u64 = 64;
    let limits = HistoryLimits {
        events_max: 65_536,
        bytes_max: 16 << 20,
        backlog_bytes_max: 0,
    };
    let with_idle_watchers = Watches::new(limits, 0);
    let mut readers: Vec<Reader> = (0..10_000)
        .map(|number| Reader::new(&with_idle_watchers, &format!("idle/{number}/"), "0"))
        .collect();
    readers
        .iter_mut()
        .for_each(|reader| assert_eq!(reader.read(9), None));
    let without_watchers = || Some(Watches::new(limits, 0));
    // The first row warms up the heap.
    let rows = [
        ("(warm-up)", None),
        ("no history", None),
        ("history", without_watchers()),
        ("no history", None),
        ("history", without_watchers()),
        ("history and 10,000 idle watchers", Some(with_idle_watchers)),
    ];
    for (name, watches) in rows {
        let (mut state, mut changes) = (State::default(), Changes::default());
        let mut started = std::time::Instant::now();
        for index in 1..=KEYS + PUTS {
            if index == KEYS + 1 {
                started = std::time::Instant::now();
            }
            let key = format!("k{:08}", index.wrapping_mul(7919) % KEYS);
            let command = Command::encode(&put(&key, &[7; 256]))
                .unwrap()
                .with_clock(index);
            let log_id = LogId::new_term_index(1, index);
            let payload = openraft::EntryPayload::Normal(command);
            apply_entry(&mut state, Entry { log_id, payload }, &mut changes).unwrap();
            if index.is_multiple_of(BATCH) {
                match &watches {
                    Some(watches) => watches.record(index, &mut changes).wake(),
                    None => changes.list.clear(),
                }
            }
        }
        println!(
            "{name}: {:.3} µs per put, including encoding",
            started.elapsed().as_secs_f64() * 1e6 / PUTS as f64
        );
    }
}

#[test]
fn retains_unread_events_up_to_backlog_limit() {
    let watches = Watches::new(
        HistoryLimits {
            events_max: 2,
            bytes_max: 1000,
            backlog_bytes_max: 20_000,
        },
        0,
    );
    let [mut outside, mut inside, mut stalled] =
        ["config", "bulk", ""].map(|prefix| Reader::new(&watches, prefix, "0"));
    assert_eq!(outside.read(9), None);
    for round in 0..10 {
        record(&watches, 3 * round + 1, &["config"]);
        record(&watches, 3 * round + 2, &["bulk"; 100]);
        record(&watches, 3 * round + 3, &["other"]);
        assert_eq!((outside.read(9), inside.read(9)), (None, None));
        assert!(watches.history_stats().bytes <= 21_000);
    }
    assert_eq!((outside.received.len(), inside.received.len()), (10, 1000));
    assert_eq!(stalled.read(9), Some(WatchOutcome::Overflow));
    record(&watches, 99, &["other"]);
    assert_eq!(watches.history_stats().events, 2, "the backlog is released");
}

#[test]
fn interrupt_ends_only_open_watchers() {
    let watches = Watches::new(LARGE_LIMITS, 0);
    let mut open = Reader::new(&watches, "", "0");
    assert_eq!(open.read(9), None);
    watches.interrupt_as_stale();
    assert_eq!(
        (open.counter.take(), open.read(9)),
        (1, Some(WatchOutcome::Stale))
    );
    assert_eq!(Reader::new(&watches, "", "0").read(9), None);
}

#[test]
fn watcher_does_not_retain_large_values() {
    use crate::state::tests::{put, state_after};

    let records =
        [1, 2, 3].map(|byte| state_after([put("k", &vec![byte; 100_000])]).keys["k"].clone());
    let watches = Watches::new(
        HistoryLimits {
            events_max: 1,
            ..LARGE_LIMITS
        },
        0,
    );
    let mut watcher = watches.watch("", None).unwrap();
    let mut changes = Changes::default();
    changes.begin_revision(1);
    for record in &records {
        changes.record(
            "k".into(),
            Change::Put {
                record: record.clone(),
                created: false,
            },
        );
    }
    watches.record(1, &mut changes).wake();
    for expected in &records {
        let mut events = VecDeque::new();
        assert!(
            watcher
                .poll_events(&mut Context::from_waker(Waker::noop()), 9, &mut events)
                .is_ready()
        );
        let id = events.pop_front().unwrap().id;
        assert!(
            records.iter().all(|record| record.ref_count() == 2),
            "only this test and the history may reference the records"
        );
        assert!(watcher.large_record(id, "k").as_ref() == Some(expected));
    }
    record(&watches, 2, &["k"]);
    assert!(watcher.large_record(EventId::end_of(1), "k").is_none());
}
