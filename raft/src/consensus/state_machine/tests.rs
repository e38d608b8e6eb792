use std::assert_matches;

use hearthdb_state::command::op::{Attachment, Op, TxnOp};
use hearthdb_state::types::raft::{Entry, LogId, SnapshotMeta};
use hearthdb_storage::quarantine::Divergence;
use openraft::RaftSnapshotBuilder;
use openraft::storage::RaftStateMachine;

use super::storage_tests::open_storage;
use super::*;
use crate::consensus::snapshot_data::SnapshotData;
use crate::consensus::write_cost;
use crate::testing::fixtures::{apply, plain, put, put_with_ttl, txn_of};

/// Updates the state the same way as an applied batch.
fn apply_put(handle: &StateHandle, index: u64) {
    let mut slot = handle.lock().unwrap();
    apply(slot.state_mut().unwrap(), index, put("k", b"v"));
    handle.publish_slot(&slot);
}

/// Applies a batch and returns whether it published a view.
fn batch_publishes_view(handle: &StateHandle, index: u64) -> bool {
    apply_put(handle, index);
    handle.latest_view().is_some()
}

#[test]
fn publishes_views_only_for_readers() {
    let handle = StateHandle::new(Arc::new(State::default()));
    assert!(!batch_publishes_view(&handle, 1));
    assert_eq!(handle.view().unwrap().applied_index(), 1);
    assert!(batch_publishes_view(&handle, 2));
    assert!(!batch_publishes_view(&handle, 3));
    // The store's own periodic queries must not request a view.
    assert_eq!(handle.applied_index(), 3);
    assert_eq!(handle.next_expiry_ms(), u64::MAX);
    assert_eq!(handle.clock_ms(), 1003);
    assert!(handle.data_bytes() > 0);
    assert_eq!(handle.with_state(State::applied_index), Some(3));
    assert!(!batch_publishes_view(&handle, 4));
    assert_eq!(handle.view().unwrap().applied_index(), 4);
}

#[test]
fn only_frequent_readers_make_a_batch_copy_the_trees() {
    let handle = StateHandle::new(Arc::new(State::default()));
    apply_put(&handle, 1);
    assert_eq!(handle.peek(State::applied_index), Some(1));
    assert!(!batch_publishes_view(&handle, 2));
    for (readers, is_kept) in [(1, false), (3, true), (2, false)] {
        (0..readers).for_each(|_| drop(handle.view()));
        handle.withdraw_rare_view();
        assert_eq!(handle.latest_view().is_some(), is_kept, "{readers} readers");
    }
}

/// The read index is the leader's applied index, and any client that has seen a view may request
/// it. The index must therefore never lag a view that was handed out, and a view must never lag the
/// index.
#[test]
fn applied_index_and_views_stay_consistent() {
    const ENTRIES: u64 = 100_000;
    let handle = StateHandle::new(Arc::new(State::default()));
    std::thread::scope(|scope| {
        scope.spawn(|| (1..=ENTRIES).for_each(|index| apply_put(&handle, index)));
        let mut index = 0;
        while index < ENTRIES {
            let view = handle.view().unwrap();
            assert!(
                view.applied_index() >= index,
                "the view at index {} lags applied index {index}",
                view.applied_index()
            );
            index = handle.applied_index();
            assert!(
                index >= view.applied_index(),
                "applied index {index} lags the view at index {}",
                view.applied_index()
            );
        }
    });
}

/// Applies each operation as the entry at its log index, which is also the time in seconds.
async fn apply_ops(machine: &mut StateMachine, ops: impl Iterator<Item = (u64, Op)> + Send) {
    let entries = ops.map(|(index, op)| {
        let log_id = LogId::new_term_index(1, index);
        let payload = EntryPayload::Normal(plain(&op).with_clock(index * 1000).into());
        Ok((Entry { log_id, payload }, None))
    });
    machine.apply(futures_util::stream::iter(entries)).await.unwrap();
}

async fn apply_entries(machine: &mut StateMachine, indexes: std::ops::RangeInclusive<u64>) {
    apply_ops(machine, indexes.map(|index| (index, put(&format!("k{index}"), b"v")))).await;
}

async fn checkpoint(machine: &mut StateMachine) -> io::Result<SnapshotMeta> {
    let mut builder = machine.get_snapshot_builder().await;
    Ok(builder.build_snapshot().await?.meta)
}

#[tokio::test]
async fn small_commands_with_large_changes_are_applied_in_steps() {
    const VALUE_BYTES: usize = 1 << 20;
    let dir = tempfile::TempDir::new().unwrap();
    let mut machine = open_storage(dir.path()).1;
    let rewrite = txn_of([TxnOp::Set {
        key: "k".into(),
        value: None,
        session: Attachment::Detached,
        return_previous: false,
    }]);
    let estimate = write_cost::change_bytes(&rewrite, &machine.handle);
    assert!(estimate >= VALUE_BYTES, "{estimate}");
    let ops = [put("k", &vec![7; VALUE_BYTES])].into_iter().chain(vec![rewrite; 15]);
    apply_ops(&mut machine, (1..).zip(ops)).await;
    assert_eq!(machine.handle.applied_index(), 16);
    assert!(machine.metrics.apply_batch_entries.get_sample_count() >= 4);
    // This schedules the checkpoints, and so limits what a restart replays.
    assert!(machine.handle.applied_bytes() > 16 * VALUE_BYTES as u64);

    apply_entries(&mut machine, 17..=116).await;
    let delete = |prefix: &str| {
        let prefix = prefix.into();
        write_cost::change_bytes(&Op::DeletePrefix { prefix }, &machine.handle)
    };
    assert_eq!(delete("k"), 101 * delete("k17"));
}

/// openraft purges the log up to the snapshot that it is given during startup, so the snapshot must
/// exclude entries that were replayed but not checkpointed.
#[tokio::test]
async fn snapshot_is_last_checkpoint() {
    let dir = tempfile::TempDir::new().unwrap();
    let mut first = open_storage(dir.path()).1;
    assert!(first.get_current_snapshot().await.unwrap().is_none());
    apply_entries(&mut first, 1..=2).await;
    let built = checkpoint(&mut first).await.unwrap();
    assert_eq!(built.last_log_id, Some(LogId::new_term_index(1, 2)));
    apply_entries(&mut first, 3..=3).await;
    drop(first);

    let mut second = open_storage(dir.path()).1;
    apply_entries(&mut second, 3..=4).await;
    let checkpoint = second.get_current_snapshot().await.unwrap().unwrap();
    assert_eq!(checkpoint.meta, built);
    assert_matches!(checkpoint.snapshot, SnapshotData::Outgoing(_));
    assert!(second.install_snapshot(&checkpoint.meta, checkpoint.snapshot).await.is_err());
    assert_eq!(second.handle.applied_index(), 4);

    let cause = Divergence::State { index: 4, local_hash: 1, majority_hash: 2 };
    second.handle.quarantine().enter(cause);
    let quarantined = second.get_current_snapshot().await.unwrap().unwrap();
    assert_eq!(quarantined.meta, built);
    assert_matches!(quarantined.snapshot, SnapshotData::OnDisk);
}

/// A panic while applying leaves a partially applied entry, which must be neither written to disk
/// nor sent to a peer.
#[tokio::test]
async fn partially_applied_state_is_not_persisted_or_sent() {
    let dir = tempfile::TempDir::new().unwrap();
    let mut machine = open_storage(dir.path()).1;
    apply_entries(&mut machine, 1..=2).await;
    checkpoint(&mut machine).await.unwrap();
    let handle = machine.handle.clone();
    let panicking = std::thread::spawn(move || {
        let mut slot = handle.lock().unwrap();
        apply(slot.state_mut().unwrap(), 3, put("k", b"half"));
        panic!("deliberate panic");
    });
    panicking.join().unwrap_err();
    assert!(machine.handle.freeze().is_err());
    assert!(checkpoint(&mut machine).await.is_err());
    let snapshot = machine.get_current_snapshot().await.unwrap().unwrap();
    assert_eq!(snapshot.meta.last_log_id, Some(LogId::new_term_index(1, 2)));
    assert_eq!(machine.checkpoints.last_position().index(), 2);
}

/// An overwritten value must not stay in memory just because it was once read or checkpointed.
#[tokio::test]
async fn frees_overwritten_values() {
    let dir = tempfile::TempDir::new().unwrap();
    let mut machine = open_storage(dir.path()).1;
    apply_entries(&mut machine, 1..=2).await;
    let record = machine.handle.view().unwrap().get("k1").unwrap().clone();
    checkpoint(&mut machine).await.unwrap();
    for index in 3..=4 {
        apply_ops(&mut machine, std::iter::once((index, Op::delete("k1")))).await;
    }
    assert_eq!(record.ref_count(), 1, "only this test should hold a reference");
}

/// Entries replayed at startup were already counted by the previous process.
#[tokio::test]
async fn counts_expired_keys_once() {
    let dir = tempfile::TempDir::new().unwrap();
    let mut machine = open_storage(dir.path()).1;
    let ops = [put_with_ttl("k", 1), Op::Expire { keys_max: 10 }];
    let mut counted = Vec::new();
    for (index, op) in (1..=4).zip(ops.into_iter().cycle()) {
        apply_ops(&mut machine, std::iter::once((index, op))).await;
        counted.push(machine.metrics.expired_keys.get());
        if index == 2 {
            machine.handle.mark_started();
        }
    }
    assert_eq!(counted, [0, 0, 0, 1]);
}
