//! A local cluster for fault injection: its nodes are killed and paused.

use std::fs::{self, File};
use std::net::{SocketAddr, TcpListener};
use std::process::Stdio;
use std::time::{Duration, Instant};

use hearth_client::client::{Call, Client};
use hearth_client::endpoint::Endpoint;
use hearth_client::error::Error;
use hearth_client::options::Options;
use hearth_client::unstable::RequestKind;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

use crate::support::failure::Failure;
use crate::support::program::{DEFAULT_PROGRAM, locate};
use crate::sys;

const NODE_COUNT: u16 = 3;
/// Range searched for free ports. Lies below the ephemeral port range.
const PORTS: std::ops::Range<u16> = 20_000..30_000;
const PORT_ATTEMPTS_MAX: usize = 100;
/// Maximum time for all nodes to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time for all nodes to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Delay between two faults.
const FAULT_INTERVAL_MS: std::ops::Range<u64> = 1000..3000;
/// Duration of a pause. Covers values both below and above the other nodes' timeouts.
const PAUSE_DURATION_MS: std::ops::Range<u64> = 100..3000;

/// A type of injected fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FaultKind {
    KillLeader,
    KillFollower,
    PauseLeader,
    PauseFollower,
}

/// An injected fault and its time span.
#[derive(Debug, Clone, Copy)]
pub(super) struct Fault {
    pub(super) kind: FaultKind,
    pub(super) begin: Duration,
    pub(super) end: Duration,
}

impl FaultKind {
    pub(super) const ALL: [Self; 4] =
        [Self::KillLeader, Self::KillFollower, Self::PauseLeader, Self::PauseFollower];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::KillLeader => "leader killed",
            Self::KillFollower => "follower killed",
            Self::PauseLeader => "leader paused",
            Self::PauseFollower => "follower paused",
        }
    }
}

/// A local cluster. Dropping it kills the nodes and removes their data. See also [`Cluster::stop`].
pub(super) struct Cluster {
    supervisor: Child,
    endpoints: Vec<Endpoint>,
    /// The endpoints of the etcd API.
    pub(super) etcd_endpoints: Vec<Endpoint>,
    directory: TempDir,
}

impl Cluster {
    /// Starts `hearthd dev`, which restarts nodes that exit, and waits until all nodes are ready.
    pub(super) async fn start() -> Result<Self, Failure> {
        let failed =
            |context: &str, error: std::io::Error| Failure::Failed(format!("{context}: {error}"));
        let directory = TempDir::with_prefix("hearth-check-");
        let directory = directory.map_err(|error| {
            failed("cannot create a data directory for the local cluster", error)
        })?;
        let port = find_free_ports().ok_or_else(|| {
            Failure::Failed("cannot find free ports for the local cluster".to_owned())
        })?;
        let log = File::create(directory.path().join("log"));
        let log =
            log.map_err(|error| failed("cannot create a log file for the local cluster", error))?;
        let hearthd = locate(DEFAULT_PROGRAM.as_ref());
        let supervisor = Command::new(&hearthd)
            .args(["dev", "--nodes", &NODE_COUNT.to_string(), "--base-port", &port.to_string()])
            .args([
                "--peer-base-port",
                &(port + NODE_COUNT).to_string(),
                "--etcd-base-port",
                &(port + 2 * NODE_COUNT).to_string(),
                "--data-dir",
            ])
            .arg(directory.path().join("data"))
            .stdin(Stdio::null())
            .stdout(log)
            .stderr(Stdio::inherit())
            .kill_on_drop(true)
            .spawn();
        let supervisor = supervisor
            .map_err(|error| failed(&format!("cannot run {}", hearthd.display()), error))?;
        let endpoints = |first: u16| {
            (first..first + NODE_COUNT)
                .map(|port| Endpoint::from(SocketAddr::from(([127, 0, 0, 1], port))))
                .collect()
        };
        let mut cluster = Self {
            supervisor,
            endpoints: endpoints(port),
            etcd_endpoints: endpoints(port + 2 * NODE_COUNT),
            directory,
        };
        cluster.wait_ready().await?;
        Ok(cluster)
    }

    /// Stops all nodes, so that none writes to the directory while it is being removed.
    pub(super) async fn stop(mut self) {
        if let Some(supervisor) =
            self.supervisor.id().and_then(|id| Pid::from_raw(id.try_into().ok()?))
        {
            // The supervisor may have exited already.
            let _ = kill_process(supervisor, Signal::TERM);
        }
        // After the timeout, dropping the supervisor kills it and its nodes.
        let _ = timeout(STOP_TIMEOUT, self.supervisor.wait()).await;
    }

    /// Returns a client for this cluster, regardless of the configured endpoints.
    pub(super) fn client(&self) -> Result<Client, Error> {
        let options = Options { discovery_interval: None, ..Options::default() };
        Client::new(self.endpoints.clone(), options)
    }

    async fn wait_ready(&mut self) -> Result<(), Failure> {
        let (client, started) = (self.client()?, Instant::now());
        for endpoint in &self.endpoints {
            while !client.check_readiness(endpoint).await.is_ok_and(|health| health.healthy) {
                let has_exited = self.supervisor.try_wait()?.is_some();
                if has_exited || started.elapsed() > READY_TIMEOUT {
                    // The supervisor prints the cause, if it has one, to stderr.
                    let log =
                        fs::read_to_string(self.directory.path().join("log")).unwrap_or_default();
                    let last = log.lines().last().unwrap_or("no log output");
                    return Err(Failure::Failed(format!(
                        "the cluster did not become ready: {last}"
                    )));
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Kills and pauses nodes, one at a time, until `until`. Times are relative to `started`.
    pub(super) async fn inject_faults(
        &self,
        client: &Client,
        started: Instant,
        until: Duration,
        seed: u64,
    ) -> Result<Vec<Fault>, Failure> {
        let (mut rng, mut faults) = (StdRng::seed_from_u64(seed), Vec::new());
        loop {
            // A fault that could not be injected is tried again.
            let kind = FaultKind::ALL[faults.len() % FaultKind::ALL.len()];
            sleep(Duration::from_millis(rng.random_range(FAULT_INTERVAL_MS))).await;
            let pause_duration = match kind {
                FaultKind::KillLeader | FaultKind::KillFollower => Duration::ZERO,
                FaultKind::PauseLeader | FaultKind::PauseFollower => {
                    Duration::from_millis(rng.random_range(PAUSE_DURATION_MS))
                }
            };
            // A fault at the very end would not affect any operation.
            if started.elapsed() + pause_duration + Duration::from_secs(1) > until {
                break;
            }
            let Some(leader) = self.find_leader(client).await else {
                continue;
            };
            let offset = rng.random_range(1..self.endpoints.len());
            let node = match kind {
                FaultKind::KillLeader | FaultKind::PauseLeader => leader,
                FaultKind::KillFollower | FaultKind::PauseFollower => {
                    (leader + offset) % self.endpoints.len()
                }
            };
            // A node that was just killed may not have restarted yet.
            let Some(process) = self.find_process(node)? else {
                continue;
            };
            let begin = started.elapsed();
            let signal = |signal| kill_process(process, signal).map_err(std::io::Error::from);
            if pause_duration.is_zero() {
                signal(Signal::KILL)?;
            } else {
                signal(Signal::STOP)?;
                sleep(pause_duration).await;
                signal(Signal::CONT)?;
            }
            faults.push(Fault { kind, begin, end: started.elapsed() });
        }
        Ok(faults)
    }

    async fn find_leader(&self, client: &Client) -> Option<usize> {
        for (node, endpoint) in self.endpoints.iter().enumerate() {
            let response = client.send_to(endpoint, &Call::get(RequestKind::Read, "/leader")).await;
            if response.is_ok_and(|response| response.status.is_success()) {
                return Some(node);
            }
        }
        None
    }

    /// Finds a node's process: the supervisor's child that was started with the node's name.
    fn find_process(&self, node: usize) -> std::io::Result<Option<Pid>> {
        let Some(supervisor) = self.supervisor.id() else {
            return Ok(None);
        };
        sys::process::find_child(supervisor, &["--name", &format!("n{}", node + 1)])
    }
}

/// Returns the first port of a free range that is large enough for all client and peer ports.
fn find_free_ports() -> Option<u16> {
    let is_free = |port: u16| TcpListener::bind(("127.0.0.1", port)).is_ok();
    let candidates = std::iter::repeat_with(|| rand::rng().random_range(PORTS));
    candidates.take(PORT_ATTEMPTS_MAX).find(|first| (*first..first + 3 * NODE_COUNT).all(is_free))
}
