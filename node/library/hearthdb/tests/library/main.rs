//! Tests of the public API, on clusters within this process.

#![allow(clippy::unwrap_used, clippy::panic, reason = "tests fail by panicking")]

mod application_name;
mod backends;
mod clock;
mod containment;
mod differential;
mod failover;
mod handlers;
mod http;
mod indexes;
mod job_operations;
mod lifecycle;
mod listener;
mod live_queries;
mod local_reads;
mod logs;
mod once;
mod ports;
mod queues;
mod rights;
mod roles;
mod routes;
mod rows;
mod singleton;
mod startup;
mod store;
mod tables;
mod transactions;

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use axum::Router;
use hearth::testing::Cluster;
use hearth::{App, Config, Key};
use hearthdb_testkit::http::Client;

/// Generous enough for a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Keeps a busy machine from failing requests or changing the leader.
const PATIENT: [&str; 4] = [
    "--request-timeout=50s",
    "--raft-election-timeout-min=3s",
    "--raft-election-timeout-max=4s",
    "--storage-stall-timeout=50s",
];

/// Returns the equivalent of these flags.
fn config<'a>(flags: impl IntoIterator<Item = &'a str>) -> Config {
    flags.into_iter().fold(Config::new(), |config, flag| {
        match flag.split_once('=').unwrap_or((flag, "true")) {
            ("--config", path) => config.file(path),
            (flag, value) => config.set(&flag[2..].replace('-', "_"), value),
        }
    })
}

fn empty_app() -> App {
    App::new("test", "0")
}

fn serving(router: Router) -> impl Fn() -> App + Send + Sync {
    move || empty_app().serve(router.clone())
}

async fn start(
    nodes: usize,
    app: impl Fn() -> App + Send + Sync + 'static,
    flags: &[&str],
) -> Cluster {
    Cluster::start_with(nodes, app, config([&PATIENT, flags].concat())).await.unwrap()
}

fn address(cluster: &Cluster, node: usize) -> SocketAddr {
    cluster.url(node).strip_prefix("http://").unwrap().parse().unwrap()
}

/// Returns a client of Hearth's own API.
fn api(cluster: &Cluster, node: usize) -> Client {
    Client::new(cluster.api_url(node).strip_prefix("http://").unwrap().parse().unwrap()).patient()
}

/// Returns the reason why the application of `node` is not ready, as the first node reports it, or "".
async fn unready_reason(cluster: &Cluster, node: usize) -> String {
    let status = api(cluster, 0).get_json("/v1/cluster").await.unwrap();
    let name = format!("n{}", node + 1);
    let member =
        status["members"].as_array().unwrap().iter().find(|it| it["name"] == name).unwrap();
    member["unready_reason"].as_str().unwrap_or_default().to_owned()
}

fn client(cluster: &Cluster, node: usize) -> Client {
    Client::new(address(cluster, node)).patient()
}

/// Returns the number of times that `node` asks the leader for a read during `work`, and the maximum
/// number of those that its background task can have caused.
async fn read_indexes(cluster: &Cluster, node: usize, work: impl Future) -> (u64, u64) {
    let api = api(cluster, node);
    let count = async || api.metric("hearth_raft_read_index_duration_seconds_count").await.unwrap();
    let started = Instant::now();
    let before = count().await;
    work.await;
    (count().await - before, 4 * (started.elapsed().as_secs() + 1))
}

/// Runs `read` while `follower` lacks the effects of `write`, and can still read its own copy. The
/// partition ends soon afterwards, so a `read` that asks the leader completes too.
async fn on_stale_follower<T>(
    cluster: &Cluster,
    follower: usize,
    write: impl Future,
    read: impl Future<Output = T>,
) -> T {
    cluster.store(follower).get(Key::<()>::new("up to date")).await.unwrap();
    cluster.partition(&[follower]);
    write.await;
    let heal = async {
        tokio::time::sleep(Duration::from_millis(150)).await;
        cluster.heal();
    };
    tokio::join!(read, heal).0
}

async fn within_timeout<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, future).await.unwrap()
}

async fn wait_until(description: &str, mut check: impl AsyncFnMut() -> bool) {
    let check = async || check().await.ok_or("not yet");
    hearthdb_testkit::wait::until(TIMEOUT, description, check).await.unwrap();
}
