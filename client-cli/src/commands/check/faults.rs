//! A cluster on this machine that is there to be killed and paused.

use std::fs::{self, File};
use std::net::{SocketAddr, TcpListener};
use std::process::Stdio;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

use crate::client::{Call, Client};
use crate::commands::failure::Failure;
use crate::commands::hearthd::program;
use crate::endpoint::Endpoint;
use crate::error::Error;
use crate::options::Options;
use crate::retry::Kind;
use crate::sys;

const NODES: u16 = 3;
/// Where ports are looked for: below those that the system gives to connections.
const PORTS: std::ops::Range<u16> = 20_000..30_000;
const PORT_TRIES: usize = 100;
/// How long all nodes may take until they are ready.
const READY_BOUND: Duration = Duration::from_secs(60);
/// How long they may take to stop.
const STOP_BOUND: Duration = Duration::from_secs(15);
const LOOK_INTERVAL: Duration = Duration::from_millis(50);
/// Between one fault and the next.
const PAUSE_MS: std::ops::Range<u64> = 1000..3000;
/// How long a node is paused: sometimes shorter than what others wait for it, and sometimes longer.
const PAUSED_MS: std::ops::Range<u64> = 100..3000;

/// What is done to a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum What {
    KillLeader,
    KillFollower,
    PauseLeader,
    PauseFollower,
}

/// A fault, from when to when.
#[derive(Debug, Clone, Copy)]
pub(super) struct Fault {
    pub(super) what: What,
    pub(super) begin: Duration,
    pub(super) end: Duration,
}

impl What {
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

/// The cluster. Its nodes end with it, and its data is removed: see [`Cluster::stop`].
pub(super) struct Cluster {
    supervisor: Child,
    endpoints: Vec<Endpoint>,
    directory: TempDir,
}

impl Cluster {
    /// Starts `hearthd dev`, which starts nodes again that die, and waits until all are ready.
    pub(super) async fn start() -> Result<Self, Failure> {
        let failed = |what: &str, error: std::io::Error| Failure::Failed(format!("{what}: {error}"));
        let directory = TempDir::with_prefix("hearth-check-");
        let directory = directory.map_err(|error| failed("no folder for the data of a cluster", error))?;
        let port = free_ports().ok_or_else(|| Failure::Failed("no free ports for a cluster".to_owned()))?;
        let log = File::create(directory.path().join("log"));
        let log = log.map_err(|error| failed("no file for what the nodes say", error))?;
        let supervisor = Command::new(program())
            .args(["dev", "--nodes", &NODES.to_string(), "--base-port", &port.to_string()])
            .args(["--peer-base-port", &(port + NODES).to_string(), "--data-dir"])
            .arg(directory.path().join("data"))
            .stdin(Stdio::null())
            .stdout(log)
            .stderr(Stdio::inherit())
            .kill_on_drop(true)
            .spawn();
        let supervisor =
            supervisor.map_err(|error| failed(&format!("cannot run {}", program().display()), error))?;
        let endpoints = (port..port + NODES)
            .map(|port| Endpoint::from(SocketAddr::from(([127, 0, 0, 1], port))))
            .collect();
        let mut cluster = Self { supervisor, endpoints, directory };
        cluster.wait_ready().await?;
        Ok(cluster)
    }

    /// Stops all nodes, so that nobody writes to the folder while it is removed.
    pub(super) async fn stop(mut self) {
        if let Some(supervisor) = self.supervisor.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)) {
            // It may have ended by itself.
            let _ = kill_process(supervisor, Signal::TERM);
        }
        // Killed when it takes longer, and its nodes with it.
        let _ = timeout(STOP_BOUND, self.supervisor.wait()).await;
    }

    /// A client for it, whoever the other commands ask.
    pub(super) fn client(&self) -> Result<Client, Error> {
        Client::new(self.endpoints.clone(), Options::default())
    }

    async fn wait_ready(&mut self) -> Result<(), Failure> {
        let (client, began) = (self.client()?, Instant::now());
        for endpoint in &self.endpoints {
            while !client.ready(endpoint).await.is_ok_and(|health| health.healthy) {
                let has_ended = self.supervisor.try_wait()?.is_some();
                if has_ended || began.elapsed() > READY_BOUND {
                    // It says why on stderr, unless it has nothing to say.
                    let said = fs::read_to_string(self.directory.path().join("log")).unwrap_or_default();
                    let last = said.lines().last().unwrap_or("it said nothing");
                    return Err(Failure::Failed(format!("the cluster did not become ready: {last}")));
                }
                sleep(LOOK_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// Kills and pauses nodes, one after the other, until `until`. The times count from `began` on.
    pub(super) async fn inject(
        &self,
        client: &Client,
        began: Instant,
        until: Duration,
        seed: u64,
    ) -> Result<Vec<Fault>, Failure> {
        let (mut random, mut faults) = (StdRng::seed_from_u64(seed), Vec::new());
        for what in What::ALL.into_iter().cycle() {
            sleep(Duration::from_millis(random.random_range(PAUSE_MS))).await;
            let length = match what {
                What::KillLeader | What::KillFollower => Duration::ZERO,
                What::PauseLeader | What::PauseFollower => {
                    Duration::from_millis(random.random_range(PAUSED_MS))
                }
            };
            // What is done at the end is seen by nobody.
            if began.elapsed() + length + Duration::from_secs(1) > until {
                break;
            }
            let Some(leader) = self.leader(client).await else { continue };
            let others = random.random_range(1..self.endpoints.len());
            let node = match what {
                What::KillLeader | What::PauseLeader => leader,
                What::KillFollower | What::PauseFollower => (leader + others) % self.endpoints.len(),
            };
            // One that was killed a moment ago may not be there again.
            let Some(process) = self.process(node)? else { continue };
            let begin = began.elapsed();
            let signal = |signal| kill_process(process, signal).map_err(std::io::Error::from);
            if length.is_zero() {
                signal(Signal::KILL)?;
            } else {
                signal(Signal::STOP)?;
                sleep(length).await;
                signal(Signal::CONT)?;
            }
            faults.push(Fault { what, begin, end: began.elapsed() });
        }
        Ok(faults)
    }

    async fn leader(&self, client: &Client) -> Option<usize> {
        for (node, endpoint) in self.endpoints.iter().enumerate() {
            let answer = client.ask(endpoint, &Call::get(Kind::Read, "/leader")).await;
            if answer.is_ok_and(|answer| answer.status.is_success()) {
                return Some(node);
            }
        }
        None
    }

    /// The process of a node: the child of the supervisor that has its name.
    fn process(&self, node: usize) -> std::io::Result<Option<Pid>> {
        let Some(supervisor) = self.supervisor.id() else { return Ok(None) };
        sys::process::find_child(supervisor, &["--name", &format!("n{}", node + 1)])
    }
}

/// The first of as many free ports as the nodes need, for clients and for each other.
fn free_ports() -> Option<u16> {
    let is_free = |port: u16| TcpListener::bind(("127.0.0.1", port)).is_ok();
    let drawn = std::iter::repeat_with(|| rand::rng().random_range(PORTS));
    drawn.take(PORT_TRIES).find(|first| (*first..first + 2 * NODES).all(is_free))
}
