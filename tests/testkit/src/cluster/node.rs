//! A single node of a test cluster and its command line.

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

/// Flag that lists the names and peer addresses of all bootstrap nodes.
pub(super) const INITIAL_CLUSTER_FLAG: &str = "--initial-cluster";

/// A node of a test cluster: its configuration and, while it is running, its process.
#[derive(Debug)]
pub struct Node {
    /// Node name: n1, n2, ….
    pub name: String,
    /// HTTP listen address. It stays the same across restarts unless the node is moved.
    pub http: SocketAddr,
    /// Peer listen address. It stays the same across restarts unless the node is moved.
    pub peer: SocketAddr,
    /// Address of the etcd API, which stays the same across restarts. The node listens on it only
    /// with [`etcd_api`](super::options::Options::etcd_api).
    pub etcd: SocketAddr,
    /// Relay through which peers reach the node, if the network is simulated.
    pub(super) relay: Option<Relay>,
    /// Whether the node is permanently stopped.
    pub(super) is_retired: bool,
    /// Data directory.
    pub data_dir: PathBuf,
    /// File that receives stdout and stderr. It is appended to across restarts.
    pub log: PathBuf,
    /// HTTP client for this node.
    pub client: Client,
    /// HTTP client for its application, with the option [`ledger`](super::options::Options::ledger).
    pub application: Option<Client>,
    /// Command-line arguments.
    pub arguments: Vec<String>,
    /// Additional environment variables.
    pub(super) environment: Vec<(String, String)>,
    /// Executable to run instead of the server under test.
    pub(super) program: Option<PathBuf>,
    // Dropped before the volume that it writes to.
    pub(super) process: Option<Process>,
    /// Dedicated file system for the data directory, if any.
    pub volume: Option<Volume>,
    /// Simulated disk for the data directory that supports power loss, if any.
    pub disk: Option<Disk>,
}

impl Node {
    /// Returns the running process.
    ///
    /// # Errors
    /// Fails if the node was killed or terminated and has not been restarted.
    pub fn process(&self) -> Result<&Process> {
        self.process.as_ref().with_context(|| format!("{} is not running", self.name))
    }

    /// Returns the simulated disk.
    ///
    /// # Errors
    /// The node has none.
    pub fn simulated_disk(&self) -> Result<&Disk> {
        self.disk.as_ref().context("the node has no simulated disk")
    }

    /// Returns whether the node has been started and not killed or terminated since.
    pub fn is_started(&self) -> bool {
        self.process.is_some()
    }

    /// Connects to the etcd API, without a token.
    ///
    /// # Errors
    /// The node is unreachable.
    pub async fn etcd_client(&self) -> Result<hearthdb_etcd_api::Client> {
        Ok(hearthdb_etcd_api::Client::connect(&self.etcd.to_string(), None).await?)
    }

    /// Returns the address at which peers reach this node.
    pub fn advertised_peer(&self) -> SocketAddr {
        self.relay.as_ref().map_or(self.peer, |relay| relay.address)
    }

    /// Sets the value of a flag for all later starts.
    pub(super) fn set_flag(&mut self, flag: &str, value: String) {
        match self.arguments.iter().position(|argument| argument == flag) {
            Some(index) => self.arguments[index + 1] = value,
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

    /// Returns the exit status if the process has exited on its own.
    pub(super) fn exit_status(&mut self) -> Option<ExitStatus> {
        self.process.as_mut().and_then(|process| process.exit_status().ok().flatten())
    }

    /// Succeeds if `GET path` returns 200. Otherwise, the error describes the response.
    pub(super) async fn probe(&self, path: &str) -> Result<(), String> {
        match self.client.get(path).await {
            Ok(reply) if reply.status == 200 => Ok(()),
            Ok(reply) => Err(format!("{}: {reply}", self.name)),
            Err(error) => Err(format!("{}: {error:#}", self.name)),
        }
    }
}

/// Returns the arguments of a node that bootstraps or rejoins the cluster `initial_cluster`
/// (`n1=host:port,…`).
pub fn node_arguments(
    name: &str,
    data_dir: &Path,
    http: SocketAddr,
    peer: SocketAddr,
    initial_cluster: &str,
) -> Vec<String> {
    let mut arguments = base_arguments(name, data_dir, http, peer);
    arguments.extend([INITIAL_CLUSTER_FLAG.to_owned(), initial_cluster.to_owned()]);
    arguments
}

/// Returns the arguments that every node needs.
pub(super) fn base_arguments(
    name: &str,
    data_dir: &Path,
    http: SocketAddr,
    peer: SocketAddr,
) -> Vec<String> {
    let pairs = [
        ("--name", name.to_owned()),
        ("--data-dir", data_dir.display().to_string()),
        ("--http-listen", http.to_string()),
        ("--peer-listen", peer.to_string()),
    ];
    pairs.into_iter().flat_map(|(flag, value)| [flag.to_owned(), value]).collect()
}
