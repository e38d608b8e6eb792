//! A blocking wrapper around the test harness's [`Cluster`], for tests that use raw sockets. Panics
//! on failure.

use std::net::{SocketAddr, TcpStream};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, ExitStatus};
use std::time::Duration;

use hearthdb_testkit::http::raw;
use hearthdb_testkit::process::Process;
use hearthdb_testkit::{Cluster, Options, wait};
use rustix::process::{Resource, Rlimit, Signal, setrlimit};
use tempfile::TempPath;

/// Timeout for node startup and for any response, generous enough for a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Removes the `node` label, which is the same on every line, from the output of `/metrics`.
pub fn strip_node_label(metrics: &str) -> String {
    let (_, rest) = metrics.split_once("node=\"").expect("every line has a node label");
    let (name, _) = rest.split_once('"').expect("the label value is terminated");
    metrics
        .replace(&format!("{{node=\"{name}\"}}"), "")
        .replace(&format!(",node=\"{name}\"}}"), "}")
}

/// Asserts that `response` has `status` and contains `text`.
#[track_caller]
pub fn assert_response(response: &str, status: u16, text: &str) {
    assert_status(response, status);
    assert!(response.contains(text), "{text:?} is not in {response:.2000}");
}

#[track_caller]
pub fn assert_status(response: &str, status: u16) {
    let status_line = format!("HTTP/1.1 {status} ");
    assert!(response.starts_with(&status_line), "expected {status}: {response:.2000}");
}

/// A cluster, and the node in it that receives the test's requests.
pub struct TestNode {
    pub cluster: Cluster,
    index: usize,
    pub http: SocketAddr,
}

impl TestNode {
    /// Prepares a single node without starting it. In `flags`, `{peer}` stands for its peer
    /// address.
    pub fn new(flags: &[&str]) -> Self {
        let mut cluster = Cluster::prepare(Options::new(1)).unwrap();
        let (http, peer) = (cluster.node(0).http, cluster.node(0).peer.to_string());
        // A single node has defaults for these flags, and some tests set their own values.
        for argument in ["--name", "n1", "--initial-cluster", &format!("n1={peer}")] {
            cluster.remove_flag(0, argument);
        }
        for flag in flags {
            cluster.add_flag(0, flag.replace("{peer}", &peer));
        }
        Self { cluster, index: 0, http }
    }

    /// Starts a single node and waits until it is ready.
    pub fn start_ready(flags: &[&str]) -> Self {
        Self::start_until_ok(flags, "/readyz")
    }

    /// Starts a single node and waits until `GET path` returns 200.
    pub fn start_until_ok(flags: &[&str], path: &str) -> Self {
        let mut node = Self::new(flags);
        node.spawn();
        node.await_ok(path);
        node
    }

    /// Like [`TestNode::start_ready`], but calls `setup` between fork and exec. `setup` must not
    /// allocate or lock.
    pub fn start_with_setup(
        flags: &[&str],
        mut setup: impl FnMut() -> rustix::io::Result<()> + Send + Sync + 'static,
    ) -> Self {
        let mut node = Self::new(flags);
        #[allow(unsafe_code, reason = "the setting must not affect other tests in this process")]
        // SAFETY: every caller's `setup` makes only system calls.
        let configure = |command: &mut Command| unsafe {
            command.pre_exec(move || Ok(setup()?));
        };
        node.cluster.spawn_with(0, configure).unwrap();
        node.await_ok("/readyz");
        node
    }

    /// Like [`TestNode::start_ready`], with a hard limit on file descriptors.
    pub fn start_with_fd_limit(limit: u32, flags: &[&str]) -> Self {
        let limit = Some(limit.into());
        Self::start_with_setup(flags, move || {
            setrlimit(Resource::Nofile, Rlimit { current: limit, maximum: limit })
        })
    }

    /// Starts a cluster and waits until it is ready. Requests go to the leader.
    pub fn start_cluster(nodes: usize, flags: &[&str]) -> Self {
        let mut cluster = Cluster::prepare(Options::new(nodes).flags(flags)).unwrap();
        block_on(cluster.restart_all()).unwrap();
        block_on(cluster.wait_addresses_committed()).unwrap();
        let index = block_on(cluster.leader()).unwrap();
        Self { http: cluster.node(index).http, cluster, index }
    }

    /// Starts the process without waiting for it.
    pub fn spawn(&mut self) {
        self.cluster.spawn(self.index).unwrap();
    }

    pub fn process(&self) -> &Process {
        self.cluster.node(self.index).process().unwrap()
    }

    /// Returns the processes of the other nodes.
    pub fn peers(&self) -> impl Iterator<Item = &Process> {
        self.cluster
            .nodes()
            .iter()
            .filter(|node| node.http != self.http)
            .map(|node| node.process().unwrap())
    }

    pub fn signal(&self, signal: Signal) {
        self.process().signal(signal).unwrap();
    }

    /// Sends SIGTERM and waits for the process to exit.
    pub fn terminate(&mut self) -> ExitStatus {
        block_on(self.cluster.terminate(self.index)).unwrap()
    }

    /// Waits for the process to exit.
    pub fn wait_exit_code(&mut self) -> Option<i32> {
        block_on(self.cluster.wait_stopped(self.index)).unwrap().code()
    }

    pub fn data_dir(&self) -> PathBuf {
        self.cluster.node(self.index).data_dir.clone()
    }

    pub fn log(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(&self.cluster.node(self.index).log).unwrap())
            .into_owned()
    }

    /// Waits until `GET path` returns 200.
    pub fn await_ok(&mut self, path: &str) {
        block_on(self.cluster.wait_ok(path)).unwrap();
    }

    /// Waits until `condition` holds. On timeout, the panic message includes the log.
    pub fn wait_until(&self, description: &str, mut condition: impl FnMut() -> bool) {
        let poll = async || if condition() { Ok(()) } else { Err(self.log()) };
        block_on(wait::until(TIMEOUT, description, poll)).unwrap();
    }

    pub fn await_log(&self, text: &str) {
        self.wait_until(text, || self.log().contains(text));
    }

    /// Waits until [`TestNode::metrics`] contains exactly this line.
    pub fn await_metric(&self, line: &str) {
        self.wait_until(line, || self.metrics().lines().any(|found| found == line));
    }

    pub fn connect(&self) -> TcpStream {
        raw::connect(self.http).unwrap()
    }

    /// Sends `request` on a new connection, and returns the connection.
    pub fn send(&self, request: impl AsRef<[u8]>) -> TcpStream {
        raw::send(self.http, request).unwrap()
    }

    /// Sends a [`raw::format_request`] and returns the whole response.
    pub fn request(&self, line: &str, headers: &[&str], body: &str) -> String {
        raw::exchange(self.http, raw::format_request(line, headers, body)).unwrap()
    }

    pub fn get(&self, path: &str) -> String {
        self.request(&format!("GET {path}"), &[], "")
    }

    pub fn put_key(&self, key: &str, value: &str) -> String {
        self.request(&format!("PUT /v1/kv/{key}"), &[], value)
    }

    /// Returns the response to `GET /metrics` without the `node` label.
    pub fn metrics(&self) -> String {
        strip_node_label(&self.get("/metrics"))
    }
}

/// Runs `future` on a temporary runtime. Dropping the runtime closes the harness's pooled
/// connections, which would otherwise count towards the node's limits. An async caller needs a
/// multi-threaded runtime.
pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::task::block_in_place(|| {
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
    })
}

/// Starts a node on which `GET /local_program` stays in flight until the returned path is dropped.
pub fn start_with_blocked_program(flags: &[&str]) -> (TestNode, TempPath) {
    let blocker = tempfile::NamedTempFile::new().unwrap().into_temp_path();
    let script = format!("while [ -e '{}' ]; do /bin/sleep 0.05; done", blocker.display());
    let program = [
        "--compute-local-program-path=/bin/sh",
        "--compute-local-program-args=-c",
        &format!("--compute-local-program-args={script}"),
        "--compute-local-program-timeout=2m",
    ];
    (TestNode::start_ready(&[&program, flags].concat()), blocker)
}

/// Returns a token whose ID and secret consist entirely of `digit`.
pub fn token(digit: char) -> String {
    let digits = |count| digit.to_string().repeat(count);
    format!("hearth_{}_{}", digits(16), digits(64))
}

pub fn bearer(token: &str) -> String {
    format!("authorization: Bearer {token}")
}

/// Accepts the token of the digit 3 as an administrator.
pub const TOKENS_FLAG: &str =
    concat!("--security-tokens=", env!("CARGO_MANIFEST_DIR"), "/tests/tokens.toml");

/// Returns the `security.tokens` file entry for the token of `digit`, followed by `extra_lines`.
pub fn token_entry(digit: char, name: &str, role: &str, extra_lines: &str) -> String {
    let (id, secret) = (digit.to_string().repeat(16), digit.to_string().repeat(64));
    let salt = ring::hmac::Key::new(ring::hmac::HMAC_SHA256, &[0; 16]);
    let hash = ring::hmac::sign(&salt, secret.as_bytes());
    let hash: String = hash.as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
    let salt = "0".repeat(32);
    format!(
        "[[token]]\n\
         id = '{id}'\n\
         name = '{name}'\n\
         role = '{role}'\n\
         salt = '{salt}'\n\
         hash = '{hash}'\n\
         {extra_lines}"
    )
}
