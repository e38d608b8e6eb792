//! Leader failure detection, and the behaviour of a restarted leader.

use std::time::Duration;

use anyhow::ensure;
use hearthdb_testkit::Options;
use hearthdb_testkit::cluster::options::NetworkMode;
use hearthdb_testkit::http::{Outcome, Write};
use hearthdb_testkit::workload::put_until_acknowledged;

use crate::fixture::{
    LONG_TIMEOUT_FLAGS, leader_and_term, other_nodes, retry, start_cluster, wait_until,
};

/// Shorter than the time that Raft itself takes to replace a leader.
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

fn long_timeout_options() -> Options {
    Options::default().flags(LONG_TIMEOUT_FLAGS).simulated_network()
}

/// The death of the leader's process is detected without waiting for the election timeout.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crashed_leader_is_replaced_before_election_timeout() {
    let mut cluster = start_cluster(long_timeout_options()).await;
    for round in 0..3 {
        let leader = cluster.leader().await.unwrap();
        cluster.kill(leader).unwrap();
        let client = cluster.client((leader + 1) % 3);
        let key = format!("k{round}");
        put_until_acknowledged(&client, &key, "v", WAIT_TIMEOUT).await.unwrap();
        cluster.restart(leader).await.unwrap();
    }
}

/// A voter that restarts while there is no leader has never connected to the dead leader, but its
/// vote is needed to replace it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_voter_helps_replace_crashed_leader() {
    for (network, restarted_position) in [(NetworkMode::Direct, 0), (NetworkMode::Simulated, 1)] {
        let mut cluster = start_cluster(Options { network, ..long_timeout_options() }).await;
        let leader = cluster.leader().await.unwrap();
        // Among voters with equal logs, the first one campaigns.
        let mut followers = other_nodes(leader);
        followers.sort_unstable();
        followers.rotate_left(restarted_position);
        let [restarted, survivor] = followers;
        cluster.kill(restarted).unwrap();
        cluster.kill(leader).unwrap();
        cluster.spawn(restarted).unwrap();
        let client = cluster.client(survivor);
        put_until_acknowledged(&client, "k", "v", WAIT_TIMEOUT).await.unwrap();
    }
}

/// Connection resets by a middlebox are not mistaken for a crash, because reconnecting succeeds.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_resets_do_not_depose_leader() {
    let mut cluster = start_cluster(long_timeout_options()).await;
    // Retry, because resets that hit three handshakes in a row look like a crash behind a proxy.
    retry(async |_| {
        let (leader, term) = leader_and_term(&mut cluster).await?;
        let name = cluster.node(leader).name.clone();
        let client = cluster.client(leader);
        let network = cluster.network().unwrap();
        let before = network.disruptions();
        for number in 0..50 {
            network.reset_connections(&name);
            let key = format!("k{number}");
            put_until_acknowledged(&client, &key, "v", WAIT_TIMEOUT).await?;
        }
        let resets = network.disruptions() - before;
        let current = leader_and_term(&mut cluster).await?;
        ensure!(current == (leader, term), "leader and term changed to {current:?}");
        ensure!(resets > 50, "too few connections were reset: {resets}");
        Ok(())
    })
    .await;
}

/// A reset does not shorten the pause that the election timeouts allow.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_leader_survives_connection_reset() {
    let mut cluster = start_cluster(long_timeout_options()).await;
    let (leader, term) = leader_and_term(&mut cluster).await.unwrap();
    let client = cluster.client(other_nodes(leader)[0]);
    put_until_acknowledged(&client, "before", "v", WAIT_TIMEOUT).await.unwrap();
    cluster.pause(leader).unwrap();
    cluster.network().unwrap().reset_connections(&cluster.node(leader).name);
    // Longer than the timeout of a handshake.
    tokio::time::sleep(Duration::from_secs(3)).await;
    cluster.resume(leader).unwrap();
    put_until_acknowledged(&client, "after", "v", WAIT_TIMEOUT).await.unwrap();
    assert_eq!(leader_and_term(&mut cluster).await.unwrap(), (leader, term));
}

/// A dead container closes its connections, and then its address is silent. The best candidate may
/// detect this first, and must keep asking until the other voter agrees.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn vanished_leader_is_replaced_before_election_timeout() {
    let mut cluster = start_cluster(long_timeout_options()).await;
    let leader = cluster.leader().await.unwrap();
    let mut followers = other_nodes(leader);
    followers.sort_unstable();
    for follower in followers {
        put_until_acknowledged(&cluster.client(follower), "k", "v", WAIT_TIMEOUT).await.unwrap();
    }
    // Among voters with equal logs, the first one campaigns, so let both receive the last write.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let network = cluster.network().unwrap();
    network.partition([cluster.node(leader).name.clone()]);
    for follower in followers {
        network.reset_connections(&cluster.node(follower).name);
        tokio::time::sleep(Duration::from_millis(400)).await;
    }
    put_until_acknowledged(&cluster.client(followers[0]), "after", "v", WAIT_TIMEOUT)
        .await
        .unwrap();
}

/// A leader that restarts before its failure is detected must not continue in its old term. Entries
/// reach the followers before they are durable on the leader, so the entries that it lost in the
/// crash may have been acknowledged. It would then write different entries with the same term and
/// log index.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quickly_restarted_leader_starts_new_term() {
    let mut cluster = start_cluster(Options::default()).await;
    for round in 0..3u8 {
        let (leader, term_before) = leader_and_term(&mut cluster).await.unwrap();
        cluster.kill_and_restart(leader).await.unwrap();
        let new_leader = cluster.leader().await.unwrap();
        let client = cluster.client(new_leader);
        let key = format!("n-{round}");
        wait_until("an acknowledged append", async || {
            client.write(Write::Age { name: "n", age: round }, Some(&key)).await
                == Outcome::Acknowledged
        })
        .await;
        let term_after = client.metric("hearth_raft_term").await.unwrap();
        assert!(term_after > term_before, "the restarted leader continued in term {term_before}");
    }
    assert_eq!(cluster.node(0).client.get_ages("n").await.unwrap(), [0, 1, 2]);
}
