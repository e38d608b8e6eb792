//! Clusters with authentication and long timeouts, and the waits and
//! assertions that several test files need.

#![allow(dead_code, reason = "neither test executable uses all of it")]

use std::fmt::Display;
use std::net::TcpStream;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use hearthdb_testkit::cluster::options::STABLE_LEADER_FLAGS;
use hearthdb_testkit::events::{Event, EventStream};
use hearthdb_testkit::http::{Client, Reply, raw};
use hearthdb_testkit::membership::wait_for_members;
use hearthdb_testkit::workload::{Workload, put_until_acknowledged};
use hearthdb_testkit::{Cluster, Node, Options, cli, data_files, wait};
use serde_json::Value;

/// Maximum wait for a response or a condition.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts one node, and returns it with an admin client.
pub async fn start_single_node(flags: &[&str]) -> (Cluster, Client) {
    let options = Options::new(1).flags(flags).flags(STABLE_LEADER_FLAGS);
    let cluster = start_authenticated(options.flags(["--request-timeout=50s"])).await;
    let admin = cluster.node(0).client.patient();
    (cluster, admin)
}

/// Starts a cluster that requires tokens, on a simulated network.
pub async fn start_authenticated(options: Options) -> Cluster {
    start_cluster(Options { authentication: true, ..options.simulated_network() }).await
}

/// Three voters, with admin clients of the leader and of one follower.
pub struct ThreeNodes {
    pub cluster: Cluster,
    pub leader: Client,
    pub follower: Client,
    pub follower_index: usize,
}

impl ThreeNodes {
    pub async fn start(flags: &[&str]) -> Self {
        let options = Options::default().flags(flags).flags(["--request-timeout=15s"]);
        let mut cluster = start_authenticated(options).await;
        wait_for_three_voters(&cluster).await;
        let [leader, follower_index, _] = leader_and_followers(&mut cluster).await;
        let [leader, follower] = [leader, follower_index].map(|i| cluster.node(i).client.patient());
        Self { cluster, leader, follower, follower_index }
    }
}

/// A lock wait that does not time out during a test.
pub const LONG_LOCK_WAIT: Duration = Duration::from_secs(3600);

pub async fn wait_until(description: &str, mut condition: impl AsyncFnMut() -> bool) {
    wait_for(description, async || condition().await.ok_or("still false")).await;
}

pub async fn next_event(events: &mut EventStream) -> Event {
    tokio::time::timeout(WAIT_TIMEOUT, events.next_event())
        .await
        .expect("the stream sent only heartbeats")
        .unwrap()
        .expect("the stream ended")
}

/// Returns the total length of the value files of `node`, in bytes.
pub fn value_file_bytes(node: &Node) -> u64 {
    let files = data_files::value_files(&node.data_dir).unwrap();
    files.values().sum()
}

/// Compacts the history until the value files of `node` take at most `bytes_max`. The node must
/// write checkpoints frequently.
pub async fn wait_reclaimed(node: &Node, bytes_max: u64) {
    wait_until("the value files shrink", async || {
        // The file with the newest revision is never collected.
        node.client.put_key("marker", "").await;
        node.client.compact().await.unwrap();
        value_file_bytes(node) <= bytes_max
    })
    .await;
}

/// Waits until the quarantine of `node` would survive a kill. A node stops serving first, and only
/// then writes the marker, which takes an fsync.
pub async fn wait_quarantine_marker(node: &Node) {
    let marker = node.data_dir.join("quarantine");
    wait_until("the quarantine marker exists", async || marker.exists()).await;
}

/// Reads a response and returns its status.
pub fn read_status(mut stream: TcpStream) -> u16 {
    raw::parse_status(&raw::read_to_end(&mut stream).unwrap()).unwrap()
}

#[track_caller]
pub fn assert_error(reply: &Reply, status: u16, code: &str) {
    assert!(
        reply.status == status && reply.has_code(code),
        "expected {status} {code}, got {reply}"
    );
}

/// Flips bits in the middle of the log records in `data_dir`, and returns the file's path and new
/// contents.
pub fn corrupt_log(data_dir: &Path) -> (PathBuf, Vec<u8>) {
    let files = std::fs::read_dir(data_dir.join("log")).unwrap().map(|file| file.unwrap().path());
    let file = files
        .filter(|path| path.extension().is_some_and(|extension| extension == "wal"))
        .min()
        .unwrap();
    let mut bytes = std::fs::read(&file).unwrap();
    let middle = bytes.iter().rposition(|byte| *byte != 0).unwrap() / 2;
    // A single byte may be a sector tag or part of a header, whose damage loses no entry.
    bytes[middle..][..256].iter_mut().for_each(|byte| *byte ^= 4);
    std::fs::write(&file, &bytes).unwrap();
    (file, bytes)
}

pub async fn start_cluster(options: Options) -> Cluster {
    Cluster::start(options).await.unwrap()
}

/// Polls `check` until it succeeds, and returns its value.
pub async fn wait_for<T, E: Display>(
    description: &str,
    check: impl AsyncFnMut() -> Result<T, E>,
) -> T {
    wait::until(WAIT_TIMEOUT, description, check).await.unwrap()
}

/// Runs [`wait::retry`] with the default number of rounds, and panics if all fail.
pub async fn retry(round: impl AsyncFnMut(usize) -> Result<()>) {
    wait::retry(wait::DEFAULT_ROUNDS, round).await.unwrap();
}

/// Waits until a file contains `text`, and returns its contents.
pub async fn wait_for_text(path: &Path, text: &str) -> String {
    wait_for(text, async || {
        let contents = std::fs::read_to_string(path)?;
        ensure!(contents.contains(text), contents);
        Ok(contents)
    })
    .await
}

/// Waits until the node reports that it is not ready because of `reason`.
pub async fn wait_unready(client: &Client, reason: &str) -> Result<()> {
    wait::until(WAIT_TIMEOUT, reason, async || {
        let reply = client.get("readyz").await?;
        ensure!(reply.status == 503 && reply.text().contains(reason), "{reply}");
        Ok(())
    })
    .await
}

pub async fn wait_for_three_voters(cluster: &Cluster) {
    wait_for_voters(cluster, &["n1", "n2", "n3"]).await;
}

/// Waits until `voters` are the only members.
pub async fn wait_for_voters(cluster: &Cluster, voters: &[&str]) {
    wait_for_members(cluster, voters, &[]).await.unwrap();
}

/// Waits until a counter reaches `target`.
pub async fn wait_for_count(description: &str, target: usize, count: impl Fn() -> usize) {
    wait_for(description, async || {
        let count = count();
        ensure!(count >= target, "{count} of {target}");
        Ok(())
    })
    .await;
}

/// Waits for node `i` to fail, and returns its log.
pub async fn wait_for_failure(cluster: &mut Cluster, i: usize) -> String {
    assert_eq!(cluster.wait_stopped(i).await.unwrap().code(), Some(1));
    read_log(cluster.node(i))
}

/// Waits for node `i` to fail, and returns its fatal error message.
pub async fn fatal_error(cluster: &mut Cluster, i: usize) -> String {
    let log = wait_for_failure(cluster, i).await;
    let line = log.lines().rfind(|line| line.starts_with("hearthd: "));
    line.unwrap().to_owned()
}

pub fn read_log(node: &Node) -> String {
    std::fs::read_to_string(&node.log).unwrap()
}

/// Puts a key, retrying until the write is acknowledged.
pub async fn put_eventually(client: &Client, key: &str, value: &str) {
    put_until_acknowledged(client, key, value, WAIT_TIMEOUT).await.unwrap();
}

#[track_caller]
pub fn assert_contains<const N: usize>(text: &(impl AsRef<str> + ?Sized), parts: [&str; N]) {
    let text = text.as_ref();
    for part in parts {
        assert!(text.contains(part), "no {part:?} in {text}");
    }
}

/// Stops the writers, and checks that all nodes are equal and have exactly the recorded writes.
pub async fn stop_and_verify(writes: Workload, cluster: &mut Cluster) {
    writes.stop().await.unwrap().verify_on_all(cluster).await.unwrap();
}

/// Returns the index of the leader and its term.
pub async fn leader_and_term(cluster: &mut Cluster) -> Result<(usize, u64)> {
    let leader = cluster.leader().await?;
    let term = cluster.node(leader).client.metric("hearth_raft_term").await?;
    Ok((leader, term))
}

/// Returns the indexes of three nodes, starting with the leader's.
pub async fn leader_and_followers(cluster: &mut Cluster) -> [usize; 3] {
    let leader = cluster.leader().await.unwrap();
    [0, 1, 2].map(|offset| (leader + offset) % 3)
}

/// Returns the indexes of the other two nodes of three.
pub fn other_nodes(node: usize) -> [usize; 2] {
    [(node + 1) % 3, (node + 2) % 3]
}

/// Puts the keys `k{number}` concurrently, retrying until all are acknowledged.
pub async fn put_concurrently(
    client: &Client,
    numbers: Range<usize>,
    value: impl Fn(usize) -> String,
) -> Result<()> {
    let puts = numbers.map(|number| {
        let (key, value) = (format!("k{number}"), value(number));
        async move { put_until_acknowledged(client, &key, &value, 2 * WAIT_TIMEOUT).await }
    });
    try_join_all(puts).await.map(drop)
}

/// Flips a bit in every copy of `value` in the memory of `node`.
pub fn corrupt_memory(node: &Node, value: &str) {
    let process = node.process().unwrap();
    process.corrupt_memory(value.as_bytes()).unwrap();
}

/// The exit code and the output of a finished process.
#[derive(Debug)]
pub struct Printed {
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
}

impl Printed {
    pub fn new(output: std::io::Result<Output>) -> Self {
        let output = output.unwrap();
        Self {
            code: output.status.code(),
            stdout: String::from_utf8(output.stdout).unwrap(),
            stderr: String::from_utf8(output.stderr).unwrap(),
        }
    }

    /// Asserts the exit code, and returns stdout followed by stderr.
    #[track_caller]
    pub fn expect_code(&self, code: i32) -> String {
        assert_eq!(self.code, Some(code), "{self:?}");
        format!("{}{}", self.stdout, self.stderr)
    }

    /// Asserts that the process failed with all of `parts` in stderr.
    #[track_caller]
    pub fn expect_error<const N: usize>(&self, parts: [&str; N]) {
        assert_ne!(self.code, Some(0), "{self:?}");
        assert_contains(&self.stderr, parts);
    }

    /// Asserts the exit code, and parses stdout.
    #[track_caller]
    pub fn expect_json(&self, code: i32) -> Value {
        let text = self.expect_code(code);
        serde_json::from_str(&self.stdout).expect(&text)
    }
}

/// Returns the command `hearth LINE`, split at spaces. It runs as the administrator of `cluster`,
/// in its directory.
pub fn hearth_command(cluster: &Cluster, line: &str) -> Command {
    let mut command = cli::command(&cluster.endpoints(), &[]).unwrap();
    let token = cluster.node(0).client.token();
    command.args(line.split(' ')).current_dir(cluster.directory());
    command.envs(token.map(|token| ("HEARTH_TOKEN", token)));
    command
}

/// Runs [`hearth_command`].
pub fn hearth(cluster: &Cluster, line: &str) -> Printed {
    Printed::new(hearth_command(cluster, line).output())
}

/// Runs `hearth LINE --data-dir DIR` for node `i`.
pub fn hearth_on_data_dir(cluster: &Cluster, i: usize, line: &str) -> Printed {
    let mut command = hearth_command(cluster, line);
    Printed::new(command.arg("--data-dir").arg(&cluster.node(i).data_dir).output())
}

/// Adds nodes with these names and waits until they are ready.
pub async fn join_nodes(cluster: &mut Cluster, names: &[&str], flags: &[&str]) {
    for name in names {
        let node = cluster.add_node(name, flags).unwrap();
        cluster.spawn(node).unwrap();
    }
    cluster.wait_ready().await.unwrap();
}

/// Kills node `i` and deletes its data, if it has any yet.
pub fn lose_disk(cluster: &mut Cluster, i: usize) {
    cluster.kill(i).unwrap();
    if cluster.node(i).data_dir.exists() {
        cluster.wipe_data_dir(i).unwrap();
    }
}

/// Waits until the audit lines of `node` that `describe` selects are `expected`, and returns the log.
pub async fn wait_for_audit(
    node: &Node,
    expected: &[&str],
    describe: impl Fn([&str; 5]) -> Option<String>,
) -> String {
    wait_for("the audit lines", async || {
        let log = read_log(node);
        let lines = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let found = lines.filter(|line| line["target"] == "audit").filter_map(|line| {
            let fields = ["address", "principal", "action", "object", "result"];
            describe(fields.map(|name| line[name].as_str().unwrap_or_default()))
        });
        let found = Vec::from_iter(found);
        ensure!(found == expected, "{found:#?}");
        Ok(log)
    })
    .await
}

/// Timeouts with which Raft itself replaces a leader only after at least 30 s.
pub const LONG_TIMEOUT_FLAGS: [&str; 3] = [
    "--raft-election-timeout-min=10s",
    "--raft-election-timeout-max=20s",
    "--storage-stall-timeout=60s",
];

/// Starts a cluster whose disks can be frozen.
pub async fn start_on_disks(options: Options) -> Cluster {
    let options = options.flags(["--storage-disk-free-min=8MiB"]);
    start_cluster(Options { disk_bytes: Some(128 << 20), ..options }).await
}

/// Stops the nodes once they have applied every write.
pub async fn stop_all(cluster: &mut Cluster) {
    for node in cluster.nodes() {
        node.client.patient().revision().await.unwrap();
    }
    for i in 0..cluster.nodes().len() {
        assert!(cluster.terminate(i).await.unwrap().success());
    }
}

/// Starts `nodes` nodes that serve the etcd API, and connects a client to each.
pub async fn start_etcd(nodes: usize) -> (Cluster, Vec<hearthdb_etcd_api::Client>) {
    start_etcd_with(Options::new(nodes).flags(STABLE_LEADER_FLAGS)).await
}

/// Like [`start_etcd`], with other options. The clients send no token.
pub async fn start_etcd_with(options: Options) -> (Cluster, Vec<hearthdb_etcd_api::Client>) {
    let options = Options { etcd_api: true, ..options };
    let cluster = start_cluster(options).await;
    let mut clients = Vec::new();
    for node in cluster.nodes() {
        clients.push(node.etcd_client().await.unwrap());
    }
    (cluster, clients)
}
