//! Acknowledged writes survive SIGKILL of the leader during writes, and of all nodes at once.

use std::time::{Duration, Instant};

use anyhow::ensure;
use hearth_testing::http::Outcome;
use hearth_testing::workload::{Workload, WriteHistory};
use hearth_testing::{Cluster, Options, seed, wait};
use rand::RngExt;

const WRITERS_PER_NODE: usize = 2;
const WRITES_TIMEOUT: Duration = Duration::from_secs(60);
const ALL_KILLED_ROUNDS: usize = 4;
/// The failover guarantee: maximum time from the leader's death until a new leader responds.
const FAILOVER_TIME_MAX: Duration = Duration::from_secs(2);

fn print_outcomes(round: &str, write_history: &WriteHistory) {
    let [acknowledged, not_applied, unknown] =
        [Outcome::Acknowledged, Outcome::NotApplied, Outcome::Unknown]
            .map(|outcome| write_history.count(outcome));
    println!("{round}: {acknowledged} acknowledged, {not_applied} not applied, {unknown} unknown");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_killing_leader_and_all_nodes() {
    let mut random = seed::rng(u64::MAX);
    let mut cluster = Cluster::start(Options::default()).await.unwrap();
    let clients = cluster.clients();

    // Kill the leader while clients write through every node. The machine may be busy, so only the
    // fastest of several elections must meet the limit.
    let mut write_histories = Vec::new();
    let killed = wait::retry(wait::DEFAULT_ROUNDS, async |round| {
        let leader = cluster.leader().await.unwrap();
        let survivors: Vec<usize> = (0..3).filter(|i| *i != leader).collect();
        let writes = Workload::start(&clients, WRITERS_PER_NODE, &format!("leader-{round}"));
        writes
            .wait_acknowledged(&[0, 1, 2], random.random_range(50..200), WRITES_TIMEOUT)
            .await
            .unwrap();
        cluster.kill(leader).unwrap();
        let killed = Instant::now();
        cluster.leader_among(&survivors).await.unwrap();
        let failover_time = killed.elapsed();
        println!(
            "a new leader responded {} ms after the kill",
            failover_time.as_millis()
        );
        writes
            .wait_acknowledged(&survivors, 1, WRITES_TIMEOUT)
            .await
            .unwrap();
        println!(
            "both survivors acknowledged writes {} ms after the kill",
            killed.elapsed().as_millis()
        );
        writes
            .wait_acknowledged(&survivors, 100, WRITES_TIMEOUT)
            .await
            .unwrap();
        let write_history = writes.stop().await.unwrap();
        print_outcomes("leader killed", &write_history);
        for survivor in &survivors {
            write_history.verify(&clients[*survivor]).await.unwrap();
        }

        // The killed node restarts and catches up.
        cluster.restart(leader).await.unwrap();
        cluster.wait_converged().await.unwrap();
        write_history.verify(&clients[leader]).await.unwrap();
        write_histories.push(write_history);
        ensure!(
            failover_time < FAILOVER_TIME_MAX,
            "electing a new leader took {failover_time:?}"
        );
        Ok(())
    });
    killed.await.unwrap();

    // Kill all nodes at once under load, several times. If followers persisted entries that the
    // leader had not, the restarted leader must not continue leading from the end of its own
    // shorter log.
    for round in 1..=ALL_KILLED_ROUNDS {
        let writes = Workload::start(&clients, WRITERS_PER_NODE, &format!("all-{round}"));
        writes
            .wait_acknowledged(&[0, 1, 2], random.random_range(20..100), WRITES_TIMEOUT)
            .await
            .unwrap();
        cluster.kill_all().unwrap();
        let write_history = writes.stop().await.unwrap();
        print_outcomes("all killed", &write_history);
        write_histories.push(write_history);
        cluster.restart_all().await.unwrap();
        cluster.wait_converged().await.unwrap();
        for (client, write_history) in clients.iter().flat_map(|client| {
            write_histories
                .iter()
                .map(move |write_history| (client, write_history))
        }) {
            write_history.verify(client).await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_leader_is_replaced_and_resumes_without_data_loss() {
    let mut cluster = Cluster::start(Options::default()).await.unwrap();
    let clients = cluster.clients();
    let leader = cluster.leader().await.unwrap();
    let survivors: Vec<usize> = (0..3).filter(|i| *i != leader).collect();
    let writes = Workload::start(&clients, WRITERS_PER_NODE, "paused");
    writes
        .wait_acknowledged(&[0, 1, 2], 20, WRITES_TIMEOUT)
        .await
        .unwrap();

    cluster.pause(leader).unwrap();
    let paused_at = Instant::now();
    cluster.leader_among(&survivors).await.unwrap();
    println!(
        "a new leader responded {} ms after the pause",
        paused_at.elapsed().as_millis()
    );
    writes
        .wait_acknowledged(&survivors, 20, WRITES_TIMEOUT)
        .await
        .unwrap();
    cluster.resume(leader).unwrap();
    writes
        .wait_acknowledged(&[0, 1, 2], 20, WRITES_TIMEOUT)
        .await
        .unwrap();

    let write_history = writes.stop().await.unwrap();
    print_outcomes("leader paused", &write_history);
    for client in &clients {
        write_history.verify(client).await.unwrap();
    }
}
