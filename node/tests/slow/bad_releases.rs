//! A cluster under load survives each kind of bad release, and can be rolled back.
//!
//! `examples/hosted.rs` has the bugs. Without the variable `BUG`, it is the previous release.

use std::time::Duration;

use hearthdb_testkit::http::Client;
use hearthdb_testkit::workload::Workload;
use hearthdb_testkit::{Cluster, Options, address, binary};

use crate::fixture::{
    assert_contains, hearth, put_eventually, read_log, stop_and_verify, wait_unready, wait_until,
};

struct Deployment {
    cluster: Cluster,
    visitors: [Client; 3],
    writes: Workload,
}

impl Deployment {
    async fn start(flags: &[&str]) -> Self {
        // Like an application, these nodes precompute nothing. That work starves low-priority threads,
        // which delay the exit of a crashed process.
        let no_pools = ["--compute-cpu-pool=0", "--compute-local-program-pool=0"];
        let options = Options::default().flags(no_pools).flags(flags);
        let mut cluster = Cluster::prepare(options).unwrap();
        let visitors = [0, 1, 2].map(|node| {
            let address = address::free_address().unwrap();
            cluster.set_program(node, Some(&binary::hosted().unwrap()));
            cluster.add_flag(node, format!("--app-listen={address}"));
            Client::new(address)
        });
        cluster.restart_all().await.unwrap();
        let writes = Workload::start(&cluster.clients(), 1, "load");
        Self { cluster, visitors, writes }
    }

    /// Replaces the process of `node` with a release that has `bug`.
    async fn deploy(&mut self, node: usize, bug: &str) {
        if self.cluster.exit_status(node).is_some() {
            self.cluster.wait_stopped(node).await.unwrap();
        } else if self.cluster.node(node).is_started() {
            self.cluster.terminate(node).await.unwrap();
        }
        let variables = [("BUG", bug), ("TOKIO_WORKER_THREADS", "2")];
        self.cluster.spawn_with(node, |command| _ = command.envs(variables)).unwrap();
    }

    async fn roll_out(&mut self, bug: &str) {
        for node in 0..3 {
            self.deploy(node, bug).await;
            let client = self.cluster.client(node);
            let is_ready = async || client.get("readyz").await.is_ok_and(|it| it.status == 200);
            wait_until("the node is ready", is_ready).await;
        }
    }

    async fn roll_back_and_verify(mut self) {
        self.roll_out("").await;
        self.writes.wait_acknowledged(&[0, 1, 2], 5).await.unwrap();
        stop_and_verify(self.writes, &mut self.cluster).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn panic_in_main_stops_the_rollout_and_hearthd_stands_in() {
    let mut deployment = Deployment::start(&[]).await;
    deployment.deploy(0, "main").await;
    assert_eq!(deployment.cluster.wait_stopped(0).await.unwrap().code(), Some(101));
    deployment.writes.wait_acknowledged(&[1, 2], 5).await.unwrap();

    // The release reaches the other nodes anyway, and the operator follows the runbook.
    let Deployment { mut cluster, writes, .. } = deployment;
    let history = writes.stop().await.unwrap();
    cluster.kill_all().unwrap();
    let file = cluster.directory().join("application.toml");
    std::fs::write(&file, "[mail]\nserver = 'smtp.example'").unwrap();
    for node in 0..3 {
        cluster.set_program(node, None);
        let variables = [("HEARTH_STORE_ONLY", "true"), ("HEARTH_ACCEPT_APPLICATION", "hearthd")];
        cluster.spawn_with(node, |it| _ = it.envs(variables).env("HEARTH_CONFIG", &file)).unwrap();
        cluster.set_program(node, Some(&binary::hosted().unwrap()));
    }
    put_eventually(&cluster.client(0), "limit", "10").await;
    wait_unready(&cluster.client(0), "store_only").await.unwrap();
    let log = read_log(cluster.node(1));
    assert_contains(&log, ["mail_server: ignored", "the previous process crashed"]);

    for node in 0..3 {
        cluster.terminate(node).await.unwrap();
    }
    cluster.restart_all().await.unwrap();
    history.verify_on_all(&mut cluster).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failing_setup_stops_the_rollout_but_not_the_store() {
    // A checkpoint that outlasts the timeout would look like a crash.
    let mut deployment = Deployment::start(&["--shutdown-timeout=30s"]).await;
    put_eventually(&deployment.cluster.client(0), "limit", "ten").await;
    for node in 0..3 {
        deployment.deploy(node, "setup").await;
        wait_unready(&deployment.cluster.client(node), "setup failed").await.unwrap();
        deployment.writes.wait_acknowledged(&[0, 1, 2], 5).await.unwrap();
    }
    assert!(!read_log(deployment.cluster.node(0)).contains("the previous process crashed"));
    hearth(&deployment.cluster, "--timeout 50s kv put limit 10").expect_code(0);
    deployment.roll_out("setup").await;
    deployment.roll_back_and_verify().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deadlocked_node_leaves_the_load_balancer_and_keeps_voting() {
    let mut deployment = Deployment::start(&[]).await;
    deployment.cluster.add_flag(0, "--shutdown-timeout=4s");
    deployment.roll_out("deadlock").await;
    let visitor = &deployment.visitors[0];
    // Each request takes one thread.
    for _ in 0..4 {
        drop(tokio::time::timeout(Duration::from_secs(1), visitor.get("deadlock")).await);
    }
    wait_unready(&deployment.cluster.client(0), "threads are blocked").await.unwrap();
    deployment.cluster.kill(1).unwrap();
    deployment.writes.wait_acknowledged(&[0, 2], 5).await.unwrap();
    deployment.deploy(1, "").await;
    deployment.writes.wait_acknowledged(&[1], 5).await.unwrap();
    deployment.roll_back_and_verify().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn aborting_job_costs_one_node_at_a_time_and_backs_off() {
    let mut deployment = Deployment::start(&[]).await;
    deployment.roll_out("job").await;
    // The node that takes this write may abort before it responds, so the client needs the others.
    hearth(&deployment.cluster, "--timeout 50s kv put poison 1").expect_code(0);
    for backoff in ["backs off for 0 s", "backs off for 15 s"] {
        let cluster = &mut deployment.cluster;
        let mut dead = None;
        wait_until("a node aborts", async || {
            dead = (0..3).find(|node| cluster.exit_status(*node).is_some());
            dead.is_some()
        })
        .await;
        let dead = dead.unwrap();
        let others = [(dead + 1) % 3, (dead + 2) % 3];
        let waits = |node: &usize| read_log(cluster.node(*node)).contains(backoff);
        wait_until("the job waits", async || others.iter().any(waits)).await;
        deployment.writes.wait_acknowledged(&others, 5).await.unwrap();
        assert!(others.iter().all(|node| cluster.exit_status(*node).is_none()), "{backoff}");
        deployment.deploy(dead, "job").await;
    }
    hearth(&deployment.cluster, "--timeout 50s kv delete poison").expect_code(0);
    deployment.roll_back_and_verify().await;
}

/// A process keeps its sockets while it dumps its core, or until its starved threads have run.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn aborting_job_costs_one_node_although_that_is_slow_to_exit() {
    let mut deployment = Deployment::start(&[]).await;
    deployment.roll_out("job").await;
    let Deployment { mut cluster, writes, .. } = deployment;
    writes.stop().await.unwrap();
    let mut dying = None;
    wait_until("the job runs", async || {
        let record = cluster.client(0).get_json("v1/kv/hearth/jobs/hearthd/abort").await;
        let name = record.map_or_default(|record| record["running"]["node"].clone());
        dying = (0..3).find(|node| name == format!("n{}", node + 1));
        dying.is_some()
    })
    .await;
    let dying = dying.unwrap();
    let others = [(dying + 1) % 3, (dying + 2) % 3];
    cluster.pause(dying).unwrap();
    put_eventually(&cluster.client(others[0]), "poison", "1").await;
    let waits = |node: &usize| read_log(cluster.node(*node)).contains("was interrupted");
    wait_until("the job waits", async || others.iter().any(waits)).await;
    cluster.kill(dying).unwrap();
    put_eventually(&cluster.client(others[0]), "quorum", "1").await;
    assert!(others.iter().all(|node| cluster.exit_status(*node).is_none()));
}
