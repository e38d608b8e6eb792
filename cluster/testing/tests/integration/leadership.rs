//! What a leader may not do after it was restarted.

use std::time::Duration;

use anyhow::{Result, ensure};
use hearth_testing::cluster::options::Links;
use hearth_testing::http::Outcome;
use hearth_testing::{Cluster, Options, wait};

/// With these a silent leader is replaced after half a minute at the earliest.
const PATIENT: [&str; 3] =
    ["--raft-election-timeout-min=10s", "--raft-election-timeout-max=20s", "--storage-stall-timeout=60s"];
/// Less than that.
const BOUND: Duration = Duration::from_secs(20);

fn patient() -> Options {
    let flags = PATIENT.map(str::to_owned).to_vec();
    Options { flags, links: Links::Cuttable, ..Options::default() }
}

/// A process that dies is not silent: nobody waits until it would be.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_process_died_is_replaced_before_it_is_missed() {
    let mut cluster = Cluster::start(patient()).await.unwrap();
    for round in 0..3 {
        let leader = cluster.leader().await.unwrap();
        cluster.kill(leader).unwrap();
        let client = cluster.node((leader + 1) % 3).client.clone();
        let key = format!("k{round}");
        wait::until(BOUND, "a write behind the death", async || match client.put_key(&key, "v").await {
            Outcome::Acknowledged => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .await
        .unwrap();
        cluster.restart(leader).await.unwrap();
    }
}

/// Who comes back while nobody leads has never reached the leader that died, and is needed to replace it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_voter_that_was_away_helps_to_replace_a_leader_that_died() {
    for (links, is_first_away) in [(Links::Direct, true), (Links::Cuttable, false)] {
        let mut cluster = Cluster::start(Options { links, ..patient() }).await.unwrap();
        let leader = cluster.leader().await.unwrap();
        // Of voters with equal logs the first one stands.
        let (first, second) = match leader {
            0 => (1, 2),
            1 => (0, 2),
            _ => (0, 1),
        };
        let (away, there) = if is_first_away { (first, second) } else { (second, first) };
        cluster.kill(away).unwrap();
        cluster.kill(leader).unwrap();
        cluster.spawn(away).unwrap();
        let client = cluster.node(there).client.clone();
        wait::until(BOUND, "a write without the leader", async || match client.put_key("k", "v").await {
            Outcome::Acknowledged => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .await
        .unwrap();
    }
}

/// Connections that something in between ends are no death: new ones come about.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resets_depose_nobody() {
    let mut cluster = Cluster::start(patient()).await.unwrap();
    // A leader that stands still just when it is reset takes no new connection, and counts as dead.
    let stayed = wait::retry(wait::ROUNDS, async |_| {
        let leader = cluster.leader().await?;
        let name = cluster.node(leader).name.clone();
        let client = cluster.node(leader).client.clone();
        let term = client.metric("hearth_raft_term").await?;
        let network = cluster.network().unwrap();
        let before = network.hindered();
        for number in 0..50 {
            network.reset(&name);
            let key = format!("k{number}");
            wait::until(BOUND, "a write between resets", async || match client.put_key(&key, "v").await {
                Outcome::Acknowledged => Ok(()),
                other => Err(format!("{other:?}")),
            })
            .await?;
        }
        let resets = network.hindered() - before;
        let (leads, now) = (cluster.leader().await?, client.metric("hearth_raft_term").await?);
        ensure!((leads, now) == (leader, term), "node {leader} led in term {term}, now {leads} in {now}");
        ensure!(resets > 50, "few connections were reset: {resets}");
        Ok(())
    });
    stayed.await.unwrap();
}

/// A leader that is killed and back before anyone misses it must not go on in its old term. Entries
/// reach the followers before they are on the leader's own disk; those that it lost with the kill
/// may be acknowledged, and it would write others with the same term and log index.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_restarts_at_once_starts_a_new_term() {
    let mut cluster = Cluster::start(Options::default()).await.unwrap();
    for round in 0..3u8 {
        let leader = cluster.leader().await.unwrap();
        let before = cluster.node(leader).client.metric("hearth_raft_term").await.unwrap();
        cluster.kill(leader).unwrap();
        cluster.restart(leader).await.unwrap();
        let again = cluster.leader().await.unwrap();
        let client = cluster.node(again).client.clone();
        let key = format!("n-{round}");
        wait::until(BOUND, "an age", async || match client.put_age_once("n", round, &key).await {
            Outcome::Acknowledged => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .await
        .unwrap();
        let after = client.metric("hearth_raft_term").await.unwrap();
        println!("leader {leader} restarted in term {before}; {again} leads in term {after}");
        assert!(after > before, "the restarted leader went on in term {before}");
    }
    assert_eq!(ages(&cluster).await.unwrap(), [0, 1, 2]);
}

async fn ages(cluster: &Cluster) -> Result<Vec<u8>> {
    cluster.node(0).client.ages("n").await
}
