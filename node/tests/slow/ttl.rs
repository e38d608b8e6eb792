//! Keys with a TTL never expire early, and expire within a second of their deadline as long as
//! there is a leader and spare CPU.

use std::time::{Duration, Instant};

use anyhow::ensure;
use hearthdb_testkit::http::Client;
use hearthdb_testkit::{Options, binary, wall_clock};

use crate::fixture::{
    Printed, assert_contains, other_nodes, retry, start_cluster, wait_for, wait_until,
};

/// Maximum median delay in expiring a key while there is a leader.
const MEDIAN_LATENESS_MAX: Duration = Duration::from_secs(1);
/// Maximum delay in expiring any key while there is a leader. It allows for machine stalls.
const LATENESS_MAX: Duration = Duration::from_secs(20);
/// Interval between reads of a key.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A key that was written with a TTL.
struct ExpiringKey {
    key: String,
    /// Send time plus the TTL. The key must not expire earlier.
    earliest_expiry: Instant,
    /// Acknowledgement time plus the TTL. The key should expire by then.
    deadline: Instant,
}

/// Puts a new key with an idempotency key. Its TTL starts between the first attempt and the
/// response.
async fn put(client: &Client, key: &str, ttl: Duration) -> ExpiringKey {
    let sent = Instant::now();
    let path = format!("v1/kv/{key}?ttl={}ms", ttl.as_millis());
    wait_for("a key with a TTL is written", async || {
        let reply = client
            .request(&format!("PUT {path}"), &[("idempotency-key", key)], "v".to_owned())
            .await?;
        ensure!(reply.status == 201, reply.text());
        Ok(())
    })
    .await;
    ExpiringKey { key: key.to_owned(), earliest_expiry: sent + ttl, deadline: Instant::now() + ttl }
}

/// Reads a key, retrying until there is a leader.
async fn read_key(client: &Client, key: &str) -> Option<String> {
    wait_for("a linearizable read", async || client.get_key(key).await).await
}

impl ExpiringKey {
    /// Polls the key with linearizable reads until it expires. Panics if it expires early or is
    /// still present long after its deadline, which is a bug regardless of machine speed. Returns
    /// how far past the deadline the key was last seen.
    async fn wait_for_expiry(&self, client: &Client) -> Duration {
        let mut max_lateness = Duration::ZERO;
        loop {
            let read_started = Instant::now();
            if read_key(client, &self.key).await.is_none() {
                let early = self.earliest_expiry.saturating_duration_since(Instant::now());
                assert!(early.is_zero(), "{}: expired {early:?} early", self.key);
                return max_lateness;
            }
            let late = read_started.saturating_duration_since(self.deadline);
            assert!(
                late <= LATENESS_MAX,
                "{}: still present {late:?} after its deadline",
                self.key
            );
            max_lateness = max_lateness.max(late);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_expire_on_time_on_every_node() {
    let mut cluster = start_cluster(Options::default()).await;
    // Retry, because a machine stall can delay half of the keys.
    retry(async |round| {
        let mut delays = Vec::new();
        for ttl_ms in [1, 50, 150, 400, 1000] {
            for writer in 0..3 {
                let (key, ttl) =
                    (format!("k{round}-{ttl_ms}-{writer}"), Duration::from_millis(ttl_ms));
                let expiring = put(&cluster.node(writer).client, &key, ttl).await;
                delays.push(expiring.wait_for_expiry(&cluster.node((writer + 1) % 3).client).await);
            }
        }
        delays.sort_unstable();
        ensure!(delays[delays.len() / 2] < MEDIAN_LATENESS_MAX, "{delays:?}");
        Ok(())
    })
    .await;

    // A put with no TTL or a longer TTL replaces the original TTL.
    retry(async |round| {
        // Allow time for a second put, and more in each retry.
        let ttl = Duration::from_secs(5 * round as u64);
        let leader = cluster.leader().await?;
        let client = cluster.client(leader);
        let mut kept = Vec::new();
        for (name, query) in [("cleared", ""), ("longer", "?ttl=1h")] {
            let expiring = put(&client, &format!("{name}-{round}"), ttl).await;
            let path = format!("v1/kv/{}{query}", expiring.key);
            let reply = client.request(&format!("PUT {path}"), &[], "w".to_owned()).await?;
            ensure!(reply.status == 200, "{path}: {reply}");
            kept.push(expiring);
        }
        let short_lived = put(&client, &format!("passing-{round}"), ttl).await;
        let reply = client.get(&format!("v1/kv/{}", short_lived.key)).await?;
        ensure!(reply.status == 200, "{reply}");
        let expires_in = reply.header("hearth-expires-in");
        let ms: u128 = expires_in.strip_suffix("ms").unwrap().parse().unwrap();
        assert!(ms <= ttl.as_millis(), "{expires_in} of {ttl:?}");
        ensure!(ms > 0, "the key has expired");
        short_lived.wait_for_expiry(&client).await;
        for expiring in kept {
            assert!(expiring.deadline < Instant::now());
            assert_eq!(read_key(&client, &expiring.key).await.as_deref(), Some("w"));
        }
        Ok(())
    })
    .await;
}

/// A key that is due while there is no leader expires once a leader is elected, and a key that is
/// due later expires on time. This holds across both a failover and a full cluster restart.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ttls_survive_failover_and_restart() {
    const SHORT_TTL: Duration = Duration::from_millis(300);
    // Longer than a failover or restart. It grows with each retry, because a busy machine may take
    // arbitrarily long.
    const LONG_TTL_S: u64 = 12;
    let mut cluster = start_cluster(Options::default()).await;
    for scenario in ["failover", "restart"] {
        retry(async |round| {
            cluster.restart_all().await?;
            let leader = cluster.leader().await?;
            let reader = cluster.client((leader + 1) % 3);
            let writer = cluster.client(leader);
            let ttl = Duration::from_secs(LONG_TTL_S * round as u64);
            let long_lived = put(&writer, &format!("{scenario}-later-{round}"), ttl).await;
            let short_lived =
                put(&writer, &format!("{scenario}-meanwhile-{round}"), SHORT_TTL).await;
            if scenario == "failover" {
                cluster.kill(leader)?;
                let others = other_nodes(leader);
                cluster.leader_among(&others).await?;
            } else {
                cluster.kill_all()?;
                cluster.restart_all().await?;
                cluster.leader().await?;
            }
            // From here on there is a leader.
            let elected_at = Instant::now();
            ExpiringKey { deadline: elected_at.max(short_lived.deadline), ..short_lived }
                .wait_for_expiry(&reader)
                .await;
            ensure!(
                elected_at < long_lived.earliest_expiry,
                "{scenario} took too long, so the round is inconclusive"
            );
            long_lived.wait_for_expiry(&reader).await;
            Ok(())
        })
        .await;
    }
}

/// Returns the milliseconds by which `hearth-expires-in` exceeds the minimum correct remaining TTL.
async fn ttl_margin_ms(client: &Client, expiring: &ExpiringKey) -> i64 {
    let path = format!("v1/kv/{}", expiring.key);
    let reply = wait_for("a key with a TTL is read", async || {
        let reply = client.get(&path).await?;
        ensure!(reply.status == 200, reply.text());
        Ok(reply)
    })
    .await;
    // Computed after the response, so this is a lower bound on the remaining TTL.
    let minimum = expiring.earliest_expiry.saturating_duration_since(Instant::now());
    let remaining_ms: i64 =
        reply.header("hearth-expires-in").strip_suffix("ms").unwrap().parse().unwrap();
    remaining_ms - i64::try_from(minimum.as_millis()).unwrap()
}

/// Wall clocks that are off by hours do not affect TTLs in a running cluster, and a single skewed
/// clock does not affect them across a full cluster restart.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_env = "gnu"), ignore = "needs Linux: LD_PRELOAD with glibc")]
async fn ttls_ignore_skewed_wall_clocks() {
    const CLOCK_SKEW_S: i64 = 2 * 3600;
    // Maximum total delay from several leader changes and one full restart, even on a busy machine.
    const LATENESS_MS_MAX: i64 = 30_000;
    let mut cluster = start_cluster(Options::default()).await;
    let first = cluster.leader().await.unwrap();
    let others = other_nodes(first);
    let expiring = put(&cluster.node(first).client, "lease", Duration::from_secs(3600)).await;
    // There are no further writes, so a restarting node cannot learn the current time from the log.
    for node in others {
        cluster.kill(node).unwrap();
        cluster.set_wall_clock_ahead(node, CLOCK_SKEW_S).unwrap();
        cluster.restart(node).await.unwrap();
    }
    cluster.kill(first).unwrap();
    cluster.leader_among(&others).await.unwrap();
    let rolling_restart_margin_ms = ttl_margin_ms(&cluster.node(others[0]).client, &expiring).await;

    cluster.set_wall_clock_ahead(others[0], -CLOCK_SKEW_S).unwrap();
    cluster.kill_all().unwrap();
    cluster.restart_all().await.unwrap();
    cluster.leader().await.unwrap();
    let full_restart_margin_ms = ttl_margin_ms(&cluster.node(first).client, &expiring).await;
    for margin_ms in [rolling_restart_margin_ms, full_restart_margin_ms] {
        assert!((0..=LATENESS_MS_MAX).contains(&margin_ms), "{margin_ms} ms");
    }
    // New keys still expire on time.
    let next = put(&cluster.node(first).client, "next", Duration::from_millis(300)).await;
    next.wait_for_expiry(&cluster.node(others[0]).client).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_env = "gnu"), ignore = "needs Linux: LD_PRELOAD with glibc")]
async fn wall_clock_ahead_at_a_restart_loses_nothing() {
    let mut cluster = start_cluster(Options::new(1)).await;
    let client = cluster.client(0);
    let expiring = put(&client, "lease", Duration::from_secs(3600)).await;
    let boot_anchor = cluster.node(0).data_dir.join("clock-boot");
    wait_until("the anchor is written", async || boot_anchor.exists()).await;
    cluster.kill(0).unwrap();
    cluster.set_wall_clock_ahead(0, 24 * 3600).unwrap();
    cluster.restart(0).await.unwrap();
    let margin_ms = ttl_margin_ms(&client, &expiring).await;
    assert!((0..=30_000).contains(&margin_ms), "{margin_ms} ms");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_env = "gnu"), ignore = "needs Linux: LD_PRELOAD with glibc")]
async fn restore_distrusts_a_wall_clock_far_ahead() {
    let cluster = start_cluster(Options::new(1)).await;
    let client = &cluster.node(0).client;
    put(client, "lease", Duration::from_secs(3600)).await;
    let (backup, target) = (cluster.directory().join("b"), cluster.directory().join("new"));
    std::fs::write(&backup, client.get("v1/backup").await.unwrap().body).unwrap();
    let skew = wall_clock::skew_environment(400 * 24 * 3600, cluster.directory()).unwrap();
    let restore = |flags: &[&str]| {
        let mut command = std::process::Command::new(binary::hearthd().unwrap());
        command.arg("restore").arg(&backup).arg("--data-dir").arg(&target);
        Printed::new(command.args(flags).envs(skew.clone()).output())
    };
    restore(&[]).expect_error(["days after the data was saved"]);
    assert!(!target.exists());
    assert_contains(&restore(&["--trust-clock"]).stdout, ["expired keys 1,"]);
}
