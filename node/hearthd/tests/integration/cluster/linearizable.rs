//! Linearizable reads are never stale, regardless of leader faults.
//!
//! One key is written and read through all nodes. Its ETag is the revision of its last write,
//! which only increases. A read must therefore return at least the highest ETag that any request
//! returned before the read began. The faults target naive read index implementations: the leader
//! is paused until it is replaced and then queried as it resumes, or it is killed and restarted
//! before its failure is detected.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use hearthdb_testkit::http::{Client, Reply};
use hearthdb_testkit::load::clients::Clients;
use hearthdb_testkit::sys::count_unread_connections;
use hearthdb_testkit::{Cluster, Options, seed, wait};
use rand::RngExt;
use tokio::task::JoinSet;

use crate::fixture::start_cluster;

const ROUNDS: usize = 6;
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of requests queued at the paused leader when it resumes.
const QUEUED_READS: usize = 30;

/// The highest ETag that any request has returned so far.
type HighestEtag = Arc<AtomicU64>;

fn parse_etag(reply: &Reply) -> Result<u64> {
    let etag = reply.header("etag");
    etag.trim_matches('"').parse().with_context(|| format!("ETag {etag:?}"))
}

/// Writes once, and returns whether that was acknowledged. An unacknowledged write may still be
/// applied later, with a higher ETag.
async fn write(client: &Client, highest: &HighestEtag) -> Result<bool> {
    let Ok(reply) = client.request_ok("PUT /v1/kv/k", "v").await else {
        return Ok(false);
    };
    highest.fetch_max(parse_etag(&reply)?, Ordering::SeqCst);
    Ok(true)
}

/// Reads once, and returns whether the node responded. A timeout or a rejection does not count as a
/// stale read.
async fn read(client: &Client, highest: &HighestEtag) -> Result<bool> {
    let etag_min = highest.load(Ordering::SeqCst);
    let found = match client.get("v1/kv/k").await {
        Ok(reply) if reply.status == 200 => parse_etag(&reply)?,
        Ok(reply) if reply.status == 404 => 0,
        _ => return Ok(false),
    };
    ensure!(found >= etag_min, "stale read: {found}, but {etag_min} was returned earlier");
    highest.fetch_max(found, Ordering::SeqCst);
    Ok(true)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow: causes several failovers under load"]
async fn reads_are_never_stale_while_leaders_are_paused_and_killed() {
    let mut cluster = start_cluster(Options::default().flags(["--request-timeout=1s"])).await;
    let highest = HighestEtag::default();
    // Each node has one writer and three readers.
    let load = Clients::start((0..12).map(|worker| {
        let (client, highest) = (cluster.client(worker % 3), Arc::clone(&highest));
        move || {
            let (client, highest) = (client.clone(), Arc::clone(&highest));
            async move {
                let is_served = match worker {
                    0..3 => write(&client, &highest).await?,
                    _ => read(&client, &highest).await?,
                };
                anyhow::Ok(is_served.then_some(worker % 3))
            }
        }
    }));
    let mut random = seed::rng(0);
    for _ in 0..ROUNDS {
        load.wait_served(&[0, 1, 2], 20, WAIT_TIMEOUT).await.unwrap();
        let leader = cluster.leader().await.unwrap();
        if random.random_bool(0.5) {
            cluster.kill(leader).unwrap();
            cluster.spawn(leader).unwrap();
        } else {
            pause_with_queued_reads(&cluster, leader, &highest).await.unwrap();
        }
        cluster.wait_ready().await.unwrap();
    }
    load.wait_served(&[0, 1, 2], 20, WAIT_TIMEOUT).await.unwrap();
    load.stop().await.unwrap();
}

/// Pauses `leader` until a new leader has acknowledged writes, queues reads at it, and resumes it.
async fn pause_with_queued_reads(
    cluster: &Cluster,
    leader: usize,
    highest: &HighestEtag,
) -> Result<()> {
    cluster.pause(leader)?;
    let before = highest.load(Ordering::SeqCst);
    wait::until(WAIT_TIMEOUT, "writes through the next leader", async || {
        match highest.load(Ordering::SeqCst) {
            etag if etag > before + 20 => Ok(()),
            etag => Err(format!("ETag {etag}, was {before} at the pause")),
        }
    })
    .await?;
    let mut queued_reads = JoinSet::new();
    for _ in 0..QUEUED_READS {
        let (client, highest) = (cluster.client(leader), Arc::clone(highest));
        queued_reads.spawn(async move { read(&client, &highest).await });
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
