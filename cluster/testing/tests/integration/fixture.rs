//! Clusters with authentication and long timeouts, and a terse client that panics on transport
//! errors, with the waits and assertions that several test files need.

use std::fmt::Display;
use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use hearth_testing::cluster::options::STABLE_LEADER_FLAGS;
use hearth_testing::events::{Event, EventStream};
use hearth_testing::http::{Client, Reply, raw};
use hearth_testing::membership::wait_for_members;
use hearth_testing::workload::{Workload, put_until_acknowledged};
use hearth_testing::{Cluster, Node, Options, cli, data_files, wait};
use serde_json::{Value, json};
use tokio::task::JoinHandle;

/// Maximum wait for a response or a condition.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts one node, and returns it with an admin client.
pub async fn start_single_node(flags: &[&str]) -> (Cluster, ApiClient) {
    let options = Options::new(1).flags(flags).flags(STABLE_LEADER_FLAGS);
    let cluster = start_authenticated(options.flags(["--request-timeout=50s"])).await;
    let admin = ApiClient::admin(cluster.node(0));
    (cluster, admin)
}

/// Starts a cluster that requires tokens, on a simulated network.
pub async fn start_authenticated(options: Options) -> Cluster {
    start_cluster(Options { authentication: true, ..options.simulated_network() }).await
}

/// Three voters, with admin clients of the leader and of one follower.
pub struct ThreeNodes {
    pub cluster: Cluster,
    pub leader: ApiClient,
    pub follower: ApiClient,
    pub follower_index: usize,
}

impl ThreeNodes {
    pub async fn start(flags: &[&str]) -> Self {
        let options = Options::default().flags(flags).flags(["--request-timeout=15s"]);
        let mut cluster = start_authenticated(options).await;
        wait_for_three_voters(&cluster).await;
        let [leader, follower_index, _] = leader_and_followers(&mut cluster).await;
        let [leader, follower] =
            [leader, follower_index].map(|i| ApiClient::admin(cluster.node(i)));
        Self { cluster, leader, follower, follower_index }
    }
}

/// A client that sends one principal's requests to one node. A `line` argument is an HTTP method
/// and a target, such as `GET /v1/kv/a`.
#[derive(Clone)]
pub struct ApiClient {
    pub client: Client,
    address: SocketAddr,
}

impl ApiClient {
    pub fn admin(node: &Node) -> Self {
        let client =
            Client::with_timeout(node.http, WAIT_TIMEOUT).unwrap().with_token(node.client.token());
        Self { client, address: node.http }
    }

    /// Creates a token, and returns a client that uses it.
    pub async fn create_token(&self, token: Value) -> Self {
        let created = self.send_ok("POST /v1/tokens", token).await;
        Self { client: self.client.with_token(created["token"].as_str()), address: self.address }
    }

    /// Creates a token with write access to the prefix `name/`, and returns a client that uses it.
    pub async fn create_tenant(&self, name: &str) -> Self {
        self.create_token(
            json!({ "name": name, "role": "write", "prefixes": [format!("{name}/")] }),
        )
        .await
    }

    pub async fn send(&self, line: &str, headers: &[(&str, &str)], body: impl ToString) -> Reply {
        let (method, path) = line.split_once(' ').unwrap();
        self.client.request(method.parse().unwrap(), path, headers, body.to_string()).await.unwrap()
    }

    /// Sends a request that must succeed, and returns its JSON body or null.
    pub async fn send_ok(&self, line: &str, body: impl ToString) -> Value {
        let reply = self.send(line, &[], body).await;
        assert!(reply.status < 300, "{line}: {reply}");
        if reply.body.is_empty() { Value::Null } else { reply.json().unwrap() }
    }

    /// Sends a request in the background.
    pub fn spawn(&self, line: &str, body: &str) -> JoinHandle<Reply> {
        let (api, line, body) = (self.clone(), line.to_owned(), body.to_owned());
        tokio::spawn(async move { api.send(&line, &[], body).await })
    }

    /// Sends a request and leaves the response unread.
    pub fn send_unread(&self, line: &str) -> TcpStream {
        raw::send(self.address, raw::format_request(line, &[&self.authorization()], "")).unwrap()
    }

    /// Sends the headers and waits until the handler requests the body. The returned function sends
    /// the body.
    pub fn withhold_body(&self, line: &str, body: String) -> impl FnOnce() -> TcpStream + use<> {
        let request =
            raw::format_request(line, &[&self.authorization(), "expect: 100-continue"], &body);
        let mut stream = raw::send(self.address, request.strip_suffix(&body).unwrap()).unwrap();
        let response = raw::read_until(&mut stream, "\r\n\r\n").unwrap();
        assert_eq!(raw::parse_status(&response).unwrap(), 100, "{response}");
        move || {
            stream.write_all(body.as_bytes()).unwrap();
            stream
        }
    }

    fn authorization(&self) -> String {
        format!("authorization: Bearer {}", self.client.token().unwrap())
    }

    /// Writes `count` values of one million bytes each.
    pub async fn put_megabytes(&self, prefix: &str, count: usize) {
        for i in 0..count {
            self.send_ok(&format!("PUT /v1/kv/{prefix}{i}"), "x".repeat(1_000_000)).await;
        }
    }

    /// Returns the current revision, from a linearizable read.
    pub async fn revision(&self) -> u64 {
        self.client.revision().await.unwrap()
    }

    /// Opens a session that outlives the test.
    pub async fn open_session(&self) -> u64 {
        self.send_ok("POST /v1/sessions?ttl=1h", "").await["session"].as_u64().unwrap()
    }

    /// Acquires `lock` with a new session, and returns that session.
    pub async fn acquire_lock(&self, lock: &str) -> u64 {
        let session = self.open_session().await;
        self.send_ok(&format!("PUT /v1/locks/{lock}?session={session}"), "").await;
        session
    }

    /// Requests `lock` in the background with a new session. Returns the session ID and the request
    /// task once the session is queued or the request has finished.
    pub async fn spawn_lock_wait(&self, lock: &str, wait: Duration) -> (u64, JoinHandle<Reply>) {
        let session = self.open_session().await;
        let request = self
            .spawn(&format!("PUT /v1/locks/{lock}?session={session}&wait={}s", wait.as_secs()), "");
        wait_until("the session is queued", async || {
            let lock = self.send_ok(&format!("GET /v1/locks/{lock}"), "").await;
            request.is_finished()
                || lock["waiting"]
                    .as_array()
                    .unwrap()
                    .iter()
                    .any(|entry| entry["session"] == session)
        })
        .await;
        (session, request)
    }

    /// Returns the session that holds `lock`.
    pub async fn lock_holder(&self, lock: &str) -> Option<u64> {
        self.send_ok(&format!("GET /v1/locks/{lock}"), "").await["holders"][0]["session"].as_u64()
    }

    /// Opens the stream of an election that has a leader, and consumes the initial event.
    pub async fn observe_election(&self, election: &str) -> EventStream {
        let mut events = self
            .client
            .open_event_stream(&format!("v1/elections/{election}?watch=true"), &[])
            .await
            .unwrap();
        assert_eq!(next_event(&mut events).await.kind, "leader");
        events
    }

    /// Sends a request without a body, and returns the status of the response.
    pub async fn status(&self, line: &str) -> u16 {
        self.send(line, &[], "").await.status
    }

    pub async fn release_lock(&self, lock: &str, session: u64) {
        self.send_ok(&format!("DELETE /v1/locks/{lock}?session={session}"), "").await;
    }

    pub async fn metric(&self, name: &str) -> u64 {
        self.client.metric(name).await.unwrap()
    }
}

/// A lock wait that does not time out during a test.
pub const LONG_LOCK_WAIT: Duration = Duration::from_secs(3600);

pub async fn wait_until(description: &str, mut condition: impl AsyncFnMut() -> bool) {
    wait_for(description, async || condition().await.then_some(()).ok_or("still false")).await;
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

/// Flips a bit in the middle of the log records in `data_dir`, and returns the file's path and new
/// contents.
pub fn corrupt_log(data_dir: &Path) -> (PathBuf, Vec<u8>) {
    let files = std::fs::read_dir(data_dir.join("log")).unwrap().map(|file| file.unwrap().path());
    let file = files
        .filter(|path| path.extension().is_some_and(|extension| extension == "wal"))
        .min()
        .unwrap();
    let mut bytes = std::fs::read(&file).unwrap();
    let middle = bytes.iter().rposition(|byte| *byte != 0).unwrap() / 2;
    bytes[middle] ^= 4;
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
    let write_history = writes.stop().await.unwrap();
    cluster.wait_replicas_equal().await.unwrap();
    for i in cluster.active_indexes() {
        write_history.verify(&cluster.node(i).client).await.unwrap();
    }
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
