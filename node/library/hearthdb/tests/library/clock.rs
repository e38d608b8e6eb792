//! Tests that skip time.

mod outages;

use std::cell::Cell;
use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use hearth::testing::Cluster;
use hearth::{Code, Job, Key, Outcome, Queue, Schedule, Table};
use tokio::sync::mpsc;

use crate::backends::{remote, write};
use crate::{config, empty_app, start, wait_until, within_timeout};

const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(24 * 3600);
const HOLDS: Table<(), u64> = Table::new("holds/");

async fn local_holds(cluster: &Cluster, node: usize) -> Vec<u64> {
    cluster.store(node).list(HOLDS).local().names().await.unwrap()
}

#[tokio::test]
async fn keys_expire_at_once_and_only_in_their_cluster() {
    let cluster = start(1, empty_app, &[]).await;
    let other = start(1, empty_app, &[]).await;
    other.store(0).put(HOLDS.key(0), &()).ttl(HOUR).await.unwrap();
    let store = cluster.store(0);
    store.put(HOLDS.key(0), &()).ttl(2 * HOUR).await.unwrap();
    // More than one command expires.
    for first in [1, 401, 801] {
        let keys = first..first + 400;
        let put =
            write(&store, |tx| keys.clone().for_each(|it| tx.put(HOLDS.key(it), &()).ttl(HOUR)));
        put.await.unwrap();
    }
    cluster.advance_clock(HOUR).await.unwrap();
    assert_eq!(local_holds(&cluster, 0).await, [0]);
    assert!(store.get(HOLDS.key(0)).await.unwrap().unwrap().expires_in.unwrap() <= HOUR);
    other.advance_clock(Duration::ZERO).await.unwrap();
    assert_eq!(local_holds(&other, 0).await, [0]);

    let error = cluster.advance_clock(Duration::MAX).await.unwrap_err();
    assert!(error.to_string().contains("100 years"), "{error}");
    assert_eq!(local_holds(&cluster, 0).await, [0]);
}

#[tokio::test]
async fn an_advance_survives_a_new_leader_and_a_restart_of_all_nodes() {
    // Longer than any downtime that a cluster believes.
    const STEP: Duration = Duration::from_secs(40 * DAY.as_secs());
    let config = config(["--request-timeout=50s"]);
    let mut cluster = Cluster::start_with(3, empty_app, config).await.unwrap();
    for steps in 1..=4 {
        cluster.store(0).put(HOLDS.key(u64::from(steps)), &()).ttl(steps * STEP).await.unwrap();
    }
    cluster.advance_clock(STEP).await.unwrap();
    for node in 0..3 {
        assert_eq!(local_holds(&cluster, node).await, [2, 3, 4]);
    }

    let leader = cluster.leader().await.unwrap();
    cluster.kill(leader);
    cluster.advance_clock(STEP).await.unwrap();
    assert_eq!(local_holds(&cluster, (leader + 1) % 3).await, [3, 4]);

    (0..3).for_each(|node| cluster.kill(node));
    cluster.advance_clock(STEP).await.unwrap();
    for node in 0..3 {
        cluster.restart(node).await.unwrap();
    }
    cluster.advance_clock(HOUR).await.unwrap();
    for node in 0..3 {
        assert_eq!(local_holds(&cluster, node).await, [4]);
        let left = cluster.store(node).get(HOLDS.key(4)).await.unwrap().unwrap().expires_in;
        assert!((STEP - 2 * HOUR..STEP).contains(&left.unwrap()), "{left:?}");
    }
}

#[tokio::test]
async fn jobs_start_when_their_delay_time_or_backoff_is_skipped() {
    const JOBS: Queue<String> = Queue::new("jobs").attempts(2).backoff(HOUR);
    let (sender, mut attempts) = mpsc::unbounded_channel();
    let handler = move |job: Job, name: String| {
        sender.send(format!("{name} {}", job.attempt())).unwrap();
        async move {
            // The test advances the clock before this failure is recorded.
            tokio::time::sleep(Duration::from_millis(20)).await;
            if name == "failing" { Err("it fails") } else { Ok(()) }
        }
    };
    let cluster = start(1, move || empty_app().worker(JOBS, 1, handler.clone()), &[]).await;
    let later = SystemTime::now() + 2 * DAY;
    let enqueued = write(&cluster.store(0), |tx| {
        tx.enqueue(JOBS, "failing");
        tx.enqueue(JOBS, "delayed").delay(DAY);
        tx.enqueue(JOBS, "timed").at(later);
    })
    .await;
    enqueued.unwrap();
    for (skipped, expected) in [
        (Duration::ZERO, "failing 1"),
        (2 * HOUR, "failing 2"),
        (DAY, "delayed 1"),
        (DAY, "timed 1"),
    ] {
        assert!(skipped.is_zero() || attempts.is_empty(), "before {expected}");
        cluster.advance_clock(skipped).await.unwrap();
        assert_eq!(within_timeout(attempts.recv()).await.unwrap(), expected);
    }
    // A client's delay starts at the advanced clock.
    write(&remote(&cluster, 0), |tx| tx.enqueue(JOBS, "late").delay(HOUR)).await.unwrap();
    write(&cluster.store(0), |tx| _ = tx.enqueue(JOBS, "early")).await.unwrap();
    assert_eq!(within_timeout(attempts.recv()).await.unwrap(), "early 1");
}

#[tokio::test]
async fn a_schedule_gets_a_job_for_each_advance_even_right_after_the_start() {
    const REPORTS: Queue<()> = Queue::new("reports");
    let (sender, mut slots) = mpsc::unbounded_channel();
    let handler = move |job: Job, ()| std::future::ready(sender.send(job.scheduled_at().unwrap()));
    let app = move || {
        let yearly = Schedule::cron("0 0 1 1 *", "UTC");
        empty_app().worker(REPORTS, 1, handler.clone()).schedule("yearly", yearly, REPORTS, &())
    };
    let mut previous = SystemTime::now();
    let cluster = start(1, app, &[]).await;
    for _ in 0..3 {
        cluster.advance_clock(366 * DAY).await.unwrap();
        let slot = within_timeout(slots.recv()).await.unwrap();
        assert!(previous < slot, "{previous:?} {slot:?}");
        previous = slot;
    }
}

#[tokio::test]
async fn a_write_that_awaits_a_failover_is_not_applied_twice() {
    const COUNT: Key<i64> = Key::new("count");
    let config = config(["--request-timeout=50s"]);
    let mut cluster = Cluster::start_with(3, empty_app, config).await.unwrap();
    let leader = cluster.leader().await.unwrap();
    let store = cluster.store((leader + 1) % 3);
    let is_done = Cell::new(false);
    let started = Cell::new(0);
    let writer = async |_| {
        while !is_done.get() {
            started.set(started.get() + 1);
            let result = store.add(COUNT, 1).await;
            assert!(result.as_ref().err().is_none_or(|it| it.outcome() == Outcome::Unknown));
        }
    };
    let faults = async {
        wait_until("some writes", async || started.get() > 64).await;
        cluster.kill(leader);
        is_done.set(true);
        cluster.advance_clock(HOUR).await.unwrap();
    };
    tokio::join!(join_all((0..16).map(writer)), faults);
    assert!(store.add(COUNT, 0).await.unwrap() <= started.get());
}

#[tokio::test]
async fn a_singleton_keeps_its_lock() {
    let (sender, mut instances) = mpsc::unbounded_channel();
    let job = move |store| {
        sender.send(store).unwrap();
        std::future::pending()
    };
    let cluster = start(1, move || empty_app().singleton("job", job.clone()), &[]).await;
    let fenced = within_timeout(instances.recv()).await.unwrap();
    cluster.advance_clock(365 * DAY).await.unwrap();
    // The leader checks the sessions ten times a second.
    tokio::time::sleep(Duration::from_millis(250)).await;
    let written = fenced.add(Key::new("count"), 1).await;
    assert_eq!(written.map_err(|error| error.code()), Ok::<_, Code>(1));
}
