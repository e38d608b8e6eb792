//! A cluster of real processes with their data in one temporary directory.

mod conditions;
mod faults;
mod members;
pub mod node;
pub mod options;

use std::path::Path;
use std::process::{Command, ExitStatus};
use std::time::Duration;

use anyhow::{Context, Result};
use hearth_client::endpoint::Endpoint;
use hearth_client::options::{Options as ClientOptions, Token};
use rustix::process::Signal;
use tempfile::TempDir;

use self::node::Node;
use self::options::Options;
use crate::http::Client;
use crate::network::Network;

/// Maximum time for all nodes to become ready, even on a machine that is busy with a build.
pub const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time for a graceful shutdown.
pub const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// Real `hearthd` processes that form one cluster.
///
/// Invariants: every process is a child of this process and dies with it. Node `i` keeps its name,
/// directory and flags for the lifetime of the cluster, and its addresses until it is moved.
/// Dropping the cluster kills all processes.
#[derive(Debug)]
pub struct Cluster {
    // Dropped before the directory that the processes write to.
    nodes: Vec<Node>,
    /// `None` if the nodes connect to each other directly.
    network: Option<Network>,
    /// Flags common to all nodes.
    flags: Vec<String>,
    /// The admin token, if the nodes require authentication.
    token: Option<&'static str>,
    /// Whether the nodes serve the etcd API.
    pub(crate) etcd_api: bool,
    ledger: bool,
    /// Whether waiting for a node fails once it has found corrupt data at startup. A crash must not
    /// cause any, and the node's own repair would hide it.
    pub(crate) forbids_corruption: bool,
    directory: TempDir,
}

impl Cluster {
    /// Starts the nodes and waits until all of them are ready.
    ///
    /// # Errors
    /// Fails if the server cannot be built or started, or if a node is not ready within
    /// [`READY_TIMEOUT`]. The error includes the end of each node's log.
    pub async fn start(options: Options) -> Result<Self> {
        let absent_peers = options.absent_peers.clone();
        let mut cluster = Self::prepare(options)?;
        let _stand_ins: Vec<_> =
            absent_peers.iter().map(|peer| cluster.start_stand_in(*peer)).collect::<Result<_>>()?;
        cluster.restart_all().await?;
        cluster.wait_addresses_committed().await?;
        Ok(cluster)
    }

    /// Returns the indexes of the nodes that are not retired.
    pub fn active_indexes(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|i| !self.nodes[*i].is_retired).collect()
    }

    /// Returns the node at the zero-based index `i`.
    pub fn node(&self, i: usize) -> &Node {
        &self.nodes[i]
    }

    /// Returns all nodes, whether running or not.
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// Returns the nodes that have been started and not killed or terminated since.
    pub fn running_nodes(&self) -> Vec<&Node> {
        self.nodes.iter().filter(|node| node.is_started()).collect()
    }

    /// Returns a client for node `i`.
    pub fn client(&self, i: usize) -> Client {
        self.nodes[i].client.clone()
    }

    /// Returns a client for each node, whether running or not.
    pub fn clients(&self) -> Vec<Client> {
        self.nodes.iter().map(|node| node.client.clone()).collect()
    }

    /// Returns the HTTP endpoints of all nodes that are not retired, whether running or not.
    pub fn endpoints(&self) -> Vec<Endpoint> {
        self.nodes
            .iter()
            .filter(|node| !node.is_retired)
            .map(|node| Endpoint::from(node.http))
            .collect()
    }

    /// Returns the product's client for [`Cluster::endpoints`], with the admin token. Unlike
    /// [`Cluster::client`], it retries and fails over.
    ///
    /// # Errors
    /// `options` are invalid.
    pub fn typed_client(&self, options: ClientOptions) -> Result<hearth_client::client::Client> {
        let options = ClientOptions { token: self.token.map(Token::new), ..options };
        Ok(hearth_client::client::Client::new(self.endpoints(), options)?)
    }

    /// Returns the directory that contains the data and logs.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Preserves the data and logs when the cluster is dropped, and returns their directory.
    pub fn preserve_data_dir(&mut self) -> &Path {
        self.directory.disable_cleanup(true);
        self.directory.path()
    }

    /// Sends SIGTERM to node `i` and waits for it to exit.
    ///
    /// # Errors
    /// Fails if the node is not running or does not exit within [`STOP_TIMEOUT`].
    pub async fn terminate(&mut self, i: usize) -> Result<ExitStatus> {
        self.signal(i, Signal::TERM)?;
        self.wait_stopped(i).await
    }

    /// Waits for node `i` to exit on its own.
    ///
    /// # Errors
    /// Fails if the node is not running or does not exit within [`STOP_TIMEOUT`].
    pub async fn wait_stopped(&mut self, i: usize) -> Result<ExitStatus> {
        let process = self.nodes[i].process.take();
        let mut process =
            process.with_context(|| format!("{} is not running", self.nodes[i].name))?;
        let stopped = process.wait_exit(STOP_TIMEOUT).await;
        self.with_log_tails(stopped)
    }

    /// Returns the exit status of node `i` if it has exited on its own.
    pub fn exit_status(&mut self, i: usize) -> Option<ExitStatus> {
        self.nodes[i].exit_status()
    }

    /// Adds a flag to node `i`, effective from its next start.
    pub fn add_flag(&mut self, i: usize, flag: impl Into<String>) {
        self.nodes[i].arguments.push(flag.into());
    }

    /// Removes a flag from node `i`, effective from its next start.
    pub fn remove_flag(&mut self, i: usize, flag: &str) {
        self.nodes[i].arguments.retain(|argument| argument != flag);
    }

    /// Sets the executable of node `i`, effective from its next start. `None` selects the server
    /// under test.
    pub fn set_program(&mut self, i: usize, program: Option<&Path>) {
        self.nodes[i].program = program.map(Path::to_owned);
    }

    /// Starts node `i` with its existing data, without waiting for it.
    ///
    /// # Errors
    /// Fails if the node is already running.
    pub fn spawn(&mut self, i: usize) -> Result<()> {
        self.nodes[i].start()
    }

    /// Like [`Cluster::spawn`], but `configure` can change the command for this start.
    ///
    /// # Errors
    /// The node is already running or cannot be started.
    pub fn spawn_with(&mut self, i: usize, configure: impl FnOnce(&mut Command)) -> Result<()> {
        self.nodes[i].start_with(configure)
    }

    /// Starts node `i` with its existing data, and waits until it is ready.
    ///
    /// # Errors
    /// Fails if the node is already running or is not ready within [`READY_TIMEOUT`].
    pub async fn restart(&mut self, i: usize) -> Result<()> {
        self.nodes[i].start()?;
        self.wait_ready().await
    }

    /// Kills node `i`, starts it again, and waits until it is ready.
    ///
    /// # Errors
    /// See [`Cluster::restart`].
    pub async fn kill_and_restart(&mut self, i: usize) -> Result<()> {
        self.kill(i)?;
        self.restart(i).await
    }

    /// Starts all stopped nodes, and waits until all nodes are ready.
    ///
    /// # Errors
    /// Fails if a node cannot be started or is not ready within [`READY_TIMEOUT`].
    pub async fn restart_all(&mut self) -> Result<()> {
        for node in self.nodes.iter_mut().filter(|node| !node.is_started() && !node.is_retired) {
            node.start()?;
        }
        self.wait_ready().await
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.directory.disable_cleanup(true);
            eprintln!("data and logs of the cluster: {}", self.directory.path().display());
        }
    }
}
