//! Tests of the supervisor with fake nodes: shell scripts, and tasks that serve `GET /readyz`.

use std::io::{self, Write};
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use crate::dev::node::{NodeProgram, SupervisorLimits, node_args};
use crate::dev::options::DevOptions;
use crate::dev::output::MergedOutput;
use crate::dev::supervise::Cluster;
use crate::dev::welcome::WelcomeMessage;
use crate::dev::{data_dir, ports};

/// Timeout for conditions, far longer than any should take.
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);

/// Responses to `GET /readyz`.
pub(super) const READY: &str = "HTTP/1.1 200 OK\r\n\r\n";
pub(super) const NOT_READY: &str =
    "HTTP/1.1 503 Service Unavailable\r\n\r\n[+]storage ok\n[-]leader failed: none\n";

fn options(nodes: u16) -> DevOptions {
    DevOptions {
        nodes,
        base_port: 8080,
        peer_base_port: 7080,
        app_base_port: None,
        etcd_base_port: None,
        data_dir: "/d".into(),
        kill_leader_every: None,
    }
}

/// Serves every request with the result of `response`.
pub(super) async fn serve(response: impl Fn() -> &'static str + Send + 'static) -> SocketAddr {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = [0; 1024];
            let read = stream.read(&mut request).await.unwrap();
            assert!(request[..read].starts_with(b"GET /readyz?verbose HTTP/1.1\r\n"));
            stream.write_all(response().as_bytes()).await.unwrap();
        }
    });
    address
}

#[test]
fn node_args_include_identity_and_peers() {
    assert_eq!(
        node_args(&options(3), 1),
        [
            "--name",
            "n2",
            "--data-dir",
            "/d/n2",
            "--http-listen",
            "127.0.0.1:8081",
            "--peer-listen",
            "127.0.0.1:7081",
            "--initial-cluster",
            "n1=127.0.0.1:7080,n2=127.0.0.1:7081,n3=127.0.0.1:7082",
            "--app-open-roles",
        ]
    );
}

#[tokio::test]
async fn per_node_variables_are_not_inherited() {
    let output = MergedOutput::start(io::sink(), false);
    let cluster =
        Cluster::new(&options(3), fake_node("true"), SupervisorLimits::default(), &output);
    let command = cluster.nodes[0].command();
    let removed: Vec<_> = command
        .as_std()
        .get_envs()
        .filter(|(_, value)| value.is_none())
        .map(|(name, _)| name)
        .collect();
    for name in
        ["HEARTH_NAME", "HEARTH_HTTP_ADVERTISE", "HEARTH_CONFIG", "HEARTH_JOIN", "HEARTH_REJOIN"]
    {
        assert!(removed.contains(&name.as_ref()), "{name}");
    }
    assert!(!removed.contains(&"HEARTH_LOG_LEVEL".as_ref()));
}

#[test]
fn rejects_inconsistent_options() {
    let validate = |nodes, base_port, peer_base_port| {
        DevOptions {
            app_base_port: None,
            nodes,
            base_port,
            peer_base_port,
            etcd_base_port: Some(2379),
            data_dir: "d".into(),
            kill_leader_every: None,
        }
        .validated()
    };
    assert!(validate(3, 8080, 7080).unwrap().data_dir.is_absolute());
    assert!(validate(9, 65527, 65518).is_ok());
    for (nodes, base_port, peer_base_port, expected) in [
        (
            3,
            8080,
            2381,
            "--peer-base-port 2381 and --etcd-base-port 2379 overlap. Choose base ports at \
             least 3 apart",
        ),
        (3, 0, 7080, "--base-port must be at least 1"),
        (
            3,
            8080,
            65534,
            "--peer-base-port 65534 is too high: 3 consecutive ports must fit below 65536",
        ),
        (
            3,
            8080,
            8082,
            "--base-port 8080 and --peer-base-port 8082 overlap. Choose base ports at \
             least 3 apart",
        ),
        (
            3,
            8082,
            8080,
            "--base-port 8082 and --peer-base-port 8080 overlap. Choose base ports at \
             least 3 apart",
        ),
    ] {
        assert_eq!(validate(nodes, base_port, peer_base_port).unwrap_err().to_string(), expected);
    }
}

#[tokio::test]
async fn error_names_port_in_use() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port();
    let output = MergedOutput::start(io::sink(), false).line_sender("dev", None);
    let error = async |base_port, peer_base_port| {
        let options = DevOptions { base_port, peer_base_port, ..options(1) };
        ports::wait_until_free(&options, Duration::ZERO, &output).await.unwrap_err().to_string()
    };
    assert_eq!(
        error(port, 1).await,
        format!(
            "port {port} (HTTP of n1) is in use. Stop the process that is listening on it, or \
             choose other ports with --base-port"
        )
    );
    // Another test may take a port that was just free, so retry with a different port.
    let mut message = String::new();
    for _ in 0..100 {
        let free = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
        message = error(free, port).await;
        if !message.contains("(HTTP of n1)") {
            break;
        }
    }
    assert!(message.starts_with(&format!("port {port} (peers of n1) is in use")), "{message}");
}

#[tokio::test]
async fn waits_for_ports_to_become_free() {
    let [http, peers] = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let [base_port, peer_base_port] =
        [&http, &peers].map(|taken| taken.local_addr().unwrap().port());
    let options = DevOptions { base_port, peer_base_port, ..options(1) };
    let printed = Sink::default();
    let output = MergedOutput::start(printed.clone(), false).line_sender("dev", None);
    let stop = async {
        assert!(eventually(|| printed.text().contains("(HTTP of n1) is in use; waiting")).await);
        drop((http, peers));
    };
    let (free, ()) = tokio::join!(ports::wait_until_free(&options, TIMEOUT, &output), stop);
    free.unwrap();
    assert_eq!(printed.text().matches("waiting").count(), 1, "{}", printed.text());
}

#[test]
fn data_dir_is_tied_to_one_layout() {
    let root = tempfile::tempdir().unwrap();
    let mut options = DevOptions { data_dir: root.path().join("a/b"), ..options(3) };
    data_dir::prepare(&options).unwrap();
    data_dir::prepare(&options).unwrap();
    options.base_port = 9090;
    data_dir::prepare(&options).unwrap();
    options.nodes = 5;
    data_dir::prepare(&options).unwrap();
    std::fs::create_dir(root.path().join("a/b/n1")).unwrap();
    data_dir::prepare(&options).unwrap();
    options.nodes = 3;
    let error = data_dir::prepare(&options).unwrap_err().to_string();
    assert!(
        error.contains("created with --nodes 5 --peer-base-port 7080. Use the same flags"),
        "{error}"
    );
}

/// A cluster whose nodes are `/bin/sh -c SCRIPT`, with `$1` set to the node's name.
struct Fixture {
    running: JoinHandle<Result<(), String>>,
    stop: mpsc::Sender<&'static str>,
    pids: Vec<Arc<AtomicU32>>,
    printed: Sink,
    dir: tempfile::TempDir,
}

impl Fixture {
    /// Starts a cluster whose nodes all report ready immediately.
    async fn start(nodes: u16, script: &str) -> Self {
        Self::start_with(nodes, script, |_| {}, READY).await
    }

    async fn start_with(
        nodes: u16,
        script: &str,
        change: impl FnOnce(&mut SupervisorLimits),
        readyz: &'static str,
    ) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut limits = SupervisorLimits {
            restart_delay_min: Duration::from_millis(1),
            ready_poll_interval: Duration::from_millis(1),
            ..SupervisorLimits::default()
        };
        change(&mut limits);
        let printed = Sink::default();
        let output = MergedOutput::start(printed.clone(), false);
        let options = DevOptions { data_dir: dir.path().to_owned(), ..options(nodes) };
        let mut cluster = Cluster::new(&options, fake_node(script), limits, &output);
        for node in &mut cluster.nodes {
            node.http_address = serve(move || readyz).await;
        }
        let pids = cluster.nodes.iter().map(|node| node.pid.clone()).collect();
        let (stop, stop_requests) = mpsc::channel(2);
        let welcome = WelcomeMessage::new(&options, "hearth".to_owned(), Vec::new());
        let running = tokio::spawn(async move {
            let outcome = cluster.run(&welcome, stop_requests).await;
            output.finish().await;
            outcome
        });
        Self { running, stop, pids, printed, dir }
    }

    /// Waits until the nodes or the supervisor have printed `text`.
    async fn wait_for_output(&self, text: &str) {
        let found = eventually(|| self.printed.text().contains(text)).await;
        assert!(found, "waited for {text:?} in:\n{}", self.printed.text());
    }

    fn pid(&self, index: usize) -> u32 {
        self.pids[index].load(Ordering::Relaxed)
    }

    /// Requests a stop, checks that it succeeds, and returns all output.
    async fn stop(self, signal: &'static str) -> String {
        self.stop.send(signal).await.unwrap();
        let (outcome, printed) = self.join().await;
        assert_eq!(outcome, Ok(()));
        printed
    }

    /// Waits for the cluster to stop, and returns the outcome and all output.
    async fn join(self) -> (Result<(), String>, String) {
        let outcome = tokio::time::timeout(TIMEOUT, self.running).await.unwrap().unwrap();
        for pid in self.pids {
            assert!(!is_running(pid.load(Ordering::Relaxed)), "a child is still running");
        }
        (outcome, self.printed.text())
    }
}

/// Returns a program that runs `script` with `/bin/sh`. A newly written script file could fail to
/// execute, because a process forked by another test may still have it open for writing.
fn fake_node(script: &str) -> NodeProgram {
    // The node's own arguments follow: $0 is "--name", $1 its value.
    NodeProgram { path: "/bin/sh".into(), leading_args: vec!["-c".to_owned(), script.to_owned()] }
}

/// A script that runs until SIGTERM, and prints a line at start and at exit.
const EXITS_ON_SIGTERM: &str =
    "trap 'echo bye from $1; exit 0' TERM; echo hello from $1; while :; do sleep 0.02; done";
/// A script that must be killed.
const IGNORES_SIGTERM: &str = "trap '' TERM; echo hello from $1; while :; do sleep 0.02; done";

#[tokio::test]
async fn starts_nodes_forwards_output_and_stops() {
    let cluster = Fixture::start(3, EXITS_ON_SIGTERM).await;
    cluster.wait_for_output("3 nodes are ready after ").await;
    for name in ["n1", "n2", "n3"] {
        cluster.wait_for_output(&format!("{name}  | hello from {name}\n")).await;
    }
    let data_dir = cluster.dir.path().display().to_string();
    let printed = cluster.stop("Ctrl-C").await;
    for line in [
        "dev | Ctrl-C: stopping all nodes\n",
        "n1  | bye from n1\n",
        "n2  | bye from n2\n",
        "n3  | bye from n3\n",
        &format!("data is in {data_dir}; Ctrl-C stops all nodes\n"),
    ] {
        assert!(printed.contains(line), "{line:?} is not in:\n{printed}");
    }
}

#[tokio::test]
async fn restarts_killed_node() {
    let cluster = Fixture::start(2, EXITS_ON_SIGTERM).await;
    cluster.wait_for_output("hello from n1").await;
    cluster.wait_for_output("hello from n2").await;
    let (first, other) = (cluster.pid(0), cluster.pid(1));
    kill(first, Signal::KILL);
    cluster.wait_for_output("dev | n1 exited (signal: 9 (SIGKILL)); restarting in 1ms\n").await;
    assert!(eventually(|| cluster.pid(0) != 0 && cluster.pid(0) != first).await);
    assert_eq!(cluster.pid(1), other);
    assert!(eventually(|| cluster.printed.text().matches("hello from n1").count() == 2).await);
    cluster.stop("SIGTERM").await;
}

#[tokio::test]
async fn invalid_configuration_stops_cluster_immediately() {
    let script =
        format!("if [ $1 = n2 ]; then echo unknown flag >&2; exit 2; fi; {EXITS_ON_SIGTERM}");
    let (outcome, printed) = Fixture::start(3, &script).await.join().await;
    let reason =
        "n2 exited (exit status: 2) because of a configuration error. See its output above";
    assert_eq!(outcome, Err(reason.to_owned()));
    assert_eq!(printed.matches("n2  | unknown flag\n").count(), 1, "{printed}");
}

#[tokio::test]
async fn crash_loop_stops_cluster() {
    let script = format!("if [ $1 = n1 ]; then echo no; exit 1; fi; {EXITS_ON_SIGTERM}");
    let (outcome, printed) = Fixture::start(2, &script).await.join().await;
    let reason = "n1 exited 5 times within 10s, most recently with exit status: 1";
    assert_eq!(outcome, Err(reason.to_owned()));
    assert_eq!(printed.matches("n1  | no\n").count(), 5, "{printed}");
    for delay in ["1ms", "2ms", "4ms", "8ms"] {
        let line = format!("n1 exited (exit status: 1); restarting in {delay}\n");
        assert_eq!(printed.matches(&line).count(), 1, "{printed}");
    }
}

#[tokio::test]
async fn missing_executable_is_an_error() {
    let output = MergedOutput::start(io::sink(), false);
    let program = NodeProgram { path: PathBuf::from("/does/not/exist"), leading_args: Vec::new() };
    let cluster = Cluster::new(&options(1), program, SupervisorLimits::default(), &output);
    let welcome = WelcomeMessage::new(&options(1), "hearth".to_owned(), Vec::new());
    let (_stop, stop_requests) = mpsc::channel(1);
    let outcome =
        tokio::time::timeout(TIMEOUT, cluster.run(&welcome, stop_requests)).await.unwrap();
    let reason = "cannot start n1: No such file or directory (os error 2)";
    assert_eq!(outcome, Err(reason.to_owned()));
}

#[tokio::test]
async fn readiness_timeout_stops_cluster() {
    let set_timeout =
        |limits: &mut SupervisorLimits| limits.ready_timeout = Duration::from_millis(50);
    let (outcome, _) =
        Fixture::start_with(1, EXITS_ON_SIGTERM, set_timeout, NOT_READY).await.join().await;
    assert_eq!(outcome, Err("not ready: n1: leader failed: none".to_owned()));
}

#[tokio::test]
async fn kills_node_that_ignores_sigterm() {
    let set_timeout =
        |limits: &mut SupervisorLimits| limits.shutdown_timeout = Duration::from_millis(50);
    let cluster = Fixture::start_with(1, IGNORES_SIGTERM, set_timeout, READY).await;
    cluster.wait_for_output("hello from n1").await;
    let printed = cluster.stop("Ctrl-C").await;
    assert!(printed.contains("dev | n1 did not stop and was killed\n"), "{printed}");
}

#[tokio::test]
async fn second_signal_kills_immediately() {
    let set_timeout = |limits: &mut SupervisorLimits| limits.shutdown_timeout = 100 * TIMEOUT;
    let cluster = Fixture::start_with(2, IGNORES_SIGTERM, set_timeout, READY).await;
    cluster.wait_for_output("hello from n1").await;
    cluster.wait_for_output("hello from n2").await;
    cluster.stop.send("Ctrl-C").await.unwrap();
    cluster.stop("Ctrl-C").await;
}

/// Supervises one node, which writes its process ID to `file`, until this process is killed.
async fn supervise_until_killed(file: &Path) -> ! {
    // `exec` replaces the shell, so that no other process is left that could exit by itself.
    let script = format!("echo $$ > {0}.new; mv {0}.new {0}; exec sleep 600", file.display());
    let outcome = Fixture::start(1, &script).await.running.await;
    panic!("the supervisor stopped before it was killed: {outcome:?}");
}

/// Set when the test below re-executes itself as the supervisor.
const PID_FILE: &str = "HEARTH_TEST_PID_FILE";

#[tokio::test]
async fn children_do_not_outlive_a_killed_supervisor() {
    if let Some(file) = std::env::var_os(PID_FILE) {
        supervise_until_killed(file.as_ref()).await;
    }
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("pid");
    let mut supervisor = KillOnDrop(
        Command::new(std::env::current_exe().unwrap())
            .args([
                "--exact",
                "dev::tests::children_do_not_outlive_a_killed_supervisor",
                "--nocapture",
            ])
            .env(PID_FILE, &file)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap(),
    );
    assert!(eventually(|| file.exists()).await);
    let child: u32 = std::fs::read_to_string(&file).unwrap().trim().parse().unwrap();
    assert!(is_running(child));
    supervisor.0.kill().unwrap();
    supervisor.0.wait().unwrap();
    assert!(eventually(|| !is_running(child)).await, "the child outlives its supervisor");
}

struct KillOnDrop(Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A shared buffer that captures output and can be read at any time.
#[derive(Clone, Default)]
pub(super) struct Sink(Arc<Mutex<Vec<u8>>>);

impl Sink {
    pub(super) fn text(&self) -> String {
        String::from_utf8(self.0.lock().unwrap().clone()).unwrap()
    }
}

impl Write for Sink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns whether `condition` becomes true before the timeout.
async fn eventually(condition: impl Fn() -> bool) -> bool {
    let started = Instant::now();
    while !condition() {
        if started.elapsed() > TIMEOUT {
            return false;
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    true
}

/// Returns whether the process exists and is not a zombie.
fn is_running(pid: u32) -> bool {
    Pid::from_raw(pid.try_into().unwrap()).is_some_and(hearthdb_sys::is_running)
}

fn kill(pid: u32, signal: Signal) {
    kill_process(Pid::from_raw(pid.try_into().unwrap()).unwrap(), signal).unwrap();
}
