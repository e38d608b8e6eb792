//! A store that is full, and members that are short of memory.

use std::assert_matches;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use hearthdb_raft::{RaftStore, StoreOptions, WriteError};
use hearthdb_state::command::key::KeyRange;
use hearthdb_state::command::op::{Op, Txn, TxnOp};
use prometheus::Registry;
use tempfile::TempDir;

use crate::setup::{close, listen, metric, single_node_options, wait_until};

/// Returns a store, and its address.
async fn open(
    dir: &TempDir,
    registry: &Registry,
    configure: impl FnOnce(&mut StoreOptions),
) -> (RaftStore, String) {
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
    (RaftStore::open(options, listener, registry).await.unwrap(), address)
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
    let (store, _) = open(&dir, &Registry::new(), |it| it.memory_bytes_max = 50_000).await;
    assert_matches!(write_rows(&store, "a", 0..10, 600).await, Err(WriteError::MemoryFull { .. }));
    for value_bytes in [600, 500, 500] {
        write_rows(&store, "a", 0..3, value_bytes).await.unwrap();
    }
    assert_matches!(write_rows(&store, "b", 0..1, 0).await, Err(WriteError::MemoryFull { .. }));
    close(store).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: the memory of the process")]
async fn short_store_accepts_values_that_move_into_memory_within_its_allowance() {
    const QUOTA_BYTES: u64 = 2 << 20;
    let (dir, registry) = (TempDir::new().unwrap(), Registry::new());
    let (store, _) = open(&dir, &registry, |options| {
        (options.memory_bytes_max, options.memory_limit_bytes) = (QUOTA_BYTES, Some(1));
    })
    .await;
    let is_short = async || metric(&store, &registry, "hearth_store_memory_short") > 0.0;
    write_rows(&store, "a", 0..160, 600).await.unwrap();
    assert!(!is_short().await);

    // The view keeps the node from returning the 5 MiB that these overwrites free.
    let view = store.hold_view(Arc::default());
    for _ in 0..85 {
        write_rows(&store, "b", 0..1, 512).await.unwrap();
    }
    wait_until("the node is short", is_short).await;
    assert_matches!(write_rows(&store, "c", 0..1, 0).await, Err(WriteError::MemoryFull { .. }));
    write_rows(&store, "a", 0..20, 512).await.unwrap();
    view.check().unwrap();
    drop(view);

    // Beyond the quota and its allowance of 4 MiB, there would be no memory to return.
    for range in 20..160 {
        wait_until("writes are not paused", async || {
            let written = write_rows(&store, "a", range..range + 1, 512).await;
            !matches!(written, Err(WriteError::Overloaded))
        })
        .await;
        if store.unchecked_view().unwrap().memory_bytes > QUOTA_BYTES + (4 << 20) {
            wait_until("the node is short again", is_short).await;
        }
    }
    let used_bytes = store.unchecked_view().unwrap().memory_bytes;
    assert!(used_bytes.abs_diff(QUOTA_BYTES + (4 << 20)) < 100_000, "{used_bytes}");
    close(store).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn growth_is_refused_only_while_a_majority_is_short_of_memory() {
    let dirs = [(); 3].map(|()| TempDir::new().unwrap());
    let (leader, address) =
        open(&dirs[0], &Registry::new(), |it| it.memory_bytes_max = 8 << 20).await;
    let (mut followers, mut views) = (Vec::new(), Vec::new());
    for (dir, name) in dirs[1..].iter().zip(["n2", "n3"]) {
        let (follower, _) = open(dir, &Registry::new(), |options| {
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

/// On one thread, all commands are admitted before the first is proposed.
#[tokio::test]
async fn range_delete_is_refused_while_the_writes_ahead_of_it_could_add_too_much() {
    let dir = TempDir::new().unwrap();
    let (store, _) = open(&dir, &Registry::new(), |it| it.memory_bytes_max = u64::MAX).await;
    for field in "abcdefg".chars() {
        store.write(&Op::CreateIndex { name: format!("t/:by:{field}") }).await.unwrap();
    }
    // This counts as 8,000 rows and index entries, although its branch does not run.
    let put = |row| TxnOp::PutKeepingExpiry {
        key: format!("t/{row}").into(),
        value: "{}".into(),
        content_type: String::new(),
    };
    let puts = Op::Txn(Txn { or_else: (0..1000).map(put).collect(), ..Txn::default() });
    let delete = TxnOp::DeleteRange { range: KeyRange::prefix("t/"), return_previous: false };
    let delete = Op::Txn(Txn { then: vec![delete], ..Txn::default() });
    let named_delete = Op::delete("t/0");
    for (writes_ahead, is_refused) in [(51, true), (50, false)] {
        let ops = std::iter::repeat_n(&puts, writes_ahead).chain([&delete, &named_delete]);
        let results = Vec::from_iter(ops.map(|op| Box::pin(store.write(op))));
        for (position, result) in join_all(results).await.into_iter().enumerate() {
            match is_refused && position == writes_ahead {
                true => assert_matches!(result, Err(WriteError::Overloaded)),
                false => assert_matches!(result, Ok(_)),
            }
        }
    }
    close(store).await;
}
