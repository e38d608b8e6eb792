//! Members that hold the same, and one whose memory changed by itself.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use hearth_testing::cluster::READY_BOUND;
use hearth_testing::cluster::options::{Links, STEADY};
use hearth_testing::workload::{Workload, put_until_acknowledged};
use hearth_testing::{Cluster, Options, wait};
use serde_json::Value;

/// How often the leader compares the members in these tests.
const INTERVAL: Duration = Duration::from_secs(1);
/// Long enough not to be in memory by chance.
const VALUE: &str = "a value of which a single bit will change in the memory of one node";

async fn start(nodes: usize) -> Result<Cluster> {
    let interval = format!("--cluster-verify-interval={}s", INTERVAL.as_secs());
    let flags = [interval.as_str()].into_iter().chain(STEADY).map(str::to_owned).collect();
    Cluster::start(Options { nodes, flags, ..Options::default() }).await
}

/// Has node `i` compare all members, until each that runs was compared: one may be slow to answer. Whoever is found to
/// differ is told at once. Gives what came of each, in their order, and the whole answer.
async fn verify(cluster: &Cluster, i: usize) -> Result<(Vec<String>, Value)> {
    let stopped = cluster.nodes().len() - cluster.running().len();
    wait::until(READY_BOUND, "all members that run are compared", async || {
        let (findings, found) = verify_once(cluster, i).await.map_err(|error| format!("{error:#}"))?;
        let count = |wanted: &str| findings.iter().filter(|finding| *finding == wanted).count();
        let is_told = count("not_compared") <= stopped || count("differs") + count("disputed") > 0;
        if is_told { Ok((findings, found)) } else { Err(found.to_string()) }
    })
    .await
}

async fn verify_once(cluster: &Cluster, i: usize) -> Result<(Vec<String>, Value)> {
    let client = &cluster.node(i).client;
    let reply = client.send(hyper::Method::POST, client.url(&["v1", "cluster", "verify"])).await?;
    ensure!(reply.status == 200, "{} {}", reply.status, reply.text());
    let found = reply.json()?;
    let members = found["members"].as_array().context("no members")?;
    let findings = members.iter().map(|member| member["finding"].as_str().unwrap_or_default().to_owned());
    Ok((findings.collect(), found))
}

/// The number of comparisons with this result that all nodes made.
async fn verifications(cluster: &Cluster, result: &str) -> Result<u64> {
    let (mut sum, label) = (0, format!("result=\"{result}\""));
    for node in cluster.nodes() {
        let metrics = node.client.metrics().await?;
        let mut lines = metrics.lines().filter(|line| line.starts_with("hearth_store_verifications_total{"));
        let line = lines.find(|line| line.contains(&label)).context("no such metric")?;
        sum += line.rsplit(' ').next().context("no value")?.parse::<u64>()?;
    }
    Ok(sum)
}

/// Waits until node `i` says that it is out of service.
async fn wait_quarantined(cluster: &Cluster, i: usize) -> Result<()> {
    let client = &cluster.node(i).client;
    wait::until(READY_BOUND, "the damaged node is out of service", async || {
        let reply = client.get("readyz").await.map_err(|error| error.to_string())?;
        let is_out = reply.status == 503 && reply.text().contains("[-]state failed: at log index ");
        if is_out { Ok(()) } else { Err(reply.text()) }
    })
    .await
}

/// Damages the leader, or a follower: it leaves service for good, and the others go on.
async fn damaged_memory_is_found(hits_leader: bool) -> Result<()> {
    let mut cluster = start(3).await?;
    let leader = cluster.leader().await?;
    let bad = if hits_leader { leader } else { (leader + 1) % 3 };
    let good: Vec<usize> = (0..3).filter(|i| *i != bad).collect();
    put_until_acknowledged(&cluster.node(leader).client, "damaged", VALUE, READY_BOUND).await?;
    cluster.wait_converged().await?;
    ensure!(verify(&cluster, bad).await?.0 == ["equal"; 3]);

    cluster.node(bad).process()?.damage_memory(VALUE.as_bytes())?;
    let damaged = Instant::now();
    // Nobody asks for comparisons, so there is one each interval. One that has begun may miss the damage, and the next
    // one may not. How long they take is up to the machine.
    let equal = verifications(&cluster, "equal").await?;
    wait_quarantined(&cluster, bad).await?;
    println!("found after {:?}, with a comparison every {INTERVAL:?}", damaged.elapsed());
    let missed = verifications(&cluster, "equal").await? - equal;
    ensure!(missed <= 1, "{missed} comparisons found all members equal behind the damage");

    // No read of any kind, and no leadership.
    for path in ["v1/kv/damaged", "v1/kv/damaged?consistency=local", "v1/kv?prefix=d", "v1/watch?after=0"] {
        let reply = cluster.node(bad).client.get(path).await?;
        ensure!(reply.status == 503 && reply.json()?["code"] == "state_damaged", "{path}: {}", reply.text());
    }
    let leader = cluster.leader_among(&good).await?;
    for i in &good {
        ensure!(cluster.node(*i).client.key("damaged").await?.as_deref() == Some(VALUE));
    }
    let (findings, found) = verify(&cluster, leader).await?;
    ensure!(findings[bad] == "quarantined" && good.iter().all(|i| findings[*i] == "equal"), "{found}");

    // Its log is not in doubt: with it the cluster survives the loss of another node.
    let other = good.into_iter().find(|i| *i != leader).context("three nodes")?;
    cluster.kill(other)?;
    put_until_acknowledged(&cluster.node(leader).client, "after", "v", READY_BOUND).await?;

    // From its log it gets what is right, but nobody can know that.
    cluster.kill(bad)?;
    cluster.spawn(bad)?;
    wait_quarantined(&cluster, bad).await?;
    ensure!(cluster.node(bad).client.get("v1/kv/damaged?consistency=local").await?.status == 503);
    cluster.leader_among(&[leader]).await?;

    // The way back is to take its own place as a new member.
    cluster.spawn(other)?;
    cluster.kill(bad)?;
    cluster.add_flag(bad, "--rejoin");
    cluster.restart(bad).await?;
    wait::until(READY_BOUND, "three equal members", async || {
        let (findings, found) = verify(&cluster, bad).await.map_err(|error| error.to_string())?;
        if findings == ["equal"; 3] { Ok(()) } else { Err(found.to_string()) }
    })
    .await
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc/PID/mem")]
async fn a_follower_whose_memory_changed_leaves_service_for_good() {
    damaged_memory_is_found(false).await.unwrap();
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc/PID/mem")]
async fn a_leader_whose_memory_changed_hands_over_and_leaves_service_for_good() {
    damaged_memory_is_found(true).await.unwrap();
}

/// The last entries may lie on the leader that dies and on a member that is out of service, and nowhere else.
#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc/PID/mem")]
async fn what_only_a_member_out_of_service_has_outlives_the_leader() {
    // More than a leader sends ahead to a member that answers nothing.
    const WRITES: u64 = 500;
    let flags = vec!["--cluster-verify-interval=1s".to_owned()];
    let options = Options { flags, links: Links::Cuttable, ..Options::default() };
    let mut cluster = Cluster::start(options).await.unwrap();
    let leader = cluster.leader().await.unwrap();
    let (bad, good) = ((leader + 1) % 3, (leader + 2) % 3);
    put_until_acknowledged(&cluster.node(leader).client, "damaged", VALUE, READY_BOUND).await.unwrap();
    cluster.wait_converged().await.unwrap();
    cluster.node(bad).process().unwrap().damage_memory(VALUE.as_bytes()).unwrap();
    wait_quarantined(&cluster, bad).await.unwrap();

    cluster.starve(&[good]).unwrap();
    let workload = Workload::start(&[cluster.node(leader).client.clone()], 8, "last");
    workload.wait_acknowledged(&[0], WRITES, 2 * READY_BOUND).await.unwrap();
    cluster.kill(leader).unwrap();
    let ledger = workload.stop().await.unwrap();
    cluster.starve(&[]).unwrap();

    let killed = Instant::now();
    cluster.leader_among(&[good]).await.unwrap();
    println!("another node leads after {:?}", killed.elapsed());
    put_until_acknowledged(&cluster.node(good).client, "after", "v", READY_BOUND).await.unwrap();
    ledger.check(&cluster.node(good).client).await.unwrap();
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc/PID/mem")]
async fn of_two_members_none_leaves_service_and_the_damaged_one_is_named() {
    let mut cluster = start(2).await.unwrap();
    put_until_acknowledged(&cluster.node(0).client, "damaged", VALUE, READY_BOUND).await.unwrap();
    cluster.wait_converged().await.unwrap();
    cluster.node(1).process().unwrap().damage_memory(VALUE.as_bytes()).unwrap();
    let (findings, found) = verify(&cluster, 0).await.unwrap();
    assert_eq!(findings, ["disputed"; 2], "{found}");
    let detail = |i: usize| found["members"][i]["detail"].as_str().unwrap();
    assert_eq!(detail(0), "no majority tells who is right");
    assert!(detail(1).starts_with("its memory does not hold what it has written"), "{found}");
    cluster.wait_ready().await.unwrap();
}

/// Under load, with members that are killed and catch up, no comparison ever finds a difference.
#[tokio::test]
async fn healthy_members_never_differ() {
    const KILLS: usize = 5;
    let mut cluster = start(3).await.unwrap();
    let clients: Vec<_> = cluster.nodes().iter().map(|node| node.client.clone()).collect();
    let workload = Workload::start(&clients, 4, "equal");
    for i in (0..KILLS).map(|round| round % 3) {
        let (findings, found) = verify(&cluster, i).await.unwrap();
        assert_eq!(findings, ["equal"; 3], "{found}");
        cluster.kill(i).unwrap();
        let (findings, found) = verify(&cluster, (i + 1) % 3).await.unwrap();
        assert_eq!(findings[i], "not_compared", "{found}");
        assert_eq!(findings.iter().filter(|finding| **finding == "equal").count(), 2, "{found}");
        cluster.restart(i).await.unwrap();
    }
    let ledger = workload.stop().await.unwrap();
    ledger.check(&cluster.node(0).client).await.unwrap();
    let (findings, found) = verify(&cluster, 0).await.unwrap();
    assert_eq!(findings, ["equal"; 3], "{found}");
    assert!(verifications(&cluster, "equal").await.unwrap() > 0);
    assert_eq!(verifications(&cluster, "different").await.unwrap(), 0);
    cluster.wait_ready().await.unwrap();
}
