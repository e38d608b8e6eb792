use std::path::Path;

use super::*;
use crate::command::Command;
use crate::command::op::Op;
use crate::consensus::types::Entry;
use crate::state::history::HistoryLimits;
use crate::state::tests::{apply, put};

/// Changes the state as a batch does.
fn write(published: &Published, index: u64) {
    let mut state = published.lock().unwrap();
    apply(&mut state, index, put("k", b"v"));
    published.applied(&state);
}

/// Whether the next batch publishes a view.
fn is_published(published: &Published, index: u64) -> bool {
    write(published, index);
    published.newest().is_some()
}

#[test]
fn only_who_reads_has_views_published() {
    let published = Published::new(Arc::new(State::default()));
    assert!(!is_published(&published, 1));
    assert_eq!(published.view().revision(), 1);
    assert!(is_published(&published, 2));
    assert!(!is_published(&published, 3));
    // What the store asks again and again by itself.
    assert_eq!(published.applied_index(), 3);
    assert_eq!(published.due_ms(), u64::MAX);
    assert_eq!(published.clock_ms(), 1003);
    assert!(published.data_bytes() > 0);
    assert_eq!(published.look(State::revision), 3);
    assert!(!is_published(&published, 4));
    assert_eq!(published.view().revision(), 4);
}

/// A read index is what the leader has applied, and whoever saw a view may ask for one. So the index is never behind a
/// view that was handed out, nor a view behind the index.
#[test]
fn the_index_and_the_views_never_contradict_each_other() {
    const ENTRIES: u64 = 100_000;
    let published = Published::new(Arc::new(State::default()));
    std::thread::scope(|scope| {
        scope.spawn(|| (1..=ENTRIES).for_each(|index| write(&published, index)));
        let mut index = 0;
        while index < ENTRIES {
            let view = published.view();
            assert!(view.revision() >= index, "a view at {} after {index} was applied", view.revision());
            index = published.applied_index();
            assert!(index >= view.revision(), "{index} is applied, and a view is at {}", view.revision());
        }
    });
}

fn machine(dir: &Path) -> StateMachine {
    let metrics = StateMetrics::register(&prometheus::Registry::new()).unwrap();
    Checkpoints::create(dir).unwrap();
    let (checkpoints, view) = Checkpoints::open(
        dir,
        metrics.checkpoint_duration_seconds.clone(),
        metrics.checkpoint_written_unix_seconds.clone(),
    )
    .unwrap();
    let published = Published::new(view);
    let limits = HistoryLimits { events_max: 1, bytes_max: 1000, backlog_bytes_max: 0 };
    let watches = Watches::new(limits, published.applied_index());
    StateMachine::new(published, Arc::new(checkpoints), watches, metrics, None)
}

async fn apply_entries(machine: &mut StateMachine, indexes: std::ops::RangeInclusive<u64>) {
    let entries = indexes.map(|index| {
        let command = Command::encode(&put(&format!("k{index}"), b"v")).unwrap().stamped(index);
        let log_id = LogId::new_term_index(1, index);
        Ok((Entry { log_id, payload: EntryPayload::Normal(command) }, None))
    });
    machine.apply(futures_util::stream::iter(entries)).await.unwrap();
}

/// openraft purges what it is told is in a snapshot (invariant 4). While it starts it must not hear of
/// what was only replayed; afterwards a follower gets the newest.
#[tokio::test]
async fn a_start_takes_only_what_is_at_rest_for_a_snapshot() {
    let dir = tempfile::TempDir::new().unwrap();
    let mut first = machine(dir.path());
    assert!(first.get_current_snapshot().await.unwrap().is_none());
    apply_entries(&mut first, 1..=2).await;
    let built = first.get_snapshot_builder().await.build_snapshot().await.unwrap();
    assert_eq!(built.meta.last_log_id, Some(LogId::new_term_index(1, 2)));
    apply_entries(&mut first, 3..=3).await;
    drop(first);

    let mut second = machine(dir.path());
    apply_entries(&mut second, 3..=4).await;
    let at_rest = second.get_current_snapshot().await.unwrap().unwrap();
    assert_eq!(at_rest.meta, built.meta);
    // It has no content that could be sent under that name, or be installed.
    assert!(at_rest.snapshot.view().is_none());
    assert!(second.install_snapshot(&at_rest.meta, at_rest.snapshot).await.is_err());
    assert_eq!(second.published.applied_index(), 4);

    second.published.started();
    let newest = second.get_current_snapshot().await.unwrap().unwrap();
    let view = Arc::clone(newest.snapshot.view().unwrap());
    assert_eq!((view.revision(), view.meta()), (4, newest.meta));
}

/// A panic within an entry leaves a half of it, which is neither written to disk nor sent to anybody.
#[tokio::test]
async fn what_is_half_applied_goes_nowhere() {
    let dir = tempfile::TempDir::new().unwrap();
    let mut machine = machine(dir.path());
    apply_entries(&mut machine, 1..=2).await;
    machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
    let published = machine.published.clone();
    let panicking = std::thread::spawn(move || {
        let mut state = published.lock().unwrap();
        apply(&mut state, 3, put("k", b"half"));
        panic!("on purpose");
    });
    panicking.join().unwrap_err();
    assert!(machine.published.freeze().is_err());
    assert!(machine.get_snapshot_builder().await.build_snapshot().await.is_err());
    assert!(machine.get_current_snapshot().await.is_err());
    assert_eq!(machine.checkpoints.last().revision(), 2);
}

/// What is overwritten must not stay in memory because somebody read it once, or because it was written
/// to disk.
#[tokio::test]
async fn overwritten_values_are_let_go_of() {
    let dir = tempfile::TempDir::new().unwrap();
    let mut machine = machine(dir.path());
    apply_entries(&mut machine, 1..=2).await;
    let record = machine.published.view().keys.get("k1").unwrap().clone();
    machine.get_snapshot_builder().await.build_snapshot().await.unwrap();
    let command = Command::encode(&Op::Delete { key: "k1".into() }).unwrap().stamped(3);
    for index in 3..=4 {
        let log_id = LogId::new_term_index(1, index);
        let entry = Entry { log_id, payload: EntryPayload::Normal(command.clone()) };
        machine.apply(futures_util::stream::iter([Ok((entry, None))])).await.unwrap();
    }
    assert_eq!(record.owners(), 1, "only this test has it");
}

/// What is applied again at a start was counted by the process before.
#[tokio::test]
async fn keys_that_expire_are_counted_once() {
    let dir = tempfile::TempDir::new().unwrap();
    let mut machine = machine(dir.path());
    let lasting_1_ms = Op::PutWith {
        key: "k".into(),
        value: Default::default(),
        content_type: Default::default(),
        ttl_ms: std::num::NonZeroU64::new(1),
        only_if: Default::default(),
    };
    let ops = [lasting_1_ms, Op::Expire { keys_max: 10 }].map(|op| Command::encode(&op).unwrap());
    let mut counted = Vec::new();
    for (index, command) in (1..=4).zip(ops.iter().cycle()) {
        let log_id = LogId::new_term_index(1, index);
        let payload = EntryPayload::Normal(command.clone().stamped(index * 1000));
        let entry = Ok((Entry { log_id, payload }, None));
        machine.apply(futures_util::stream::iter([entry])).await.unwrap();
        counted.push(machine.metrics.expired_keys.get());
        if index == 2 {
            machine.published.started();
        }
    }
    assert_eq!(counted, [0, 0, 0, 1]);
}
