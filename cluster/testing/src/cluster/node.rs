//! One member of a cluster, and how it is started.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};

use anyhow::{Context, Result, ensure};

use crate::binary;
use crate::http::Client;
use crate::network::Relay;
use crate::power_loss::Disk;
use crate::process::{self, Process};
use crate::volume::Volume;

/// The flag with the names and peer addresses of all founders.
pub(super) const INITIAL_CLUSTER: &str = "--initial-cluster";

/// One member: where it lives, and its process while it runs.
#[derive(Debug)]
pub struct Node {
    /// Its name: n1, n2, ….
    pub name: String,
    /// Where it serves HTTP; the same across restarts, unless it is moved.
    pub http: SocketAddr,
    /// Where it listens to its peers; as above.
    pub peer: SocketAddr,
    /// How they reach it, when not there.
    pub(super) relay: Option<Relay>,
    /// Whether it is to run no more.
    pub(super) is_retired: bool,
    /// Its data directory.
    pub data_dir: PathBuf,
    /// Its stdout and stderr, appended to across restarts.
    pub log: PathBuf,
    /// Talks to it.
    pub client: Client,
    /// All arguments that it is started with.
    pub arguments: Vec<String>,
    /// Variables that it is started with.
    pub(super) environment: Vec<(String, String)>,
    /// Another `hearthd` than that of the sources.
    pub(super) program: Option<PathBuf>,
    // Dropped before the volume that it writes to.
    pub(super) process: Option<Process>,
    /// The file system that its data directory is on, when it has one of its own.
    pub volume: Option<Volume>,
    /// The same when it can lose its power.
    pub disk: Option<Disk>,
}

impl Node {
    /// The running process.
    ///
    /// # Errors
    /// When the node was killed or terminated and not restarted.
    pub fn process(&self) -> Result<&Process> {
        self.process.as_ref().with_context(|| format!("{} is not running", self.name))
    }

    /// Whether it was started and not killed or terminated since.
    #[must_use]
    pub fn is_started(&self) -> bool {
        self.process.is_some()
    }

    /// Where the others reach it.
    #[must_use]
    pub fn peer_told(&self) -> SocketAddr {
        self.relay.as_ref().map_or(self.peer, |relay| relay.address)
    }

    /// Has it start with this value of a flag from now on.
    pub(super) fn set_flag(&mut self, flag: &str, value: String) {
        match self.arguments.iter().position(|argument| argument == flag) {
            Some(at) => self.arguments[at + 1] = value,
            None => self.arguments.extend([flag.to_owned(), value]),
        }
    }

    pub(super) fn start(&mut self) -> Result<()> {
        self.start_with(|_| {})
    }

    pub(super) fn start_with(&mut self, configure: impl FnOnce(&mut Command)) -> Result<()> {
        ensure!(self.process.is_none(), "{} is already running", self.name);
        ensure!(!self.is_retired, "{} is retired", self.name);
        let program = match &self.program {
            Some(program) => program,
            None => binary::hearthd()?,
        };
        let mut command = process::command(program, &self.arguments);
        configure(command.envs(self.environment.iter().cloned()));
        let process = Process::start(command, &self.log);
        self.process = Some(process.with_context(|| format!("start {}", self.name))?);
        Ok(())
    }

    pub(super) fn kill(&mut self) -> Result<()> {
        match self.process.take() {
            Some(mut process) => process.kill().with_context(|| format!("kill {}", self.name)),
            None => Ok(()),
        }
    }

    /// How its process ended by itself, if it did.
    pub(super) fn ended(&mut self) -> Option<ExitStatus> {
        self.process.as_mut().and_then(|process| process.exit_status().ok().flatten())
    }

    /// Whether `path` answers 200; else what it answers.
    pub(super) async fn probe(&self, path: &str) -> Result<(), String> {
        match self.client.get(path).await {
            Ok(reply) if reply.status == 200 => Ok(()),
            Ok(reply) => Err(format!("{}: {} {}", self.name, reply.status, reply.text())),
            Err(error) => Err(format!("{}: {error:#}", self.name)),
        }
    }
}

/// The arguments of a node that forms or rejoins the cluster `initial` (`n1=host:port,…`).
#[must_use]
pub fn node_arguments(
    name: &str,
    data_dir: &Path,
    http: SocketAddr,
    peer: SocketAddr,
    initial: &str,
) -> Vec<String> {
    let mut arguments = arguments(name, data_dir, http, peer);
    arguments.extend([INITIAL_CLUSTER.to_owned(), initial.to_owned()]);
    arguments
}

/// Those of any node.
pub(super) fn arguments(name: &str, data_dir: &Path, http: SocketAddr, peer: SocketAddr) -> Vec<String> {
    let pairs = [
        ("--name", name.to_owned()),
        ("--data-dir", data_dir.display().to_string()),
        ("--http-listen", http.to_string()),
        ("--peer-listen", peer.to_string()),
    ];
    pairs.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]).collect()
}
