//! Linearizable reads are never stale, regardless of leader faults.
//!
//! One key is written and read through all nodes. Its ETag is the revision of its last write,
//! which only increases. A read must therefore return at least the highest ETag that any request
//! returned before the read began. The faults target naive read index implementations: the leader
//! is paused until it is replaced and then queried as it resumes, or it is killed and restarted
//! before its failure is detected.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use hearth_testing::http::{Client, Reply};
use hearth_testing::sys::count_unread_connections;
use hearth_testing::{Cluster, Options, seed, wait};
use rand::RngExt;
use tokio::task::JoinSet;

use crate::fixture::start_cluster;

const ROUNDS: usize = 6;
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of requests queued at the paused leader when it resumes.
const QUEUED_READS: usize = 30;

/// The highest ETag returned so far, and the number of responses from each node.
#[derive(Default)]
struct Observations {
    highest_etag: AtomicU64,
    responses: [AtomicU64; 3],
}

impl Observations {
    fn highest_etag(&self) -> u64 {
        self.highest_etag.load(Ordering::SeqCst)
    }

    fn responses(&self) -> [u64; 3] {
        [0, 1, 2].map(|node: usize| self.responses[node].load(Ordering::SeqCst))
    }

    fn record(&self, node: usize, etag: u64) {
        self.highest_etag.fetch_max(etag, Ordering::SeqCst);
        self.responses[node].fetch_add(1, Ordering::SeqCst);
    }
}

fn parse_etag(reply: &Reply) -> Result<u64> {
    let etag = reply.header("etag");
    etag.trim_matches('"').parse().with_context(|| format!("ETag {etag:?}"))
}

/// Writes once. An unacknowledged write may still be applied later, with a higher ETag.
async fn write(client: &Client, node: usize, observations: &Observations) -> Result<()> {
    match client.request("PUT /v1/kv/k", &[], "v").await {
        Ok(reply) if reply.status < 300 => observations.record(node, parse_etag(&reply)?),
        _ => tokio::task::yield_now().await,
    }
    Ok(())
}

/// Reads once. A timeout or a rejection does not count as a stale read.
async fn read(client: &Client, node: usize, observations: &Observations) -> Result<()> {
    let etag_min = observations.highest_etag();
    if let Ok(reply) = client.get("v1/kv/k").await
        && (reply.status == 200 || reply.status == 404)
    {
        let found = if reply.status == 200 { parse_etag(&reply)? } else { 0 };
        ensure!(
            found >= etag_min,
            "stale read: node {node} returned {found}, but {etag_min} was returned earlier"
        );
        observations.record(node, found);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc/net/tcp")]
async fn reads_are_never_stale_while_leaders_are_paused_and_killed() {
    let mut cluster = start_cluster(Options::default().flags(["--request-timeout=1s"])).await;
    let clients = cluster.clients();
    let observations = Arc::new(Observations::default());
    let stop = Arc::new(AtomicBool::new(false));
    let mut load = JoinSet::new();
    for (node, client) in clients.iter().enumerate() {
        for worker in 0..4 {
            let (client, observations, stop) =
                (client.clone(), Arc::clone(&observations), Arc::clone(&stop));
            load.spawn(async move {
                while !stop.load(Ordering::SeqCst) {
                    match worker {
                        0 => write(&client, node, &observations).await?,
                        _ => read(&client, node, &observations).await?,
                    }
                }
                anyhow::Ok(())
            });
        }
    }
    let mut random = seed::rng(0);
    for _ in 0..ROUNDS {
        wait_for_all_nodes(&observations).await.unwrap();
        let leader = cluster.leader().await.unwrap();
        if random.random_bool(0.5) {
            cluster.kill(leader).unwrap();
            cluster.spawn(leader).unwrap();
        } else {
            pause_with_queued_reads(&cluster, leader, &observations).await.unwrap();
        }
        cluster.wait_ready().await.unwrap();
    }
    wait_for_all_nodes(&observations).await.unwrap();
    stop.store(true, Ordering::SeqCst);
    while let Some(result) = load.join_next().await {
        result.unwrap().unwrap();
    }
}

/// Pauses `leader` until a new leader has acknowledged writes, queues reads at it, and resumes it.
async fn pause_with_queued_reads(
    cluster: &Cluster,
    leader: usize,
    observations: &Arc<Observations>,
) -> Result<()> {
    cluster.pause(leader)?;
    let before = observations.highest_etag();
    wait::until(WAIT_TIMEOUT, "writes through the next leader", async || {
        match observations.highest_etag() {
            etag if etag > before + 20 => Ok(()),
            etag => Err(format!("ETag {etag}, was {before} at the pause")),
        }
    })
    .await?;
    let mut queued_reads = JoinSet::new();
    for _ in 0..QUEUED_READS {
        let (client, observations) = (cluster.client(leader), Arc::clone(observations));
        queued_reads.spawn(async move { read(&client, leader, &observations).await });
    }
    let address = cluster.node(leader).http;
    wait::until(WAIT_TIMEOUT, "reads queued at the paused leader", async || {
        match count_unread_connections(address) {
            Ok(QUEUED_READS..) => Ok(()),
            other => Err(format!("{other:?} of {QUEUED_READS}")),
        }
    })
    .await?;
    cluster.resume(leader)?;
    while let Some(result) = queued_reads.join_next().await {
        result??;
    }
    Ok(())
}

async fn wait_for_all_nodes(observations: &Observations) -> Result<()> {
    let before = observations.responses();
    wait::until(WAIT_TIMEOUT, "responses from all nodes", async || {
        let current = observations.responses();
        ensure!((0..3).all(|node| current[node] >= before[node] + 20), "{current:?}");
        Ok(())
    })
    .await
}
