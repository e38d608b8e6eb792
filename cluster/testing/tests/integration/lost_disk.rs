//! A node's disk is lost at the worst moment: while the cluster forms, under load, while another node restarts. What
//! was acknowledged is not lost with it, and the node does not come back as if nothing had happened.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use hearth_testing::cluster::READY_BOUND;
use hearth_testing::cluster::options::STEADY;
use hearth_testing::http::{Client, Outcome};
use hearth_testing::membership::{remove, wait_members, wait_removed};
use hearth_testing::workload::{Workload, put_until_acknowledged};
use hearth_testing::{Cluster, Options, seed, wait};
use rand::RngExt;

/// Clusters that form while a disk is lost.
const FORMED: usize = 6;
/// After this a cluster has formed, on most machines.
const FORMING_MS: u64 = 600;
/// Clusters that lose a disk under load.
const LOADED: usize = 2;

/// Node `i` loses its disk and starts again.
fn lose_disk(cluster: &mut Cluster, i: usize) {
    cluster.kill(i).unwrap();
    // It may have been killed before it made anything.
    if cluster.node(i).data_dir.exists() {
        cluster.wipe(i).unwrap();
    }
    cluster.spawn(i).unwrap();
}

/// What node `i` said when it was refused; `None` when it is ready.
async fn refusal(cluster: &mut Cluster, i: usize) -> Option<String> {
    wait::until(READY_BOUND, "the node is ready or refused", async || {
        if let Some(status) = cluster.ended(i) {
            let log = std::fs::read_to_string(&cluster.node(i).log).unwrap();
            assert_eq!(status.code(), Some(1), "{log}");
            cluster.kill(i).unwrap();
            return Ok(log.lines().last().map(str::to_owned));
        }
        match cluster.node(i).client.get("readyz").await {
            Ok(reply) if reply.status == 200 => Ok(None),
            other => Err(format!("{other:?}")),
        }
    })
    .await
    .unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn while_the_cluster_forms() {
    let mut random = seed::random(1);
    for round in 0..FORMED {
        let mut cluster = Cluster::prepare(Options::default()).unwrap();
        for i in 0..3 {
            cluster.spawn(i).unwrap();
        }
        let (victim, after_ms) = (random.random_range(0..3), random.random_range(0..FORMING_MS));
        tokio::time::sleep(Duration::from_millis(after_ms)).await;
        lose_disk(&mut cluster, victim);
        let refused = refusal(&mut cluster, victim).await;
        println!("round {round}: n{} after {after_ms} ms: {refused:?}", victim + 1);
        if let Some(refused) = &refused {
            assert!(refused.contains("lost its disk"), "{refused}");
            // Those that had not joined cannot without the founder.
            if victim == 0 {
                continue;
            }
        }
        cluster.wait_ready().await.unwrap();
        put_until_acknowledged(&cluster.node(0).client, "k", "v", READY_BOUND).await.unwrap();
        for node in cluster.nodes().iter().filter(|node| node.is_started()) {
            assert_eq!(node.client.key("k").await.unwrap().as_deref(), Some("v"));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn under_load_while_another_node_restarts() {
    let mut random = seed::random(2);
    for round in 0..LOADED {
        let mut cluster = Cluster::start(Options::default()).await.unwrap();
        let clients: Vec<Client> = cluster.nodes().iter().map(|node| node.client.clone()).collect();
        let victim = random.random_range(0..3);
        let (restarts, stays) = ((victim + 1) % 3, (victim + 2) % 3);
        let writes = Workload::start(&clients, 2, &format!("r{round}"));
        writes.wait_acknowledged(&[0, 1, 2], random.random_range(1..200), READY_BOUND).await.unwrap();
        // The one that restarts has what the victim had acknowledged, or the one that stays has.
        cluster.kill(restarts).unwrap();
        lose_disk(&mut cluster, victim);
        cluster.spawn(restarts).unwrap();
        let refused = refusal(&mut cluster, victim).await;
        println!("round {round}: n{}, while n{} restarts: {refused:?}", victim + 1, restarts + 1);
        assert!(refused.unwrap().contains("lost its disk"));
        writes.wait_acknowledged(&[restarts, stays], 20, READY_BOUND).await.unwrap();
        let ledger = writes.stop().await.unwrap();
        println!("{} acknowledged", ledger.count(Outcome::Acknowledged));
        for node in [restarts, stays] {
            ledger.check(&clients[node]).await.unwrap();
        }
    }
}

fn copy(from: &Path, to: &Path) {
    assert!(Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
}

/// What a snapshot of the machine does, or a copy of its files.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_copy_of_its_directory_is_refused_and_the_others_go_on() {
    // Only the leader that it had confirmed its log to can tell: on a slow machine, too, that one goes on to lead.
    let flags = STEADY.map(str::to_owned).to_vec();
    let mut cluster = Cluster::start(Options { flags, ..Options::default() }).await.unwrap();
    let leader = cluster.leader().await.unwrap();
    let (victim, client) = ((leader + 1) % 3, cluster.node(leader).client.clone());
    let (data_dir, old) = (cluster.node(victim).data_dir.clone(), cluster.directory().join("old"));
    assert_eq!(cluster.terminate(victim).await.unwrap().code(), Some(0));
    copy(&data_dir, &old);
    cluster.restart(victim).await.unwrap();
    for key in ["a", "b", "c"] {
        assert_eq!(client.put_key(key, "v").await, Outcome::Acknowledged);
    }
    cluster.wait_converged().await.unwrap();

    cluster.kill(victim).unwrap();
    cluster.wipe(victim).unwrap();
    copy(&old, &data_dir);
    cluster.spawn(victim).unwrap();
    let ended = wait::until(READY_BOUND, "the node ends", async || {
        cluster.ended(victim).ok_or_else(|| "it runs".to_owned())
    });
    assert_eq!(ended.await.unwrap().code(), Some(1));
    cluster.kill(victim).unwrap();
    // The next start knows at once.
    cluster.spawn(victim).unwrap();
    let refused = refusal(&mut cluster, victim).await.unwrap();
    println!("{refused}");
    assert!(refused.contains("lacks entries") && refused.contains("--rejoin"), "{refused}");

    let log = std::fs::read_to_string(&cluster.node(leader).log).unwrap();
    assert_eq!(log.matches("a member lacks log entries").count(), 1, "{log}");
    assert!(!log.contains("panicked"), "{log}");
    assert_eq!(client.put_key("d", "v").await, Outcome::Acknowledged);
    cluster.add_flag(victim, "--rejoin");
    cluster.restart(victim).await.unwrap();
    cluster.wait_equal().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_node_gets_a_new_place_when_it_asks_for_one() {
    let mut cluster = Cluster::start(Options::default()).await.unwrap();
    let removed = (cluster.leader().await.unwrap() + 1) % 3;
    let name = cluster.node(removed).name.clone();
    remove(&cluster.running(), &name, Some("even-voters")).await.unwrap();
    println!("{}", wait_removed(cluster.node(removed), READY_BOUND).await.unwrap());
    cluster.kill(removed).unwrap();
    cluster.add_flag(removed, "--rejoin");
    cluster.restart(removed).await.unwrap();
    wait_members(&cluster, &["n1", "n2", "n3"], &[], READY_BOUND).await.unwrap();
}
