//! Times to live end when they should: never early, and within a second while there is a leader and a processor.

use std::time::{Duration, Instant};

use anyhow::ensure;
use hearth_testing::cluster::READY_BOUND;
use hearth_testing::http::Client;
use hearth_testing::{Cluster, Options, wait};
use hyper::Method;

/// How late a key may be seen that should be gone, as long as there is a leader: for half of them, and on a machine that
/// stands still for a while.
const LATE_MEDIAN_MAX: Duration = Duration::from_secs(1);
const LATE_MAX: Duration = Duration::from_secs(20);
/// From one look at a key to the next.
const LOOK_INTERVAL: Duration = Duration::from_millis(2);

/// A key that was put with a time to live.
struct Mortal {
    key: String,
    /// Its time to live after it was sent: it must not end earlier.
    earliest: Instant,
    /// Its time to live after it was acknowledged: it should end by then.
    due: Instant,
}

/// Puts a new key, once however often it is sent: its time begins after the first time, and before the answer.
async fn put(client: &Client, key: &str, ttl: Duration) -> Mortal {
    let sent = Instant::now();
    let path = format!("v1/kv/{key}?ttl={}ms", ttl.as_millis());
    wait::until(READY_BOUND, "a key with a time to live", async || {
        let reply = client.request(Method::PUT, &path, &[("idempotency-key", key)], "v".to_owned()).await;
        let reply = reply.map_err(|error| format!("{error:#}"))?;
        if reply.status == 201 { Ok(()) } else { Err(reply.text()) }
    })
    .await
    .unwrap();
    Mortal { key: key.to_owned(), earliest: sent + ttl, due: Instant::now() + ttl }
}

/// A key's value, as soon as somebody leads.
async fn look(client: &Client, key: &str) -> Option<String> {
    let found = wait::until(READY_BOUND, "a linearizable read", async || {
        client.key(key).await.map_err(|error| format!("{error:#}"))
    });
    found.await.unwrap()
}

impl Mortal {
    /// Looks at the key with linearizable reads until it is gone. Every look proves something: who sees it gone
    /// before its time, or there when it should have been gone for long, has found a mistake, however slow
    /// this machine is. Gives how late the last look was that still saw it.
    async fn watch(&self, client: &Client) -> Duration {
        let mut latest = Duration::ZERO;
        loop {
            let asked = Instant::now();
            if look(client, &self.key).await.is_none() {
                let early = self.earliest.saturating_duration_since(Instant::now());
                assert!(early.is_zero(), "{}: gone {early:?} early", self.key);
                return latest;
            }
            let late = asked.saturating_duration_since(self.due);
            assert!(late <= LATE_MAX, "{}: still there {late:?} after its end", self.key);
            latest = latest.max(late);
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn they_end_in_time_and_not_before_on_every_node() {
    let mut cluster = Cluster::start(Options::default()).await.unwrap();
    // A machine that stands still for a while may make half of them late, too.
    let in_time = wait::retry(wait::ROUNDS, async |round| {
        let mut late = Vec::new();
        for ttl_ms in [1, 50, 150, 400, 1000] {
            for writer in 0..3 {
                let (key, ttl) = (format!("k{round}-{ttl_ms}-{writer}"), Duration::from_millis(ttl_ms));
                let mortal = put(&cluster.node(writer).client, &key, ttl).await;
                late.push(mortal.watch(&cluster.node((writer + 1) % 3).client).await);
            }
        }
        late.sort_unstable();
        println!("with a leader, late by {late:?}");
        ensure!(late[late.len() / 2] < LATE_MEDIAN_MAX, "{late:?}");
        Ok(())
    });
    in_time.await.unwrap();

    // A put without a time to live, or with a longer one, takes the place of the first one.
    let replaced = wait::retry(wait::ROUNDS, async |round| {
        // Time enough for another put, and more when it was not.
        let ttl = Duration::from_secs(5 * round as u64);
        let leader = cluster.leader().await?;
        let client = cluster.node(leader).client.clone();
        let mut kept = Vec::new();
        for (name, query) in [("cleared", ""), ("longer", "?ttl=1h")] {
            let mortal = put(&client, &format!("{name}-{round}"), ttl).await;
            let path = format!("v1/kv/{}{query}", mortal.key);
            let reply = client.request(Method::PUT, &path, &[], "w".to_owned()).await?;
            ensure!(reply.status == 200, "{path}: {} {}", reply.status, reply.text());
            kept.push(mortal);
        }
        let passing = put(&client, &format!("passing-{round}"), ttl).await;
        let reply = client.get(&format!("v1/kv/{}", passing.key)).await?;
        ensure!(reply.status == 200, "{} {}", reply.status, reply.text());
        let expires_in = reply.header("hearth-expires-in");
        let ms: u128 = expires_in.strip_suffix("ms").unwrap().parse().unwrap();
        ensure!((1..=ttl.as_millis()).contains(&ms), "{expires_in} of {ttl:?}");
        passing.watch(&client).await;
        for mortal in kept {
            assert!(mortal.due < Instant::now());
            assert_eq!(look(&client, &mortal.key).await.as_deref(), Some("w"));
        }
        Ok(())
    });
    replaced.await.unwrap();
}

/// What is due while nobody leads ends when somebody does again; what is due later ends in its time. Through the
/// death of a leader, and through that of every node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn they_survive_failover_and_restart() {
    const DUE_MEANWHILE: Duration = Duration::from_millis(300);
    // Longer than either takes, and longer in each further round: a busy machine may take any time.
    const LATER_S: u64 = 12;
    let mut cluster = Cluster::start(Options::default()).await.unwrap();
    for what in ["failover", "restart"] {
        let survived = wait::retry(wait::ROUNDS, async |round| {
            cluster.restart_all().await?;
            let leader = cluster.leader().await?;
            let witness = cluster.node((leader + 1) % 3).client.clone();
            let writer = cluster.node(leader).client.clone();
            let ttl = Duration::from_secs(LATER_S * round as u64);
            let later = put(&writer, &format!("{what}-later-{round}"), ttl).await;
            let meanwhile = put(&writer, &format!("{what}-meanwhile-{round}"), DUE_MEANWHILE).await;
            if what == "failover" {
                cluster.kill(leader)?;
                let others: Vec<usize> = (0..3).filter(|node| *node != leader).collect();
                cluster.leader_among(&others).await?;
            } else {
                cluster.kill_all()?;
                cluster.restart_all().await?;
                cluster.leader().await?;
            }
            // From here on there is a leader.
            let led = Instant::now();
            let first = Mortal { due: led.max(meanwhile.due), ..meanwhile }.watch(&witness).await;
            ensure!(led < later.earliest, "{what} took too long for this test to say anything");
            let second = later.watch(&witness).await;
            println!(
                "{what}: due meanwhile, {first:?} after there was a leader; due later, {second:?} late; of {LATE_MAX:?}"
            );
            Ok(())
        });
        survived.await.unwrap();
    }
}

/// What `hearth-expires-in` says, less what is right at least.
async fn margin(client: &Client, mortal: &Mortal) -> i64 {
    let path = format!("v1/kv/{}", mortal.key);
    let reply = wait::until(READY_BOUND, "a key with a time to live", async || {
        let reply = client.get(&path).await.map_err(|error| format!("{error:#}"))?;
        if reply.status == 200 { Ok(reply) } else { Err(reply.text()) }
    });
    let reply = reply.await.unwrap();
    // After the answer: it must not have less left than this.
    let least = mortal.earliest.saturating_duration_since(Instant::now());
    let left_ms: i64 = reply.header("hearth-expires-in").strip_suffix("ms").unwrap().parse().unwrap();
    left_ms - i64::try_from(least.as_millis()).unwrap()
}

/// Wall clocks that are hours off do nothing to a cluster that goes on, and a single one nothing to one that was
/// down as a whole.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_env = "gnu"), ignore = "needs Linux: LD_PRELOAD with glibc")]
async fn they_do_not_follow_a_wall_clock_that_is_wrong() {
    const AHEAD_S: i64 = 2 * 3600;
    // What several hand-overs and one stop of the whole cluster may take in all, also on a busy machine.
    const LATE_MAX_MS: i64 = 30_000;
    let mut cluster = Cluster::start(Options::default()).await.unwrap();
    let first = cluster.leader().await.unwrap();
    let others = [(first + 1) % 3, (first + 2) % 3];
    let mortal = put(&cluster.node(first).client, "lease", Duration::from_secs(3600)).await;
    // Nothing is written from here on: a node that starts hears nothing of the time in the log.
    for node in others {
        cluster.kill(node).unwrap();
        cluster.set_wall_clock_ahead(node, AHEAD_S).unwrap();
        cluster.restart(node).await.unwrap();
    }
    cluster.kill(first).unwrap();
    cluster.leader_among(&others).await.unwrap();
    let rolling = margin(&cluster.node(others[0]).client, &mortal).await;

    cluster.set_wall_clock_ahead(others[0], -AHEAD_S).unwrap();
    cluster.kill_all().unwrap();
    cluster.restart_all().await.unwrap();
    cluster.leader().await.unwrap();
    let stopped = margin(&cluster.node(first).client, &mortal).await;
    println!("later than right: {rolling} ms after a rolling restart, {stopped} ms after a stop");
    for margin_ms in [rolling, stopped] {
        assert!((0..=LATE_MAX_MS).contains(&margin_ms), "{margin_ms} ms");
    }
    // And it goes on.
    let next = put(&cluster.node(first).client, "next", Duration::from_millis(300)).await;
    next.watch(&cluster.node(others[0]).client).await;
}
