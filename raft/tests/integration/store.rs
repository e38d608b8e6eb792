//! In-process tests of a store: durability across restarts, limits, history and watches.

use std::assert_matches;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::path::Path;
use std::sync::Arc;

use futures_util::future::try_join_all;
use hearthdb_raft::{OpenError, RaftStore, StoreOptions, WatchError, WriteError};
use hearthdb_state::command::key::KeyRange;
use hearthdb_state::command::op::{Op, Txn, TxnOp};
use hearthdb_state::command::reply::Reply;
use hearthdb_state::mvcc::range::RangeRequest;
use hearthdb_state::state::event::EventId;
use hearthdb_state::state::indexes::query::IndexState;
use hearthdb_state::types::member::MemberRole;
use hearthdb_state::watch::watcher::{WatchOutcome, Watcher};
use prometheus::Registry;
use tempfile::TempDir;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::setup::{TIMEOUT, close, listen, metric, single_node_options, wait_until};

/// Opens a single-node store with a data limit of 1000 bytes.
async fn open(dir: &Path) -> Result<(RaftStore, Registry), OpenError> {
    open_with(dir, |options| options.data_bytes_max = 1000).await
}

async fn open_with(
    dir: &Path,
    configure: impl FnOnce(&mut StoreOptions),
) -> Result<(RaftStore, Registry), OpenError> {
    let (listener, address) = listen().await;
    let mut options = single_node_options(&dir.join("data"), address);
    configure(&mut options);
    let registry = Registry::new();
    Ok((RaftStore::open(options, listener, &registry).await?, registry))
}

fn put(key: &str, value_bytes: usize) -> Op {
    Op::put(key, vec![b'x'; value_bytes])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_closing() {
    let dir = TempDir::new().unwrap();
    let mut written = 0;
    for round in 0..4 {
        let (store, _) = open(dir.path()).await.unwrap();
        let view = store.linearizable_view().await.unwrap();
        assert_eq!(view.ages.get("n").map_or(0, |list| list.len()), written, "round {round}");
        for _ in 0..23 {
            let age = Op::AgeAppend { name: "n".into(), age: u8::try_from(written).unwrap() };
            store.write(&age).await.unwrap();
            written += 1;
        }
        let ages = store.linearizable_view().await.unwrap();
        let ages: Vec<_> = ages.ages.get("n").unwrap().iter().map(usize::from).collect();
        assert_eq!(ages, (0..written).collect::<Vec<_>>());
        close(store).await;
    }
}

/// With one thread, both deletes reach the leader before it proposes the first.
#[tokio::test]
async fn only_one_large_delete_is_in_progress() {
    let dir = TempDir::new().unwrap();
    let limits = |options: &mut StoreOptions| options.data_bytes_max = 1 << 30;
    let (store, _) = open_with(dir.path(), limits).await.unwrap();
    let prefixes = ["a", "b"];
    for prefix in prefixes {
        let keys = Vec::from_iter((0..600).map(|number| format!("{prefix}{number:016000}")));
        for keys in keys.chunks(50) {
            let puts = Vec::from_iter(keys.iter().map(|key| put(key, 0)));
            try_join_all(puts.iter().map(|put| store.write(put))).await.unwrap();
        }
    }
    let [first, second] = prefixes.map(|prefix| Op::DeletePrefix { prefix: prefix.into() });
    let small = Op::DeletePrefix { prefix: "c".into() };
    let results = tokio::join!(store.write(&first), store.write(&second), store.write(&small));
    let errors = (results.0.err(), results.1.err(), results.2.err());
    assert_eq!(errors, (None, Some(WriteError::Overloaded), None));
    store.write(&second).await.unwrap();
    close(store).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_limit_rejects_only_growth() {
    let dir = TempDir::new().unwrap();
    let (store, _) = open(dir.path()).await.unwrap();
    store.write(&put("a", 400)).await.unwrap();
    store.write(&put("b", 400)).await.unwrap();
    let full = store.write(&put("c", 400)).await.unwrap_err();
    assert_eq!(
        full,
        WriteError::Rejected(hearthdb_state::command::reply::Rejection::QuotaExceeded(1000))
    );
    let smaller = store.write(&put("a", 300)).await.unwrap();
    assert_eq!(smaller.reply, Reply::Written { created: false });
    let deleted = store.write(&Op::delete("b")).await.unwrap();
    assert_eq!(deleted.reply, Reply::Deleted { existed: true });
    store.write(&put("c", 400)).await.unwrap();
    assert!(deleted.revision > smaller.revision);
    close(store).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_directory_in_use() {
    let dir = TempDir::new().unwrap();
    let (store, _) = open(dir.path()).await.unwrap();
    let error = open(dir.path()).await.err().unwrap().to_string();
    assert!(error.contains("in use by another process"), "{error}");
    close(store).await;
}

/// The log is purged after checkpoints, and the complete state is recovered from the checkpoint and
/// the remaining log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn purges_log_after_checkpoint() {
    let dir = TempDir::new().unwrap();
    let (store, registry) = open(dir.path()).await.unwrap();
    let mut writes = 0;
    while metric(&store, &registry, "hearth_raft_purged_index") < 300.0 {
        store.write(&put(&format!("k{}", writes % 7), writes % 50)).await.unwrap();
        writes += 1;
        assert!(writes < 100_000, "the log was not purged");
    }
    let before = store.linearizable_view().await.unwrap();
    close(store).await;
    let (store, _) = open(dir.path()).await.unwrap();
    let after = store.linearizable_view().await.unwrap();
    assert!(before.keys.iter().eq(after.keys.iter()));
    assert_eq!(before.revision(), after.revision());
    assert_eq!(before.data_bytes, after.data_bytes);
    close(store).await;
}

/// A change is visible to readers by the time its event is delivered, even to a local read that
/// does not contact the leader.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn change_is_readable_when_its_event_arrives() {
    const PUTS: usize = 500;
    let dir = TempDir::new().unwrap();
    let store = Arc::new(open(dir.path()).await.unwrap().0);
    let mut watcher = store.watch(KeyRange::prefix("k"), Some(EventId::end_of(0))).await.unwrap();
    let reader_store = Arc::clone(&store);
    let reader = tokio::spawn(async move {
        let mut received = 0;
        while received < PUTS {
            let mut events = VecDeque::new();
            let watched = poll_fn(|cx| watcher.poll_events(cx, 10, &mut events)).await;
            assert_eq!(watched, WatchOutcome::Events);
            for event in events {
                let (view, _) = reader_store.local_view().unwrap();
                let read_revision = view.keys.get(&event.key).map_or(0, |record| record.revision);
                assert!(
                    read_revision >= event.id.revision(),
                    "received {event:?} but read revision {read_revision}"
                );
                received += 1;
            }
        }
    });
    for number in 0..PUTS {
        store.write(&put(&format!("k{}", number % 3), 10)).await.unwrap();
    }
    reader.await.unwrap();
    close(Arc::into_inner(store).unwrap()).await;
}

/// A watch waits for a revision that is not yet applied, and rejects one that has been compacted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_waits_for_future_revision_and_rejects_compacted_one() {
    let dir = TempDir::new().unwrap();
    let (store, _) = open(dir.path()).await.unwrap();
    let written = store.write(&put("a", 10)).await.unwrap();
    let future_id = EventId::end_of(written.revision + 1);
    let second = put("b", 10);
    let (watched, put_b) =
        tokio::join!(store.watch(KeyRange::all(), Some(future_id)), store.write(&second));
    assert_eq!(put_b.unwrap().revision, written.revision + 1);
    let mut watcher = watched.unwrap();
    store.write(&put("c", 10)).await.unwrap();
    let mut events = VecDeque::new();
    poll_fn(|cx| watcher.poll_events(cx, 10, &mut events)).await;
    assert_eq!(events.iter().map(|event| event.key.to_string()).collect::<Vec<_>>(), ["c"]);
    drop(watcher);

    let revision = store.revision();
    store.write(&Op::compact(revision)).await.unwrap();
    let error =
        store.watch(KeyRange::all(), Some(EventId::end_of(written.revision))).await.err().unwrap();
    let WatchError::Compacted { oldest, .. } = error else { panic!("{error}") };
    assert_eq!(oldest, revision);
    let mut watcher = store.watch(KeyRange::all(), Some(EventId::end_of(oldest))).await.unwrap();
    store.stop_watchers();
    events.clear();
    let outcome = poll_fn(|cx| watcher.poll_events(cx, 10, &mut events)).await;
    assert_eq!(outcome, WatchOutcome::Stopped);
    drop(watcher);
    close(store).await;
}

/// Concurrent writes share log entries, but each has its own revision and result.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batched_writes_have_their_own_revisions() {
    let dir = TempDir::new().unwrap();
    let (store, _) = open_with(dir.path(), |_| {}).await.unwrap();
    let first = store.write(&put("first", 1)).await.unwrap().revision;
    let first_index = store.applied_index();
    let ops: Vec<Op> = (0..50).map(|key| put(&format!("k{key}"), 1)).collect();
    let written = futures_util::future::join_all(ops.iter().map(|op| store.write(op))).await;
    let view = store.linearizable_view().await.unwrap();
    for (key, written) in written.into_iter().enumerate() {
        let record = view.get(format!("k{key}")).unwrap();
        assert_eq!(written.unwrap().revision, record.revision);
    }
    assert_eq!(view.revision(), first + 50);
    assert!(store.applied_index() < first_index + 50);
    close(store).await;
}

/// The retained log is limited in bytes, however few entries it has.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retained_log_is_bounded_in_bytes() {
    const MIB: u32 = 1 << 20;
    let dir = TempDir::new().unwrap();
    let opened = open_with(dir.path(), |options| {
        options.data_bytes_max = 1 << 30;
        options.log_keep_bytes = u64::from(4 * MIB);
    });
    let (store, registry) = opened.await.unwrap();
    for _ in 0..72 {
        store.write(&put("k", MIB as usize)).await.unwrap();
    }
    // Three of these entries fit. No further write is needed to purge the others.
    let expected = f64::from(u32::try_from(store.applied_index() - 3).unwrap());
    wait_until("the log is purged", async || {
        metric(&store, &registry, "hearth_raft_purged_index") >= expected
            && metric(&store, &registry, "hearth_raft_log_bytes") < f64::from(16 * MIB)
    })
    .await;
    assert!(metric(&store, &registry, "hearth_raft_purged_index") <= expected);
    close(store).await;
}

/// The revision of each change of the key `k`, with the size of its value unless it was deleted.
type KeyHistory = Vec<(u64, Option<usize>)>;

/// Changes `k` 30 times: inline values, values in value files, and deletions.
async fn write_history(store: &RaftStore) -> KeyHistory {
    let mut history = Vec::new();
    for round in 0..10 {
        for size in [Some(10 + round), Some(2000 + round), None] {
            let op = size.map_or(Op::delete("k"), |size| put("k", size));
            history.push((store.write(&op).await.unwrap().revision, size));
        }
    }
    history
}

/// Checks that `watcher` delivers `history`, and that a read at each of its revisions agrees.
async fn assert_history(store: &RaftStore, watcher: &mut Watcher, history: &KeyHistory) {
    let mut events = VecDeque::new();
    while events.len() < history.len() {
        let mut more = VecDeque::new();
        let watched = poll_fn(|cx| watcher.poll_events(cx, 10, &mut more));
        let outcome = tokio::time::timeout(TIMEOUT, watched).await.unwrap();
        assert_eq!(outcome, WatchOutcome::Events);
        events.extend(more);
    }
    assert_eq!(events.len(), history.len());
    let mut previous_size = None;
    for (event, &(revision, size)) in events.iter().zip(history) {
        assert_eq!(event.id.revision(), revision);
        let previous = event.previous.as_ref();
        assert_eq!(previous.map(|record| record.value_bytes()), previous_size);
        previous_size = size;

        let request =
            RangeRequest { revision: Some(revision), ..RangeRequest::new(KeyRange::single("k")) };
        let view = store.linearizable_view().await.unwrap();
        let page = store.range(view, request).await.unwrap();
        let records = Vec::from_iter(page.records.into_iter().map(|(_, record)| record));
        let expected: Vec<_> = size.iter().map(|size| vec![b'x'; *size]).collect();
        assert_eq!(store.read_values(&records, true).await.unwrap(), expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_survives_restart() {
    let dir = TempDir::new().unwrap();
    let mut history = Vec::new();
    for _ in 0..3 {
        let (store, _) = open_with(dir.path(), |_| {}).await.unwrap();
        history.extend(write_history(&store).await);
        let start = EventId::end_of(history[0].0 - 1);
        let mut watcher = store.watch(KeyRange::all(), Some(start)).await.unwrap();
        assert_history(&store, &mut watcher, &history).await;
        drop(watcher);
        close(store).await;
    }
}

/// Forwards connections from `listener` to `target` while `is_connected` is true.
async fn proxy(listener: TcpListener, target: String, mut is_connected: watch::Receiver<bool>) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            Ok(()) = is_connected.changed() => connections.abort_all(),
            accepted = listener.accept() => if *is_connected.borrow() {
                let (mut inbound, target) = (accepted.unwrap().0, target.clone());
                connections.spawn(async move {
                    let mut outbound = TcpStream::connect(target).await?;
                    tokio::io::copy_bidirectional(&mut inbound, &mut outbound).await
                });
            },
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn history_and_open_watcher_survive_snapshot_install() {
    let dirs = [TempDir::new().unwrap(), TempDir::new().unwrap()];
    let mut leader_address = String::new();
    let opened = open_with(dirs[0].path(), |options| {
        leader_address.clone_from(&options.initial_cluster[0].peer);
        options.peer_advertise.clone_from(&leader_address);
        options.checkpoint_commands = 1;
        (options.log_keep_bytes, options.log_catch_up_bytes) = (0, 0);
    });
    let (leader, leader_registry) = opened.await.unwrap();
    let (is_connected, proxy_switch) = watch::channel(true);
    let proxy_listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let opened = open_with(dirs[1].path(), |options| {
        options.name = "n2".into();
        options.members.role = MemberRole::Learner;
        options.join = vec![leader_address];
        options.peer_advertise = proxy_listener.local_addr().unwrap().to_string();
        // A node ends its watches if it is cut off for several election timeouts.
        options.election_timeout_max = TIMEOUT;
        let address = options.initial_cluster.remove(0).peer;
        tokio::spawn(proxy(proxy_listener, address, proxy_switch));
    });
    let (learner, learner_registry) = opened.await.unwrap();
    let installs = || {
        let name = "hearth_raft_snapshot_installs_total";
        metric(&learner, &learner_registry, name)
    };

    let mut history = write_history(&leader).await;
    let start = Some(EventId::end_of(history[0].0 - 1));
    learner.linearizable_view().await.unwrap();
    let mut watcher = learner.watch(KeyRange::all(), start).await.unwrap();
    assert_history(&learner, &mut watcher, &history).await;

    let installs_before = installs();
    is_connected.send_replace(false);
    let missed = write_history(&leader).await;
    let last_index = f64::from(u32::try_from(leader.applied_index()).unwrap());
    wait_until("the leader purges its log", async || {
        metric(&leader, &leader_registry, "hearth_raft_purged_index") >= last_index
    })
    .await;
    is_connected.send_replace(true);
    wait_until("a snapshot is installed", async || installs() > installs_before).await;
    assert_history(&learner, &mut watcher, &missed).await;
    let later = write_history(&leader).await;
    assert_history(&learner, &mut watcher, &later).await;

    history.extend(missed.into_iter().chain(later));
    let mut new_watcher = learner.watch(KeyRange::all(), start).await.unwrap();
    assert_history(&learner, &mut new_watcher, &history).await;
    drop((watcher, new_watcher));
    close(learner).await;
    close(leader).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn memory_quota_applies_to_the_first_write() {
    let dir = TempDir::new().unwrap();
    let (store, _) = open_with(dir.path(), |it| it.memory_bytes_max = 100).await.unwrap();
    assert_matches!(store.write(&put("key", 200)).await, Err(WriteError::MemoryFull { .. }));
    close(store).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn index_is_built_only_if_it_fits_in_memory() {
    const NAME: &str = "t/:unique:a";
    let dir = TempDir::new().unwrap();
    let (store, _) = open_with(dir.path(), |it| it.memory_bytes_max = 600_000).await.unwrap();
    let json = |n| format!(r#"{{"a":"{n:500}"}}{:20}"#, "");
    for batch in 0..10 {
        let then = (0..120).map(|n| TxnOp::PutKeepingExpiry {
            key: format!("t/{batch}/{n}").into(),
            value: json(120 * batch + n).into(),
            content_type: String::new(),
        });
        store.write(&Op::Txn(Txn { then: then.collect(), ..Txn::default() })).await.unwrap();
    }
    let status =
        async |store: &RaftStore| store.linearizable_view().await.unwrap().index_status(NAME);
    let build = async |store: &RaftStore| {
        store.write(&Op::CreateIndex { name: NAME.into() }).await.unwrap();
        wait_until("the build", async || {
            status(store).await.unwrap().state != IndexState::Building
        })
        .await;
        status(store).await.map(|status| (status.state, status.entries)).unwrap()
    };
    let failed = build(&store).await;
    assert_matches!(&failed, (IndexState::Failed(it), 0) if it.contains("memory"));
    close(store).await;

    let (store, _) = open_with(dir.path(), |_| ()).await.unwrap();
    assert_eq!(build(&store).await, (IndexState::Ready, 1200));
    assert_matches!(store.write(&Op::put("t/", json(7))).await, Err(WriteError::Index(_)));
    close(store).await;

    let full = |it: &mut StoreOptions| (it.data_bytes_max, it.memory_bytes_max) = (1000, 1000);
    let (store, _) = open_with(dir.path(), full).await.unwrap();
    store.write(&Op::CreateIndex { name: "empty/:by:a".into() }).await.unwrap();
    store.write(&Op::DropIndex { name: NAME.into() }).await.unwrap();
    wait_until("the drop", async || status(&store).await.is_none()).await;
    close(store).await;
}
