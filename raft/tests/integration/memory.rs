//! A store that is full, and members that are short of memory.

use std::assert_matches;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use hearthdb_raft::{RaftStore, StoreOptions, WriteError};
use hearthdb_state::command::op::{Op, Txn, TxnOp};
use prometheus::Registry;
use tempfile::TempDir;

use crate::setup::{close, listen, single_node_options, wait_until};

/// Returns a store, and its address.
async fn open(dir: &TempDir, configure: impl FnOnce(&mut StoreOptions)) -> (RaftStore, String) {
    let (listener, address) = listen().await;
    let mut options = StoreOptions {
        peer_advertise: address.clone(),
        election_timeout_min: Duration::from_secs(5),
        election_timeout_max: Duration::from_secs(10),
        data_bytes_max: 1 << 30,
        checkpoint_commands: 1000,
        checkpoint_bytes: 1 << 30,
        ..single_node_options(&dir.path().join("data"), address.clone())
    };
    configure(&mut options);
    (RaftStore::open(options, listener, &Registry::new()).await.unwrap(), address)
}

/// Writes ranges of 100 rows, each of which counts 64 KiB if its values have 512 bytes.
async fn write_rows(
    store: &RaftStore,
    prefix: &str,
    ranges: Range<usize>,
    value_bytes: usize,
) -> Result<(), WriteError> {
    for range in ranges {
        let then = (0..100).map(|row| TxnOp::PutKeepingExpiry {
            key: format!("{prefix}/{range}/{row}").into(),
            value: vec![0; value_bytes].into(),
            content_type: String::new(),
        });
        store.write(&Op::Txn(Txn { then: then.collect(), ..Txn::default() })).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_store_accepts_values_that_move_into_memory() {
    let dir = TempDir::new().unwrap();
    let (store, _) = open(&dir, |options| options.memory_bytes_max = 50_000).await;
    assert_matches!(write_rows(&store, "a", 0..10, 600).await, Err(WriteError::MemoryFull { .. }));
    for value_bytes in [600, 500, 500] {
        write_rows(&store, "a", 0..3, value_bytes).await.unwrap();
    }
    assert_matches!(write_rows(&store, "b", 0..1, 0).await, Err(WriteError::MemoryFull { .. }));
    close(store).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn growth_is_refused_only_while_a_majority_is_short_of_memory() {
    let dirs = [(); 3].map(|()| TempDir::new().unwrap());
    let (leader, address) = open(&dirs[0], |options| options.memory_bytes_max = 8 << 20).await;
    let (mut followers, mut views) = (Vec::new(), Vec::new());
    for (dir, name) in dirs[1..].iter().zip(["n2", "n3"]) {
        let (follower, _) = open(dir, |options| {
            (options.name, options.join) = (name.into(), vec![address.clone()]);
            options.initial_cluster.clear();
            // The process is always near this limit.
            (options.memory_bytes_max, options.memory_limit_bytes) = (8 << 20, Some(1));
        })
        .await;
        // This keeps the follower from returning memory.
        views.push(follower.hold_view(Arc::default()));
        followers.push(follower);
    }
    let has_voters = async || leader.members().await.iter().filter(|it| it.is_voter).count() == 3;
    wait_until("all are voters", has_voters).await;

    // 7.5 MiB of gaps and 5 MiB of rows exceed the quota and its allowance.
    write_rows(&leader, "a", 0..120, 512).await.unwrap();
    leader.write(&Op::DeletePrefix { prefix: "a".into() }).await.unwrap();
    let refilled = write_rows(&leader, "b", 0..80, 512).await;
    assert_matches!(refilled, Ok(()) | Err(WriteError::MemoryFull { .. }));
    let can_grow = async || {
        leader.write(&Op::delete("new")).await.unwrap();
        let written = leader.write(&Op::put("new", "")).await;
        assert_matches!(written, Ok(_) | Err(WriteError::MemoryFull { .. }));
        written.is_ok()
    };
    wait_until("growth is refused", async || !can_grow().await).await;
    write_rows(&leader, "b", 0..1, 512).await.unwrap();
    followers[0].linearizable_view().await.unwrap();
    views.iter().for_each(|view| view.check().unwrap());

    views.pop();
    wait_until("one follower has returned its memory", can_grow).await;
    // The other one gives up its view before it applies many more writes.
    wait_until("the view is aborted", async || {
        write_rows(&leader, "b", 0..10, 512).await.unwrap();
        views[0].check().is_err()
    })
    .await;
    assert!(views[0].check().unwrap_err().to_string().contains("short of memory"));
    let hash = leader.linearizable_view().await.unwrap().hash;
    for follower in followers {
        assert_eq!(follower.linearizable_view().await.unwrap().hash, hash);
        close(follower).await;
    }
    leader.close(crate::setup::TIMEOUT).await.unwrap();
}
