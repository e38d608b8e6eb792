//! Searches on several nodes, beside writes and faults.

use std::sync::atomic::{AtomicBool, Ordering};

use hearth::testing::Cluster;
use hearth::{Key, Result, Store};
use hearthdb_testkit::seed;

use crate::matcher::{TTL, check_searches, write_rows};
use crate::{NOTES, TEXT, USER_TEXT, api, app, config, names, note, run_cli, start, wait_until};

fn stores(cluster: &Cluster) -> [Store; 3] {
    [0, 1, 2].map(|node| cluster.store(node))
}

#[tokio::test]
async fn searches_agree_with_the_matcher_through_faults() {
    let random = &mut seed::rng(1);
    let config = config().set("raft_log_keep_bytes", 0).set("storage_checkpoint_commands", 10);
    let mut cluster = Cluster::start_with(3, app, config).await.unwrap();
    write_rows(&cluster.store(0), random, 30).await;
    check_searches(&stores(&cluster), random).await;

    // The first snapshot continues the index. The second has lost its changes, so it is built again.
    for is_compacted in [false, true] {
        let leader = cluster.leader().await.unwrap();
        let follower = (leader + 1) % 3;
        write_rows(&cluster.store(leader), random, 3).await;
        cluster.kill(follower);
        let leader_api = api(&cluster, leader);
        let last_index = leader_api.metric("hearth_raft_last_log_index").await.unwrap();
        wait_until("the log is purged", async || {
            write_rows(&cluster.store(leader), random, 10).await;
            leader_api.metric("hearth_raft_purged_index").await.unwrap() > last_index
        })
        .await;
        if is_compacted {
            leader_api.compact().await.unwrap();
        }
        cluster.restart(follower).await.unwrap();
        check_searches(&stores(&cluster), random).await;
        let installs = api(&cluster, follower).metric("hearth_raft_snapshot_installs_total").await;
        assert!(installs.unwrap() > 0);
    }

    let revision = api(&cluster, 0).revision().await.unwrap();
    write_rows(&cluster.store(1), random, 10).await;
    run_cli(&cluster, &format!("kv revert notes/ --to {revision} --yes")).await;
    check_searches(&stores(&cluster), random).await;

    let rows = async || cluster.store(0).list(NOTES).count().await.unwrap();
    let before = rows().await;
    cluster.advance_clock(TTL).await.unwrap();
    assert!(rows().await < before);
    check_searches(&stores(&cluster), random).await;

    write_rows(&cluster.store(2), random, 10).await;
    (0..3).for_each(|node| cluster.kill(node));
    for node in 0..3 {
        cluster.restart(node).await.unwrap();
    }
    check_searches(&stores(&cluster), random).await;
    let status = run_cli(&cluster, "status").await;
    assert_eq!(status.matches("notes/:search:title,tags").count(), 6, "{status}");
    assert!(status.contains("SEARCH INDEX") && status.contains(" LAG "), "{status}");
}

#[tokio::test]
async fn a_writer_finds_its_row_on_any_node() -> Result<()> {
    let cluster = start(3).await;
    let stores = stores(&cluster);
    for (id, pair) in (0..60).zip([[0, 1], [1, 2], [2, 0]].into_iter().cycle()) {
        let [writer, reader] = pair.map(|node| &stores[node]);
        writer.put(NOTES.key(id), &note(0, &format!("word{id}"))).await?;
        if id % 2 == 0 {
            writer.add(Key::new("another table"), 1).await?;
        }
        assert_eq!(names(reader, &format!("word{id}")).await?, [id]);
    }
    Ok(())
}

/// Each transaction gives all rows to the other user, and has more events than a batch.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hits_and_rows_come_from_one_revision() -> Result<()> {
    const ROWS: u64 = 300;
    let cluster = start(1).await;
    let store = cluster.store(0);
    let is_done = AtomicBool::new(false);
    let write = async {
        for round in 0..30 {
            let note = note(round % 2, &format!("all user{}", round % 2));
            let transaction = store.transact(async |tx| -> Result<()> {
                (0..ROWS).for_each(|id| _ = tx.put(NOTES.key(id), &note));
                Ok(())
            });
            transaction.await.unwrap();
        }
        is_done.store(true, Ordering::Relaxed);
    };
    let read = async |search: hearthdb_search::Search<_, _>, text| {
        while !is_done.load(Ordering::Relaxed) {
            let hits = search.find(&store, text).limit(usize::MAX).await.unwrap();
            assert!([0, ROWS].contains(&(hits.len() as u64)), "{} hits", hits.len());
            let is_expected = |hit: &hearth::Entry<crate::Note, u64>| {
                hit.value.user == 0 && hit.revision == hits[0].revision
            };
            assert!(hits.iter().all(is_expected));
        }
    };
    tokio::join!(write, read(USER_TEXT.within(0), "all"), read(TEXT, "user0"));
    Ok(())
}
