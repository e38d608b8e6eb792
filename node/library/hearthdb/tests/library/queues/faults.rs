//! A schedule and jobs with keys, while nodes stop, crash, pause and lose their network.

use std::time::{Duration, UNIX_EPOCH};

use futures_util::TryStreamExt;
use hearth::testing::Cluster;
use hearth::{App, BoxError, Job, Queue, Result, Schedule, Store, Table, Transaction};
use hearthdb_store::queue::layout::JobState;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;

use crate::{TIMEOUT, config, empty_app, wait_until};

const TICKS: Queue<()> = Queue::new("ticks").backoff(Duration::from_millis(10));
/// The payload is a document and its version.
const COPIES: Queue<(u64, i64)> = Queue::new("copies").backoff(Duration::from_millis(10));
/// The number of commits, by slot.
const SLOTS: Table<i64, u64> = Table::new("slots/");
const VERSIONS: Table<i64, u64> = Table::new("versions/");
const COPIED: Table<i64, u64> = Table::new("copied/");
/// The copies that did not increase their version.
const REGRESSIONS: Table<i64, u64> = Table::new("regressions/");
const DOCUMENTS: u64 = 40;

async fn tick(job: Job, (): ()) -> Result<()> {
    let slot = job.scheduled_at().unwrap().duration_since(UNIX_EPOCH).unwrap().as_secs();
    let counted = job.transact(async |tx| {
        tx.add(SLOTS.key(slot), 1);
        Ok(())
    });
    counted.await
}

/// Trusts its payload, so that an overlap or an outdated retry shows.
async fn copy(job: Job, (document, version): (u64, i64)) -> Result<(), BoxError> {
    sleep(Duration::from_millis(rand::random_range(0..400))).await;
    if rand::random_bool(0.3) {
        return Err("a failure that this test expects".into());
    }
    let copied = job.transact(async |tx| -> Result<()> {
        if tx.get(COPIED.key(document)).await? >= Some(version) {
            tx.put(REGRESSIONS.key(document), &version);
        }
        tx.put(COPIED.key(document), &version);
        Ok(())
    });
    Ok(copied.await?)
}

fn app() -> App {
    let every_second = Schedule::every(Duration::from_secs(1));
    empty_app().worker(TICKS, 4, tick).worker(COPIES, 16, copy).schedule(
        "s",
        every_second,
        TICKS,
        &(),
    )
}

async fn edit(tx: &Transaction, document: u64) -> Result<()> {
    let version = tx.get(VERSIONS.key(document)).await?.unwrap_or(0) + 1;
    tx.put(VERSIONS.key(document), &version);
    tx.enqueue(COPIES, &(document, version)).key(document);
    Ok(())
}

async fn values(store: &Store, table: Table<i64, u64>) -> Vec<(u64, i64)> {
    store.list(table).await.unwrap().into_iter().map(|entry| (entry.name, entry.value)).collect()
}

#[tokio::test]
#[ignore = "slow: waits for sessions to expire"]
async fn no_slot_has_two_jobs_and_no_edit_is_lost() {
    let seed = hearthdb_testkit::seed::seed();
    let mut cluster = Cluster::start_with(3, app, config(["--request-timeout=50s"])).await.unwrap();
    // The node through which to edit, and the documents. Older ones get no later edit that hides a loss.
    let target = Mutex::new((cluster.store(0), 0));
    let edits = async {
        let mut rng = StdRng::seed_from_u64(seed);
        loop {
            let (store, first) = target.lock().clone();
            let document = first + rng.random_range(0..DOCUMENTS / 4);
            // An edit with an unknown outcome is in the table exactly if its job was enqueued.
            let edited = store.transact(async |tx| edit(tx, document).await);
            drop(tokio::time::timeout(Duration::from_secs(1), edited).await);
            sleep(Duration::from_millis(30)).await;
        }
    };
    let faults = async {
        for fault in 0..4 {
            sleep(Duration::from_secs(2)).await;
            let mut holder = None;
            let has_holder = async || {
                let lock = crate::api(&cluster, 0).get_json("v1/locks/hearth/queues/copies").await;
                let name = lock
                    .ok()
                    .and_then(|lock| lock["holders"][0]["value"].as_str().map(str::to_owned));
                holder = name.map(|name| name[1..].parse::<usize>().unwrap() - 1);
                holder.is_some()
            };
            wait_until("the queue has a worker", has_holder).await;
            let node = holder.unwrap();
            target.lock().0 = cluster.store((node + 1) % 3);
            match fault {
                0 => cluster.stop(node).await.unwrap(),
                1 => cluster.pause(node),
                2 => cluster.partition(&[node]),
                _ => cluster.kill(node),
            }
            sleep(Duration::from_millis(200)).await;
            target.lock().1 += DOCUMENTS / 4;
            if matches!(fault, 1 | 2) {
                sleep(Duration::from_secs(8)).await;
                cluster.resume(node);
                cluster.heal();
            } else {
                cluster.restart(node).await.unwrap();
            }
        }
    };
    tokio::select! {
        () = edits => {}
        () = faults => {}
    }

    let store = cluster.store(0);
    let are_complete = async || {
        // On a busy machine, a job can resume just before each of the three faults that interrupt it.
        for (job, row) in
            store.jobs("copies", JobState::Failed).try_collect::<Vec<_>>().await.unwrap()
        {
            assert_eq!(row.unwrap().interruptions, Some(3));
            store.retry_job("copies", job).await.unwrap();
        }
        let jobs = store.list(Table::<()>::new("hearth/queues/copies/")).names().await.unwrap();
        jobs.is_empty().ok_or_else(|| format!("{jobs:?}"))
    };
    hearthdb_testkit::wait::until(TIMEOUT, "all copies are complete", are_complete).await.unwrap();
    assert_eq!(values(&store, COPIED).await, values(&store, VERSIONS).await, "lost edits");
    assert_eq!(values(&store, REGRESSIONS).await, [], "outdated copies");
    let slots = values(&store, SLOTS).await;
    assert!(slots.len() > 3 && slots.iter().all(|(_, commits)| *commits == 1), "{slots:?}");
}
