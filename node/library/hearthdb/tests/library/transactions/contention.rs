//! Many writers of one key, with closures that misbehave among them.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU32, Ordering};
use std::time::Duration;

use futures_util::future::try_join_all;
use hearth::{Code, Error, Key, Result, Store, Transaction};
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::transactions::ROWS;
use crate::{empty_app, start};

const WRITERS: usize = 64;
const BUSY: Key<i64> = Key::new("busy");
/// The number of increments by misbehaving closures that have committed.
const EXTRA: Key<i64> = Key::new("extra");
/// A value that is written but never committed.
const POISON: i64 = -1_000_000;

#[derive(Debug, Clone, Copy)]
enum Behaviour {
    Slow,
    Nested,
    Refusing,
    Panicking,
    FailingInCommit,
    CancelledInClosure,
    CancelledInCommit,
}

async fn add_extra(tx: &Transaction) -> Result<()> {
    tx.put(BUSY, &(tx.get(BUSY).await?.unwrap() + 1));
    tx.add(EXTRA, 1);
    Ok(())
}

/// Writes until it has a conflict, and then misbehaves, because other transactions now wait for it.
async fn misbehave(store: Store, behaviour: Behaviour) -> Result<()> {
    loop {
        let (attempts, cancel) = (AtomicU32::new(0), Notify::new());
        let transaction = store.transact(async |tx| {
            add_extra(tx).await?;
            match (attempts.fetch_add(1, Ordering::Relaxed), behaviour) {
                (0, _) | (2.., Behaviour::Slow) => {}
                (_, Behaviour::Slow) => sleep(Duration::from_millis(200)).await,
                (_, Behaviour::Nested) => store.transact(async |tx| add_extra(tx).await).await?,
                (_, Behaviour::Refusing) => return Err(Error::not_found()),
                (_, Behaviour::Panicking) => panic!("a panic that this test expects"),
                (_, Behaviour::FailingInCommit) => {
                    tx.put(BUSY, &POISON);
                    tx.add(EXTRA, i64::MAX - 1);
                }
                (_, Behaviour::CancelledInClosure) => {
                    tx.put(BUSY, &POISON);
                    cancel.notify_one();
                    return pending().await;
                }
                (_, Behaviour::CancelledInCommit) => cancel.notify_one(),
            }
            Ok(())
        });
        tokio::select! {
            result = transaction => result?,
            () = cancel.notified() => {}
        }
        if attempts.load(Ordering::Relaxed) > 1 {
            return Ok(());
        }
    }
}

/// Returns the values that it has written.
async fn increment(store: Store, is_done: Arc<AtomicBool>) -> Result<Vec<i64>> {
    let mut values = Vec::new();
    while values.len() < 4 || !is_done.load(Ordering::Relaxed) {
        // A refusal is a read, so the caller must not get one that an uncommitted value caused.
        let next = |it: Option<i64>| Ok(it.filter(|it| *it >= 0).ok_or_else(Error::not_found)? + 1);
        values.push(store.update(BUSY, next).await?);
    }
    Ok(values)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_writer_fails() -> Result<()> {
    let cluster = start(3, empty_app, &[]).await;
    let (store, is_done) = (cluster.store(0), Arc::new(AtomicBool::new(false)));
    store.put(BUSY, &1).await?;
    store.put(EXTRA, &1).await?;
    let writers = (0..WRITERS).map(|it| increment(cluster.store(it % 3), Arc::clone(&is_done)));
    let writers = try_join_all(writers.map(tokio::spawn));
    let cases = [
        (Behaviour::Slow, Some(Ok(()))),
        (Behaviour::Nested, Some(Err(Code::Internal))),
        (Behaviour::Refusing, Some(Err(Code::NotFound))),
        (Behaviour::Panicking, None),
        (Behaviour::FailingInCommit, Some(Err(Code::IntegerOverflow))),
        (Behaviour::CancelledInClosure, Some(Ok(()))),
        (Behaviour::CancelledInCommit, Some(Ok(()))),
    ];
    let tasks =
        cases.map(|(it, _)| [0, 1, 2].map(|node| tokio::spawn(misbehave(cluster.store(node), it))));
    for ((behaviour, expected), tasks) in cases.into_iter().zip(tasks) {
        for task in tasks {
            let result = task.await.ok().map(|result| result.map_err(|error| error.code()));
            assert_eq!(result, expected, "{behaviour:?}");
        }
    }
    is_done.store(true, Ordering::Relaxed);
    let values = Result::<Vec<_>>::from_iter(writers.await.unwrap())?;
    assert!(values.iter().all(|it| it.is_sorted()), "{values:?}");
    let values = values.concat();
    assert_eq!(BTreeSet::from_iter(&values).len(), values.len(), "an update was lost");
    let increments = store.transact(async |tx| -> Result<_> {
        Ok(tx.get(BUSY).await?.unwrap() - tx.get(EXTRA).await?.unwrap())
    });
    assert_eq!(increments.await?, values.len() as i64);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_writers_of_a_remote_client_take_turns() -> Result<()> {
    // They commit one at a time, and a round must fit in the retry limit on a saturated machine.
    const WRITERS: usize = 16;

    let cluster = start(1, empty_app, &[]).await;
    let (store, attempts) = (crate::backends::remote(&cluster, 0), AtomicU32::new(0));
    store.put(BUSY, &0).await?;
    let add = async |tx: &Transaction| {
        attempts.fetch_add(1, Ordering::Relaxed);
        add_extra(tx).await
    };
    let writer = async |_| store.transact(add).await.and(store.transact(add).await);
    try_join_all((0..WRITERS).map(writer)).await?;
    println!("{attempts:?} attempts");
    assert_eq!(store.get(BUSY).await?.unwrap().value, 2 * WRITERS as i64);
    Ok(())
}

/// A loaded or distant node makes every attempt slow.
#[tokio::test]
async fn slow_writers_of_a_remote_client_also_take_turns() -> Result<()> {
    let cluster = start(1, empty_app, &[]).await;
    let (store, attempts) = (crate::backends::remote(&cluster, 0), AtomicU32::new(0));
    store.put(BUSY, &0).await?;
    let add = async |tx: &Transaction| {
        attempts.fetch_add(1, Ordering::Relaxed);
        add_extra(tx).await?;
        sleep(Duration::from_millis(250)).await;
        Result::<_>::Ok(())
    };
    try_join_all((0..8).map(|_| store.transact(add))).await?;
    // Turns need 15 attempts, and a race needs up to 36.
    assert!(attempts.load(Ordering::Relaxed) <= 22, "{attempts:?} attempts");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn counts_of_a_busy_range_are_exact() -> Result<()> {
    let cluster = start(3, empty_app, &[]).await;
    let insert = async |row: usize| {
        let insert = async |tx: &Transaction| {
            let count = tx.list(ROWS).count().await?;
            if count < 50 {
                tx.put(ROWS.key(row as u64), &0);
            }
            Result::<_>::Ok(count)
        };
        cluster.store(row % 3).transact(insert).await
    };
    let mut counts = try_join_all((0..WRITERS).map(insert)).await?;
    counts.sort_unstable();
    assert_eq!(counts, Vec::from_iter((0..WRITERS as u64).map(|count| count.min(50))));

    let store = cluster.store(0);
    let error = store.transact(async |_| store.add(BUSY, 1).await).await.unwrap_err();
    assert!(error.detail().contains("Use the closure's argument `tx`"), "{error}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plain_writes_on_the_leader_do_not_starve_a_follower() -> Result<()> {
    const KEYS: u64 = 40;

    let cluster = start(3, empty_app, &[]).await;
    let leader = cluster.leader().await.unwrap();
    let add = async |row| loop {
        cluster.store(leader).add(ROWS.key(row), 1).await.unwrap();
    };
    let read_all = async |tx: &Transaction| {
        try_join_all((0..KEYS).map(|row| tx.get(ROWS.key(row)))).await?;
        tx.add(EXTRA, 1);
        Ok(())
    };
    let follower = cluster.store((leader + 1) % 3);
    tokio::select! {
        _ = futures_util::future::join_all((0..KEYS).map(add)) => unreachable!(),
        result = follower.transact(read_all) => result,
    }
}

#[tokio::test]
async fn fast_writers_do_not_starve_a_slow_closure() -> Result<()> {
    let cluster = start(2, empty_app, &[]).await;
    let store = cluster.store(0);
    store.put(BUSY, &0).await?;
    let slow = store.transact(async |tx| {
        add_extra(tx).await?;
        sleep(Duration::from_millis(80)).await;
        Ok(())
    });
    tokio::select! {
        result = increment(cluster.store(1), Arc::default()) => panic!("{result:?}"),
        result = slow => result,
    }
}

/// Returns the most updates that committed during any one transaction, after the key became busy.
async fn most_overtakers(stores: &[Store], writers: usize, run_time: Duration) -> Result<i64> {
    const WARM_UP_UPDATES: usize = 2;

    stores[0].put(BUSY, &0).await?;
    let latest = AtomicI64::new(0);
    let unfinished = Cell::new(writers);
    let write = async |writer: usize| {
        let mut overtakers = Vec::new();
        // All continue until the last has finished, so that they could starve it.
        while unfinished.get() > 0 {
            let before = latest.load(Ordering::Relaxed);
            let update = stores[writer % stores.len()].transact(async |tx| -> Result<_> {
                let next = tx.get(BUSY).await?.unwrap() + 1;
                sleep(run_time).await;
                tx.put(BUSY, &next);
                Ok(next)
            });
            let written = update.await?;
            latest.fetch_max(written, Ordering::Relaxed);
            overtakers.push(written - before - 1);
            if overtakers.len() == WARM_UP_UPDATES + 1 {
                unfinished.set(unfinished.get() - 1);
            }
        }
        Result::<_>::Ok(overtakers.split_off(WARM_UP_UPDATES))
    };
    let overtakers = try_join_all((0..writers).map(write)).await?;
    Ok(overtakers.into_iter().flatten().max().unwrap())
}

/// Behind a lock, each of the other writers would commit once during a transaction.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn closures_of_any_speed_take_turns() -> Result<()> {
    const WRITERS: i64 = 12;

    let cluster = start(3, empty_app, &[]).await;
    let stores = [0, 1, 2].map(|node| cluster.store(node));
    for (nodes, run_time_ms) in [(1, 7), (3, 7), (3, 60)] {
        let run_time = Duration::from_millis(run_time_ms);
        let most =
            most_overtakers(&stores[..nodes], usize::try_from(WRITERS).unwrap(), run_time).await?;
        assert!(most < 4 * WRITERS, "{most} with {nodes} nodes and {run_time:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_through_the_api_do_not_starve_a_closure() -> Result<()> {
    let cluster = start(3, empty_app, &[]).await;
    let leader = cluster.leader().await.unwrap();
    let remote = crate::backends::remote(&cluster, leader);
    remote.put(BUSY, &0).await?;
    let put = async || loop {
        remote.put(BUSY, &0).await.unwrap();
    };
    let update = async || loop {
        remote.add(BUSY, 1).await.unwrap();
    };
    let follower = cluster.store((leader + 1) % 3);
    let slow = follower.transact(async |tx| {
        add_extra(tx).await?;
        sleep(Duration::from_millis(300)).await;
        Ok(())
    });
    tokio::select! {
        _ = async { tokio::join!(put(), put(), update(), update()) } => unreachable!(),
        result = slow => result,
    }
}

/// The other nodes' slow closures take every turn that this node's fast writer leaves.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fast_writer_does_not_use_up_the_turns_of_its_node() -> Result<()> {
    const WRITERS: i64 = 6;

    let cluster = start(3, empty_app, &[]).await;
    let stores = [0, 1, 2].map(|node| cluster.store(node));
    let add = async || loop {
        stores[0].add(BUSY, 0).await.unwrap();
    };
    let writers = usize::try_from(WRITERS).unwrap();
    let most = tokio::select! {
        _ = add() => unreachable!(),
        most = most_overtakers(&stores, writers, Duration::from_millis(100)) => most?,
    };
    assert!(most < 4 * WRITERS, "{most}");
    Ok(())
}

/// They read a key that nobody changes, and add to a busy one, so they cannot conflict.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_closures_that_only_add_run_concurrently() -> Result<()> {
    let cluster = start(1, empty_app, &[]).await;
    let store = cluster.store(0);
    store.put(BUSY, &0).await?;
    let runs = AtomicU32::new(0);
    let add = |_| {
        store.transact(async |tx| -> Result<_> {
            tx.get(EXTRA).await?;
            let earlier_runs = runs.fetch_add(1, Ordering::Relaxed);
            sleep(Duration::from_millis(300)).await;
            tx.add(BUSY, 1);
            Ok(runs.load(Ordering::Relaxed) - earlier_runs)
        })
    };
    let keep_busy = try_join_all((0..8).map(|_| increment(store.clone(), Arc::default())));
    let overlapping = tokio::select! {
        result = keep_busy => panic!("{result:?}"),
        overlapping = try_join_all((0..16).map(add)) => overlapping?,
    };
    // One at a time, no closure would start while another runs.
    assert!(overlapping.iter().any(|runs| *runs > 1), "{overlapping:?}");
    Ok(())
}
