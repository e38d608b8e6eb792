use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Wake};
use std::time::{Duration, Instant};

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::command::op::Op;
use crate::state::event::Change;
use crate::state::locks::lock_prefix;
use crate::testing::disk::{Disk, has_suspect_file, overwrite};
use crate::testing::fixtures::{changes_of, events_of, plain, txn_of, txn_put};
use crate::testing::seed::seed;
use crate::watch::watcher::{WatchOutcome, Watcher};

/// A state and its watchers.
struct Node {
    state: State,
    watches: Arc<Watches>,
}

impl Node {
    fn new() -> Self {
        let state = State::default();
        let watches = Watches::new(&state);
        Self { state, watches }
    }

    fn apply(&mut self, op: &Op) {
        let mut changes = changes_of(&mut self.state, &plain(op)).unwrap();
        assert!(changes.events.len() < 20_000, "the events of a command must be bounded");
        self.watches.record(&self.state, &mut changes).wake();
        assert!(changes.events.is_empty() && changes.omitted_events.is_empty());
    }

    /// Returns a transaction that sets `keys` to the value of the next revision.
    fn puts(&self, keys: &[&str]) -> Op {
        let value = value_at(self.state.revision() + 1);
        txn_of(keys.iter().map(|key| txn_put(*key, &value)))
    }

    /// Writes `keys` in one revision.
    fn write(&mut self, keys: &[&str]) {
        self.apply(&self.puts(keys));
    }

    /// Writes `keys` without telling the watchers, as if they arrived in a snapshot.
    fn write_unrecorded(&mut self, keys: &[&str]) -> Vec<Event> {
        let op = self.puts(keys);
        events_of(&mut self.state, &op)
    }

    /// Pushes all earlier events out of memory, in one revision.
    fn flood(&mut self) {
        self.write(&vec!["busy"; recent_events_max() + 1]);
    }

    fn compact(&mut self, revision: u64) {
        self.apply(&Op::compact(revision));
    }

    fn reader(&self, range: KeyRange, after: &str) -> Reader {
        let watcher = self.watches.watch(range, Some(after.parse().unwrap()));
        Reader {
            watcher: watcher.unwrap(),
            watches: Arc::clone(&self.watches),
            wakeups: Arc::default(),
            received: Vec::new(),
        }
    }

    /// Returns a reader of `prefix` that has caught up.
    async fn waiting_reader(&self, prefix: &str) -> Reader {
        let mut reader = self.reader(KeyRange::prefix(prefix), &self.state.revision().to_string());
        assert_eq!(reader.read(9).await, None);
        reader
    }

    /// Asserts that dropped watchers left no state behind.
    fn assert_no_watchers(&self) {
        let mut registry = self.watches.lock();
        assert!(registry.watchers.is_empty());
        for key in ["", "a", "ab", "b", "c", "other"] {
            assert_eq!(registry.waiting.take(&(KEYS, key.into())).count(), 0);
        }
    }
}

#[tokio::test]
async fn a_change_wakes_only_the_ranges_that_contain_it() {
    let mut node = Node::new();
    let mut readers = Vec::new();
    for (start, end) in
        [("k/1", Some("k/3")), ("k/3", Some("k/5")), ("k/5", None), ("k/4", Some("k/2"))]
    {
        let mut reader =
            node.reader(KeyRange { start: start.into(), end: end.map(Into::into) }, "0");
        assert_eq!(reader.read(9).await, None);
        reader.take_wakeups();
        readers.push(reader);
    }
    for (key, expected) in [("k/0", [0, 0, 0, 0]), ("k/3", [0, 1, 0, 0]), ("z", [0, 0, 1, 0])] {
        node.write(&[key]);
        assert_eq!(Vec::from_iter(readers.iter().map(Reader::take_wakeups)), expected, "{key}");
    }
}

/// Returns the value that `revision` writes. Every third one is in the value log.
fn value_at(revision: u64) -> Vec<u8> {
    let repetitions = if revision.is_multiple_of(3) { 65 } else { 1 };
    revision.to_le_bytes().repeat(repetitions)
}

#[derive(Default)]
struct WakeCounter(AtomicUsize);

impl Wake for WakeCounter {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

/// A watcher and the events that it has received, formatted as `id key`.
struct Reader {
    watcher: Watcher,
    watches: Arc<Watches>,
    wakeups: Arc<WakeCounter>,
    received: Vec<String>,
}

impl Reader {
    fn poll(&mut self, events_max: usize) -> Poll<WatchOutcome> {
        let (waker, mut events) = (Arc::clone(&self.wakeups).into(), VecDeque::new());
        let cx = &mut Context::from_waker(&waker);
        let outcome = self.watcher.poll_events(cx, events_max, &mut events);
        assert_eq!(outcome == Poll::Ready(WatchOutcome::Events), !events.is_empty());
        assert!(events.len() <= events_max);
        for event in events {
            if let Change::Put(record) = &event.change
                && !event.key.is_internal()
            {
                for record in event.previous.iter().chain([record]) {
                    assert_eq!(record.read_uncached().unwrap(), value_at(record.revision));
                }
            }
            self.received.push(format!("{} {}", event.id, event.key));
        }
        outcome
    }

    /// Reads all available events. Returns the outcome that ended the watcher, or `None` if it is
    /// waiting.
    async fn read(&mut self, events_max: usize) -> Option<WatchOutcome> {
        let (end, started) = (EventId::end_of(self.watches.lock().revision), Instant::now());
        loop {
            assert!(started.elapsed() < Duration::from_secs(60), "no progress");
            match self.poll(events_max) {
                Poll::Ready(WatchOutcome::Events) => {}
                Poll::Ready(ended) => return Some(ended),
                Poll::Pending if self.watcher.position() >= end => return None,
                Poll::Pending => tokio::task::yield_now().await,
            }
        }
    }

    /// Returns the events that are available and were not returned before.
    async fn next_events(&mut self) -> Vec<String> {
        assert_eq!(self.read(2).await, None);
        std::mem::take(&mut self.received)
    }

    fn take_wakeups(&self) -> usize {
        self.wakeups.0.swap(0, Ordering::Relaxed)
    }

    fn position(&mut self) -> String {
        self.watcher.position().to_string()
    }
}

#[tokio::test]
async fn wakes_only_matching_watchers_once() {
    let (mut node, mut readers) = (Node::new(), Vec::new());
    for prefix in ["", "a", "a/", "a/b", "a/c", "b", "é", "\u{1f525}"] {
        readers.push(node.waiting_reader(prefix).await);
    }
    let cases: [(&[&str], [usize; 8]); 6] = [
        (&["a/b"], [1, 1, 1, 1, 0, 0, 0, 0]),
        (&["b", "b", "b"], [1, 0, 0, 0, 0, 1, 0, 0]),
        (&["c"], [1, 0, 0, 0, 0, 0, 0, 0]),
        // This key shares its first byte with the prefix "é" but must not match it.
        (&["è"], [1, 0, 0, 0, 0, 0, 0, 0]),
        (&["éa", "\u{1f525}"], [1, 0, 0, 0, 0, 0, 1, 1]),
        (&[], [0; 8]),
    ];
    for (keys, expected) in cases {
        node.write(keys);
        let woken: Vec<usize> = readers.iter().map(Reader::take_wakeups).collect();
        assert_eq!(woken, expected, "{keys:?}");
        for reader in &mut readers {
            assert_eq!(reader.read(9).await, None);
        }
    }
    assert_eq!(readers[3].received, ["1 a/b"]);
    assert_eq!(readers[7].received, ["5 \u{1f525}"]);
    drop(readers);
    node.assert_no_watchers();
}

#[tokio::test]
async fn wakes_many_watchers_in_batches() {
    let (mut node, mut readers) = (Node::new(), Vec::new());
    for _ in 0..1000 {
        readers.push(node.waiting_reader("a").await);
    }
    node.write(&["ab"]);
    for reader in &mut readers {
        while reader.take_wakeups() == 0 {
            tokio::task::yield_now().await;
        }
        assert_eq!(reader.next_events().await, ["1 ab"]);
    }
}

/// Watchers under a prefix change slots when others are removed.
#[tokio::test]
async fn dropping_watchers_in_any_order_leaks_nothing() {
    let (mut node, mut readers) = (Node::new(), Vec::new());
    for number in 0..60 {
        readers.push(node.waiting_reader(["", "a", "ab"][number % 3]).await);
    }
    let mut index = 0;
    while !readers.is_empty() {
        index = (index * 7 + 3) % readers.len();
        readers.swap_remove(index);
        if readers.len().is_multiple_of(13) {
            node.write(&["ab"]);
            for reader in &mut readers {
                assert_eq!((reader.take_wakeups(), reader.read(1).await), (1, None));
            }
        }
    }
    node.assert_no_watchers();
}

#[tokio::test]
async fn resumes_after_any_event_from_memory_and_from_disk() {
    let mut node = Node::new();
    // Events stay in memory only while there is a watcher.
    let _open = node.waiting_reader("other").await;
    node.write(&["a1", "b", "a2", "b"]);
    node.write(&["b"]);
    node.write(&["b", "a3", "a4"]);
    // The last matching event of a revision has the ID of the whole revision.
    let all = ["1.1 a1", "1 a2", "3.2 a3", "3 a4"];
    for _ in 0..2 {
        for (after, first) in [("0", 0), ("1.1", 1), ("1.2", 1), ("1.9", 2), ("1", 2), ("3.2", 3)] {
            let mut reader = node.reader(KeyRange::prefix("a"), after);
            assert_eq!(reader.next_events().await, all[first..], "after {after}");
        }
        node.flood();
    }
}

#[tokio::test]
async fn watchers_at_different_positions_share_scans_without_gaps() {
    let (mut node, mut rng) = (Node::new(), StdRng::seed_from_u64(seed()));
    let (first, mut history) = (node.state.revision(), Vec::new());
    for _ in 0..300 {
        let keys = [["a", "ab", "b"], ["b", "c", "d"], ["ab", "d", "e"]].choose(&mut rng).unwrap();
        let keys = &keys[..rng.random_range(1..=3)];
        node.write(keys);
        history.push((node.state.revision(), keys));
    }
    let (node, history) = (&node, &history);
    let readers = (0..40).map(|_| {
        let range = KeyRange::prefix(["", "a", "ab", "e", "none"].choose(&mut rng).unwrap());
        let (after, events_max) = (first + rng.random_range(0..300), rng.random_range(1..20));
        async move {
            let mut reader = node.reader(range.clone(), &after.to_string());
            assert_eq!(reader.read(events_max).await, None);
            let later = history.iter().filter(|(revision, _)| *revision > after);
            let expected = later.flat_map(|(at, keys)| expected_events(&range, *at, keys));
            assert_eq!(reader.received, expected.collect::<Vec<_>>(), "{range:?} after {after}");
        }
    });
    futures_util::future::join_all(readers).await;
    node.assert_no_watchers();
}

/// A watcher may start after a revision that is visible in a view but not yet recorded.
#[tokio::test]
async fn skips_late_events_before_start_position() {
    let mut node = Node::new();
    let mut reader = node.reader(KeyRange::all(), "2.1");
    assert_eq!(reader.read(9).await, None);
    node.write(&["a"]);
    assert_eq!((reader.read(9).await, reader.position()), (None, "2.1".into()));
    node.write(&["b", "c"]);
    assert_eq!(reader.next_events().await, ["2 c"]);
}

#[tokio::test]
async fn overflows_only_if_own_events_are_compacted() {
    let mut node = Node::new();
    let mut quiet = node.waiting_reader("quiet/").await;
    node.flood();
    node.compact(1);
    assert_eq!((quiet.take_wakeups(), quiet.position()), (0, "1".into()));
    // The watcher falls behind to the disk, and everything before its event is compacted.
    node.flood();
    node.write(&["busy", "quiet/1"]);
    node.flood();
    node.compact(2);
    assert_eq!((quiet.take_wakeups(), quiet.position()), (1, "3.1".into()));
    assert_eq!(quiet.next_events().await, ["3 quiet/1"]);
    // A compacted event is delivered as long as it is in memory.
    node.write(&["quiet/2"]);
    node.compact(5);
    assert_eq!(quiet.next_events().await, ["5 quiet/2"]);
    node.write(&["quiet/3"]);
    node.flood();
    node.compact(6);
    assert_eq!(quiet.read(9).await, Some(WatchOutcome::Overflow));
    assert_eq!((quiet.position(), quiet.received.len()), ("5".into(), 0));
    let resume = |after: &str| node.watches.watch(KeyRange::all(), after.parse().ok()).err();
    assert_eq!(["5", "6.1", "6"].map(resume), [Some(6), Some(6), None]);
}

#[tokio::test]
async fn watchers_continue_after_a_snapshot_that_has_their_events() {
    let mut node = Node::new();
    let mut reader = node.waiting_reader("a").await;
    node.write_unrecorded(&["a", "b"]);
    node.watches.restart(&node.state).wake();
    assert_eq!(reader.take_wakeups(), 1);
    assert_eq!(reader.next_events().await, ["1 a"]);
    node.write_unrecorded(&["a"]);
    events_of(&mut node.state, &Op::compact(2));
    node.watches.restart(&node.state).wake();
    assert_eq!(reader.read(9).await, Some(WatchOutcome::Overflow));
    assert_eq!(reader.position(), "1");
}

#[tokio::test]
async fn import_ends_open_watchers() {
    let mut node = Node::new();
    node.write(&["a"]);
    let mut reader = node.waiting_reader("b").await;
    node.apply(&Op::Import {
        revision_min: 10,
        revision_max: 10,
        puts: Vec::new(),
        deletes: vec!["a".into()],
    });
    assert_eq!(reader.take_wakeups(), 1);
    assert_eq!(reader.read(9).await, Some(WatchOutcome::Overflow));
    let mut reader = node.reader(KeyRange::all(), "11");
    node.write(&["a"]);
    assert_eq!(reader.next_events().await, ["13 a"]);
}

#[tokio::test]
async fn stop_ends_all_watchers_at_a_position_without_gaps() {
    let mut node = Node::new();
    let mut readers = [
        node.waiting_reader("").await,
        node.waiting_reader("a").await,
        node.waiting_reader("c").await,
    ];
    node.write(&["b"]);
    node.write(&["a", "a", "a"]);
    // This reader holds its second event back.
    assert!(readers[1].poll(1).is_ready());
    node.watches.stop();
    node.write(&["c"]);
    for (reader, position) in readers.iter_mut().zip(["0", "2.1", "2"]) {
        let ended = (reader.take_wakeups(), reader.read(9).await);
        assert_eq!(ended, (1, Some(WatchOutcome::Stopped)));
        assert_eq!(reader.position(), position);
    }
    assert_eq!(readers[1].received, ["2.1 a"]);
    let ended = node.reader(KeyRange::all(), "0").read(9).await;
    assert_eq!(ended, Some(WatchOutcome::Stopped));
    drop(readers);
    node.assert_no_watchers();
}

#[tokio::test]
async fn interrupt_ends_only_open_watchers() {
    let node = Node::new();
    let mut open = node.waiting_reader("").await;
    node.watches.interrupt_as_stale();
    let ended = (open.take_wakeups(), open.read(9).await);
    assert_eq!(ended, (1, Some(WatchOutcome::Stale)));
    node.waiting_reader("").await;
}

#[tokio::test]
async fn corrupt_history_stops_watcher() {
    let (mut node, disk) = (Node::new(), Disk::new());
    node.write(&["a"]);
    disk.persist(&mut node.state);
    overwrite(&node.state.history.log, 9, b"b");
    let mut reader = node.reader(KeyRange::all(), "0");
    assert_eq!(reader.read(9).await, Some(WatchOutcome::Stopped));
    assert_eq!((reader.position(), reader.received.len()), ("0".into(), 0));
    assert!(has_suspect_file(&node.state.history.log));
}

#[tokio::test]
async fn only_lock_watchers_see_internal_keys() {
    let mut node = Node::new();
    let _open = node.waiting_reader("other").await;
    node.apply(&Op::open_session(None, 1000));
    node.apply(&Op::AcquireLock {
        lock: "l".into(),
        session: 1,
        permits: 1,
        value: Bytes::new(),
        wait: true,
    });
    for _ in 0..2 {
        for (prefix, count) in [("\0", 0), (&lock_prefix("l"), 1)] {
            let mut reader = node.reader(KeyRange::prefix(prefix), "0");
            assert_eq!(reader.next_events().await.len(), count);
        }
        node.flood();
    }
}

/// Returns what a watcher of `range` receives from a revision that writes `keys`.
fn expected_events(range: &KeyRange, revision: u64, keys: &[&str]) -> Vec<String> {
    let matches = |key: &&str| range.contains(key.as_bytes());
    let matching = (1..).zip(keys).filter(|(_, key)| matches(key));
    let format = |(position, key): (usize, _)| {
        if keys[position..].iter().any(matches) {
            format!("{revision}.{position} {key}")
        } else {
            format!("{revision} {key}")
        }
    };
    matching.map(format).collect()
}

/// For any sequence of reads, reconnects, snapshots and compactions, a watcher receives a prefix of
/// its matching events, with no gaps or duplicates. It receives all of them unless it is told that
/// they were compacted.
#[tokio::test]
async fn watchers_see_no_gaps() {
    let rng = &mut StdRng::seed_from_u64(seed());
    let (mut node, disk) = (Node::new(), Disk::new());
    let ranges = [
        KeyRange::all(),
        KeyRange::prefix("a"),
        KeyRange::prefix("c"),
        KeyRange::single("a"),
        KeyRange::prefix("a").after("aa"),
        KeyRange::all().after("aa").before("bb"),
    ];
    let mut readers = ranges.clone().map(|range| node.reader(range, "0"));
    let mut expected = ranges.clone().map(|_| Vec::new());
    for _ in 0..5000 {
        // Readers with a higher index are slower.
        let index = rng.random_range(0..36_usize).isqrt().abs_diff(5);
        let (reader, events_max) = (&mut readers[index], rng.random_range(1..5));
        let (compacted, mut ended, mut resume_after) =
            (node.state.compacted_revision(), None, None);
        match rng.random_range(0..200) {
            action @ 0..80 => {
                let mut changes = Changes::default();
                for _ in 0..rng.random_range(1..4) {
                    let count = if rng.random_ratio(1, 60) { 80 } else { rng.random_range(0..4) };
                    let all_keys = ["a", "aa", "ab", "b", "ba", "bb", "c"];
                    let keys: Vec<_> = (0..count).map(|_| *all_keys.choose(rng).unwrap()).collect();
                    changes.events.extend(node.write_unrecorded(&keys));
                    for (range, expected) in ranges.iter().zip(&mut expected) {
                        expected.extend(expected_events(range, node.state.revision(), &keys));
                    }
                }
                match action {
                    0..2 => node.watches.restart(&node.state).wake(),
                    _ => node.watches.record(&node.state, &mut changes).wake(),
                }
            }
            80..82 => node.compact(rng.random_range(compacted..=node.state.revision())),
            82 => {
                disk.persist(&mut node.state);
                disk.collect(&mut node.state, compacted, false);
                node.watches.restart(&node.state).wake();
            }
            83..130 => {
                if let Poll::Ready(outcome) = reader.poll(events_max) {
                    ended = Some(outcome).filter(|outcome| *outcome != WatchOutcome::Events);
                }
                tokio::task::yield_now().await;
            }
            130..170 => {
                ended = reader.read(events_max).await;
                assert!(ended.is_some() || reader.received == expected[index]);
            }
            170..185 => resume_after = Some(reader.watcher.position()),
            // The connection broke, and lost the last few events.
            _ => {
                let kept = reader.received.len().saturating_sub(rng.random_range(0..5));
                reader.received.truncate(kept);
                let last_id = reader.received.last().and_then(|last| last.split(' ').next());
                resume_after = Some(last_id.unwrap_or("0").parse().unwrap());
            }
        }
        let reader = &mut readers[index];
        assert!(expected[index].starts_with(&reader.received), "{:?}", ranges[index]);
        if let Some(ended) = ended {
            assert_eq!(ended, WatchOutcome::Overflow);
            assert!(reader.watcher.position().last_complete_revision() < compacted);
            resume_after = Some(reader.watcher.position());
        }
        if let Some(after) = resume_after {
            let watch = |after| node.watches.watch(ranges[index].clone(), after);
            reader.watcher = watch(Some(after)).unwrap_or_else(|oldest| {
                // The client reads the current state and starts over.
                assert!(oldest == compacted && after.last_complete_revision() < oldest);
                reader.received.clone_from(&expected[index]);
                watch(None).unwrap()
            });
        }
    }
    drop(readers);
    node.assert_no_watchers();
}

#[tokio::test]
async fn large_delete_keeps_few_events_and_wakes_exactly_its_watchers() {
    let mut node = Node::new();
    for number in 0..30_000 {
        node.apply(&Op::put(format!("k/{number:05}"), ""));
    }
    let mut readers = Vec::new();
    for key in ["k/00000", "k/12345", "k/29999"] {
        readers.push((key, node.waiting_reader(key).await));
    }
    let (mut all, unrelated) = (node.waiting_reader("k/").await, node.waiting_reader("k/1x").await);
    node.apply(&Op::DeletePrefix { prefix: "k/".into() });
    assert_eq!(unrelated.take_wakeups(), 0);
    for (key, mut reader) in readers {
        assert_eq!(reader.take_wakeups(), 1);
        assert_eq!(reader.next_events().await, [format!("30001 {key}")]);
    }
    assert_eq!(all.read(1000).await, None);
    assert_eq!(all.received.len(), 30_000);
    assert_eq!(node.state.history.deletions.len(), 30_000);
}
