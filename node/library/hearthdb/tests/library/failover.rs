//! Pauses and partitions, and writes while the leader fails.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::{join, join_all};
use hearth::testing::Cluster;
use hearth::{Key, Result, Store, Table};
use tokio::time::{sleep, timeout};

use crate::backends::{remote, write};
use crate::{api, config, empty_app, start, wait_until};

const COUNTS: Table<i64> = Table::new("counts/");
const TOTAL: Key<i64> = Key::new("total");

#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    Pause,
    Partition,
    Stop,
    Kill,
}

/// Performs each kind of write. Its result shows whether it was applied exactly once.
async fn write_round(store: &Store, writer: &str, round: i64) -> Result<()> {
    let (own, flag) = (&COUNTS.key(writer), &COUNTS.key(format!("{writer}/flag")));
    assert_eq!(store.add(own, 1).await?, 2 * round + 1);
    assert_eq!(store.update(own, |it| Ok(it.unwrap() + 1)).await?, 2 * round + 2);
    store.insert(flag, &round).await?;
    assert!(store.delete(flag).await?);
    write(store, |tx| _ = tx.insert(flag, &round)).await?;
    assert!(store.delete(flag).await?);
    Ok(())
}

#[tokio::test]
async fn writes_apply_exactly_once_without_errors() {
    let config = config(["--request-timeout=50s"]);
    let mut cluster = Cluster::start_with(3, empty_app, config).await.unwrap();
    let total = Cell::new(0);
    let progress = async || {
        let target = total.get() + 12;
        wait_until("the writers make progress", async || total.get() >= target).await;
    };
    for fault in [Fault::Pause, Fault::Partition, Fault::Stop, Fault::Kill] {
        let (leader, is_done) = (cluster.leader().await.unwrap(), Cell::new(false));
        let nodes = (0..3).filter(|node| *node != leader || fault == Fault::Partition);
        let stores = nodes.flat_map(|node| {
            let local = cluster.store(node);
            [local.clone(), local.clone(), remote(&cluster, node)].map(|it| (it, local.clone()))
        });
        let writer = async |(number, (store, shared)): (usize, (Store, Store))| {
            let name = format!("{fault:?}-{number}");
            for round in (0..).take_while(|_| !is_done.get()) {
                write_round(&store, &name, round).await.unwrap_or_else(|it| panic!("{name}: {it}"));
                // A remote writer could starve on a key that the nodes keep busy.
                let counted = shared.update(TOTAL, |it| Ok(it.unwrap_or(0) + 1)).await;
                counted.unwrap_or_else(|it| panic!("{name}: {it}"));
                total.set(total.get() + 1);
            }
        };
        let writers = join_all(stores.enumerate().map(writer));
        let faults = async {
            progress().await;
            match fault {
                Fault::Pause => cluster.pause(leader),
                Fault::Partition => cluster.partition(&[leader]),
                Fault::Stop => cluster.stop(leader).await.unwrap(),
                Fault::Kill => cluster.kill(leader),
            }
            assert_ne!(cluster.leader().await.unwrap(), leader);
            progress().await;
            match fault {
                Fault::Pause => cluster.resume(leader),
                Fault::Partition => cluster.heal(),
                Fault::Stop | Fault::Kill => cluster.restart(leader).await.unwrap(),
            }
            is_done.set(true);
        };
        join(writers, faults).await;
        let stored = cluster.store(leader).get(TOTAL).await.unwrap().unwrap();
        assert_eq!(stored.value, total.get(), "{fault:?}");
    }
}

#[tokio::test]
async fn idempotency_table_does_not_grow_with_the_writes() {
    let cluster = start(1, empty_app, &[]).await;
    for (name, store) in [("local", cluster.store(0)), ("remote", remote(&cluster, 0))] {
        let writer = async |number| {
            for round in 0..10 {
                write_round(&store, &format!("{name}-{number}"), round).await.unwrap();
            }
        };
        join_all((0..8).map(writer)).await;
    }
    // The concurrent tests of this process share its sequences.
    let keys = api(&cluster, 0).metric("hearth_store_idempotency_keys").await.unwrap();
    assert!((1..250).contains(&keys), "{keys} keys after 960 writes");
}

#[tokio::test]
async fn partitioned_node_falls_behind_until_it_is_healed() {
    let cluster = start(3, empty_app, &[]).await;
    let leader = cluster.leader().await.unwrap();
    let follower = (leader + 1) % 3;
    cluster.partition(&[follower]);
    cluster.store(leader).put(TOTAL, &1).await.unwrap();
    let mut read = cluster.store(follower).get(TOTAL).into_future();
    timeout(Duration::from_millis(100), &mut read).await.unwrap_err();
    cluster.heal();
    assert_eq!(read.await.unwrap().unwrap().value, 1);
}

#[tokio::test]
async fn paused_node_runs_nothing_and_can_be_restarted_and_dropped() {
    let counter = Arc::new(AtomicU64::new(0));
    let shared = Arc::clone(&counter);
    let tick = async |counter: Arc<AtomicU64>| loop {
        counter.fetch_add(1, Ordering::Relaxed);
        sleep(Duration::from_millis(1)).await;
    };
    let job = move |_| tick(Arc::clone(&shared));
    let mut cluster = start(1, move || empty_app().singleton("tick", job.clone()), &[]).await;
    let ticks = || counter.load(Ordering::Relaxed);
    wait_until("the job runs", async || ticks() > 0).await;
    cluster.pause(0);
    cluster.pause(0);
    let before = ticks();
    timeout(Duration::from_millis(100), api(&cluster, 0).get("livez")).await.unwrap_err();
    assert_eq!(ticks(), before);
    cluster.resume(0);
    wait_until("the job continues", async || ticks() > before).await;
    cluster.pause(0);
    cluster.restart(0).await.unwrap();
    cluster.pause(0);
}

#[tokio::test]
async fn writes_through_a_killed_leader_end() {
    let mut cluster = Cluster::start(1, empty_app).await.unwrap();
    let (store, total) = (cluster.store(0), Cell::new(0));
    let writer = async |number: usize| {
        while store.update(COUNTS.key(number.min(8)), |_| Ok(0)).await.is_ok() {
            total.set(total.get() + 1);
        }
    };
    let kill = async {
        wait_until("the writers make progress", async || total.get() >= 50).await;
        cluster.kill(0);
    };
    timeout(crate::TIMEOUT, join(join_all((0..16).map(writer)), kill)).await.unwrap();
    cluster.restart(0).await.unwrap();
}

#[tokio::test]
async fn a_killed_node_writes_nothing_while_its_tasks_end() {
    struct WriteOnDrop(Store);
    impl Drop for WriteOnDrop {
        fn drop(&mut self) {
            let write = || {
                let runtime = tokio::runtime::Runtime::new().unwrap();
                drop(runtime.block_on(async { self.0.put(TOTAL, &1).await }));
            };
            std::thread::scope(|scope| drop(scope.spawn(write)));
        }
    }

    let app = || {
        empty_app().setup(async |app, (), node| {
            let guard = WriteOnDrop(node.store());
            tokio::spawn(async move {
                let _guard = guard;
                std::future::pending::<()>().await;
            });
            Ok(app)
        })
    };
    let mut cluster = Cluster::start(1, app).await.unwrap();
    cluster.kill(0);
    cluster.restart(0).await.unwrap();
    assert!(cluster.store(0).get(TOTAL).await.unwrap().is_none());
}
