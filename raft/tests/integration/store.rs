//! In-process tests of a single-node store: durability across restarts, limits and watches.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::path::Path;
use std::sync::Arc;

use hearth_raft::{
    EventId, Op, OpenError, Reply, Store, StoreOptions, WatchError, WatchOutcome, WriteError,
};
use prometheus::Registry;
use tempfile::TempDir;
use tokio::net::TcpListener;

use crate::setup::{close, single_node_options};

fn options(dir: &Path, peer: String) -> StoreOptions {
    StoreOptions {
        data_bytes_max: 1000,
        ..single_node_options(&dir.join("data"), peer)
    }
}

async fn open(dir: &Path) -> Result<(Store, Registry), OpenError> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let options = options(dir, listener.local_addr().unwrap().to_string());
    let registry = Registry::new();
    Ok((Store::open(options, listener, &registry).await?, registry))
}

fn put(key: &str, value_bytes: usize) -> Op {
    Op::Put {
        key: key.into(),
        value: vec![b'x'; value_bytes].into(),
        content_type: String::new(),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_closing() {
    let dir = TempDir::new().unwrap();
    let mut written = 0;
    for round in 0..4 {
        let (store, _) = open(dir.path()).await.unwrap();
        let view = store.linearizable_view().await.unwrap();
        assert_eq!(
            view.ages.get("n").map_or(0, |list| list.len()),
            written,
            "round {round}"
        );
        for _ in 0..23 {
            let age = Op::AgeAppend {
                name: "n".into(),
                age: u8::try_from(written).unwrap(),
            };
            store.write(&age).await.unwrap();
            written += 1;
        }
        let ages = store.linearizable_view().await.unwrap();
        let ages: Vec<_> = ages
            .ages
            .get("n")
            .unwrap()
            .iter()
            .map(usize::from)
            .collect();
        assert_eq!(ages, (0..written).collect::<Vec<_>>());
        close(store).await;
    }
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
        WriteError::Rejected(hearth_raft::Rejection::QuotaExceeded(1000))
    );
    let smaller = store.write(&put("a", 300)).await.unwrap();
    assert_eq!(smaller.reply, Reply::Written { created: false });
    let deleted = store.write(&Op::Delete { key: "b".into() }).await.unwrap();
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
    let purged = |store: &Store| {
        store.refresh_metrics();
        let families = registry.gather();
        let family = families
            .iter()
            .find(|family| family.name() == "hearth_raft_purged_index")
            .unwrap();
        family.get_metric()[0].get_gauge().get_value()
    };
    let mut writes = 0;
    while purged(&store) < 300.0 {
        store
            .write(&put(&format!("k{}", writes % 7), writes % 50))
            .await
            .unwrap();
        writes += 1;
        assert!(writes < 100_000, "the log was not purged");
    }
    let before = store.linearizable_view().await.unwrap();
    close(store).await;
    let (store, _) = open(dir.path()).await.unwrap();
    let after = store.linearizable_view().await.unwrap();
    assert!(before.keys.iter().eq(after.keys.iter()));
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
    let mut watcher = store.watch("k", Some(EventId::end_of(0))).await.unwrap();
    let reader_store = Arc::clone(&store);
    let reader = tokio::spawn(async move {
        let mut received = 0;
        while received < PUTS {
            let mut events = VecDeque::new();
            let watched = poll_fn(|cx| watcher.poll_events(cx, 10, &mut events)).await;
            assert_eq!(watched, WatchOutcome::Events);
            for event in events {
                let (view, _) = reader_store.local_view().unwrap();
                let read_revision = view
                    .keys
                    .get(&event.key)
                    .map_or(0, |record| record.revision);
                assert!(
                    read_revision >= event.id.revision(),
                    "received {event:?} but read revision {read_revision}"
                );
                received += 1;
            }
        }
    });
    for number in 0..PUTS {
        store
            .write(&put(&format!("k{}", number % 3), 10))
            .await
            .unwrap();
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
    let (watched, put_b) = tokio::join!(store.watch("", Some(future_id)), store.write(&second));
    assert_eq!(put_b.unwrap().revision, written.revision + 1);
    let mut watcher = watched.unwrap();
    store.write(&put("c", 10)).await.unwrap();
    let mut events = VecDeque::new();
    poll_fn(|cx| watcher.poll_events(cx, 10, &mut events)).await;
    assert_eq!(
        events
            .iter()
            .map(|event| event.key.as_str())
            .collect::<Vec<_>>(),
        ["c"]
    );
    drop(watcher);
    close(store).await;

    // Shutdown wrote a checkpoint, and the history now starts there.
    let (store, _) = open(dir.path()).await.unwrap();
    let error = store
        .watch("", Some(EventId::end_of(written.revision)))
        .await
        .err()
        .unwrap();
    let WatchError::Compacted { oldest, .. } = error else {
        panic!("{error}")
    };
    assert!(oldest > written.revision, "{oldest}");
    let mut watcher = store
        .watch("", Some(EventId::end_of(oldest)))
        .await
        .unwrap();
    store.stop_watchers();
    let outcome = poll_fn(|cx| watcher.poll_events(cx, 10, &mut events)).await;
    assert_eq!(outcome, WatchOutcome::Stopped);
    drop(watcher);
    close(store).await;
}
