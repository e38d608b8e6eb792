//! Starts a node of a development cluster, and restarts it when it exits.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::Command;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::dev::child::{ChildProcess, Spawner, StopMode};
use crate::dev::options::{DevOptions, node_name};
use crate::dev::output::{LineSender, MergedOutput};

/// A node's exit code for an invalid command line or configuration. A restart would fail again.
const EXIT_USAGE: i32 = 2;
/// The time for which a node stays down after [`Node::kill`], so that its absence can be seen.
const KILL_DOWNTIME: Duration = Duration::from_secs(1);
/// Node-specific environment variables, which are removed so that the nodes do not share them. All
/// other variables are inherited.
const PER_NODE_VARIABLES: [&str; 16] = [
    "HEARTH_APP_LISTEN",
    "HEARTH_CONFIG",
    "HEARTH_NAME",
    "HEARTH_DATA_DIR",
    "HEARTH_HTTP_LISTEN",
    "HEARTH_HTTP_ADVERTISE",
    "HEARTH_PEER_LISTEN",
    "HEARTH_PEER_ADVERTISE",
    "HEARTH_ETCD_LISTEN",
    "HEARTH_ETCD_ADVERTISE",
    "HEARTH_ETCD_METRICS_LISTEN",
    "HEARTH_INITIAL_CLUSTER",
    "HEARTH_JOIN",
    "HEARTH_REPLACE",
    "HEARTH_REJOIN",
    "HEARTH_LOG_DIR",
];

/// The program to run as a node.
#[derive(Debug, Clone)]
pub(super) struct NodeProgram {
    /// The executable.
    pub(super) path: PathBuf,
    /// Arguments that precede the node's arguments.
    pub(super) leading_args: Vec<String>,
}

/// The supervisor's timeouts and restart limits.
#[derive(Debug, Clone)]
pub(super) struct SupervisorLimits {
    /// Initial restart delay, which doubles after each failure.
    pub(super) restart_delay_min: Duration,
    /// Maximum restart delay.
    pub(super) restart_delay_max: Duration,
    /// Number of failures of one node within `failures_window` that stops the cluster.
    pub(super) failures_max: usize,
    /// Period over which failures are counted. The restart delay is reset for a node that runs
    /// longer.
    pub(super) failures_window: Duration,
    /// Maximum time for a node to exit after SIGTERM.
    pub(super) shutdown_timeout: Duration,
    /// Maximum time for all nodes to become ready.
    pub(super) ready_timeout: Duration,
    /// Interval between readiness probes.
    pub(super) ready_poll_interval: Duration,
}

impl Default for SupervisorLimits {
    fn default() -> Self {
        Self {
            restart_delay_min: Duration::from_millis(200),
            restart_delay_max: Duration::from_secs(5),
            failures_max: 5,
            failures_window: Duration::from_secs(10),
            // Requests, shutdown hooks and the store each have 10 s.
            shutdown_timeout: Duration::from_secs(35),
            ready_timeout: Duration::from_secs(30),
            ready_poll_interval: Duration::from_millis(20),
        }
    }
}

/// A node's launch parameters and current process.
#[derive(Clone)]
pub(super) struct Node {
    pub(super) name: String,
    pub(super) http_address: SocketAddr,
    pub(super) app_address: Option<SocketAddr>,
    program: NodeProgram,
    args: Vec<String>,
    node_output: LineSender,
    supervisor_output: LineSender,
    /// The PID, or 0 while the node is not running.
    pub(super) pid: Arc<AtomicU32>,
    /// Whether the supervisor has killed the current process.
    is_killed: Arc<AtomicBool>,
}

impl Node {
    /// Creates the node with the zero-based `index`.
    pub(super) fn new(
        options: &DevOptions,
        index: u16,
        program: NodeProgram,
        output: &MergedOutput,
    ) -> Self {
        let name = node_name(index);
        Self {
            http_address: options.http_address(index),
            app_address: options.app_address(index),
            program,
            args: node_args(options, index),
            node_output: output.line_sender(&name, Some(index)),
            supervisor_output: output.line_sender("dev", None),
            pid: Arc::default(),
            is_killed: Arc::default(),
            name,
        }
    }

    /// Keeps the node running until `stop` requests a shutdown. Fails if the node keeps exiting.
    pub(super) async fn run_with_restarts(
        self,
        spawner: Spawner,
        limits: SupervisorLimits,
        mut stop: watch::Receiver<StopMode>,
    ) -> Result<(), String> {
        let name = &self.name;
        let mut backoff = RestartBackoff::new(limits.clone());
        loop {
            let mut process = ChildProcess::start(&spawner, self.command(), &self.node_output)
                .await
                .map_err(|error| format!("cannot start {name}: {error}"))?;
            self.pid.store(process.pid().unwrap_or(0), Ordering::Relaxed);
            let started = Instant::now();
            let status = tokio::select! {
                status = process.wait() => status,
                () = StopMode::Graceful.wait(&mut stop) => {
                    if !process.stop(limits.shutdown_timeout, &mut stop).await {
                        self.supervisor_output
                            .print(&format!("{name} did not stop and was killed"));
                    }
                    return Ok(());
                }
            };
            self.pid.store(0, Ordering::Relaxed);
            let status = status.map_err(|error| format!("cannot wait for {name}: {error}"))?;
            let delay = if self.is_killed.swap(false, Ordering::Relaxed) {
                KILL_DOWNTIME
            } else {
                backoff.record_exit(started, status).map_err(|reason| format!("{name} {reason}"))?
            };
            self.supervisor_output
                .print(&format!("{name} exited ({status}); restarting in {delay:?}"));
            tokio::select! {
                () = sleep(delay) => {}
                () = StopMode::Graceful.wait(&mut stop) => return Ok(()),
            }
        }
    }

    /// Sends SIGKILL to the node's process, which does not count as a failure. Fails if it is not
    /// running.
    pub(super) fn kill(&self) -> Result<(), Errno> {
        let pid = i32::try_from(self.pid.load(Ordering::Relaxed)).ok().and_then(Pid::from_raw);
        let pid = pid.ok_or(Errno::SRCH)?;
        self.is_killed.store(true, Ordering::Relaxed);
        kill_process(pid, Signal::KILL)
    }

    pub(super) fn command(&self) -> Command {
        let mut command = Command::new(&self.program.path);
        command.args(&self.program.leading_args).args(&self.args);
        for name in PER_NODE_VARIABLES {
            command.env_remove(name);
        }
        // The data of a development cluster is disposable, so backups neither warn nor block it.
        let defaults = [
            ("HEARTH_BACKUP_AGE_MAX", "0s"),
            ("HEARTH_BOOTSTRAP", "ignore-backups"),
            // Each edit of a type is a release, so the undo of one would otherwise be stale.
            ("HEARTH_FORCE_BACKFILLS", "true"),
        ];
        for (name, default) in defaults {
            command.env(name, std::env::var_os(name).unwrap_or_else(|| default.into()));
        }
        // An application would generate a token. With credentials, this setting is an error.
        let is_set = |name: &&str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
        if !["HEARTH_SECURITY_TOKENS", "HEARTH_SECURITY_CLIENT_CA", "HEARTH_NO_AUTH"]
            .iter()
            .any(is_set)
        {
            command.env("HEARTH_NO_AUTH", "true");
        }
        command
    }
}

/// Returns the arguments for the node with the zero-based `index`, excluding the program name.
///
/// `options.data_dir` should be absolute, because the node may have a different working directory.
pub(super) fn node_args(options: &DevOptions, index: u16) -> Vec<String> {
    let name = node_name(index);
    let initial_cluster: Vec<String> = (0..options.nodes)
        .map(|index| format!("{}={}", node_name(index), options.peer_address(index)))
        .collect();
    let flags = [
        ("--name", name.clone()),
        ("--data-dir", options.data_dir.join(name).display().to_string()),
        ("--http-listen", options.http_address(index).to_string()),
        ("--peer-listen", options.peer_address(index).to_string()),
        ("--initial-cluster", initial_cluster.join(",")),
    ];
    let etcd = options.etcd_address(index);
    flags
        .into_iter()
        .chain(etcd.map(|address| ("--etcd-listen", address.to_string())))
        .chain(options.app_address(index).map(|address| ("--app-listen", address.to_string())))
        .flat_map(|(flag, value)| [flag.to_owned(), value])
        .chain(["--app-open-roles".to_owned()])
        .collect()
}

/// A node's recent failures and its restart backoff.
struct RestartBackoff {
    /// Times of the failures within the window, oldest first.
    recent_failures: VecDeque<Instant>,
    /// The delay before the next start.
    delay: Duration,
    limits: SupervisorLimits,
}

impl RestartBackoff {
    fn new(limits: SupervisorLimits) -> Self {
        Self { recent_failures: VecDeque::new(), delay: limits.restart_delay_min, limits }
    }

    /// Records the exit of a node that was started at `started`. Returns the restart delay, or the
    /// reason for not restarting.
    fn record_exit(&mut self, started: Instant, status: ExitStatus) -> Result<Duration, String> {
        if status.code() == Some(EXIT_USAGE) {
            return Err(format!(
                "exited ({status}) because of a configuration error. See its output above"
            ));
        }
        let window = self.limits.failures_window;
        self.recent_failures.retain(|failure| failure.elapsed() < window);
        self.recent_failures.push_back(Instant::now());
        if self.recent_failures.len() >= self.limits.failures_max {
            return Err(format!(
                "exited {} times within {window:?}, most recently with {status}",
                self.recent_failures.len()
            ));
        }
        if started.elapsed() >= window {
            self.delay = self.limits.restart_delay_min;
        }
        let delay = self.delay;
        self.delay = (delay * 2).min(self.limits.restart_delay_max);
        Ok(delay)
    }
}
