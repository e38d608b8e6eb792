//! A cluster of real processes with their data in one temporary directory.

mod faults;
mod members;
pub mod node;
pub mod options;
mod waiting;

use std::path::Path;
use std::process::{Command, ExitStatus};
use std::time::Duration;

use anyhow::{Context, Result};
use hearth_cli::endpoint::Endpoint;
use rustix::process::Signal;
use tempfile::TempDir;

use self::node::Node;
use self::options::Options;
use crate::network::Network;

/// How long nodes may take until all are ready, also on a machine busy with a build.
pub const READY_BOUND: Duration = Duration::from_secs(60);
/// How long a graceful stop may take.
pub const STOP_BOUND: Duration = Duration::from_secs(30);

/// Real `hearthd` processes that form one cluster.
///
/// Invariants: every process is a child of this one and dies with it; node `i` keeps its name,
/// directory and flags for the cluster's whole life, and its addresses until it is moved; no process runs when this is
/// gone.
#[derive(Debug)]
pub struct Cluster {
    // Dropped before the directory that the processes write to.
    nodes: Vec<Node>,
    /// Absent when the nodes reach each other directly.
    network: Option<Network>,
    /// For each node, beside those of its own.
    flags: Vec<String>,
    /// The admin token, if the nodes require authentication.
    token: Option<&'static str>,
    directory: TempDir,
}

impl Cluster {
    /// Starts the nodes and waits until all of them are ready.
    ///
    /// # Errors
    /// When the server cannot be built or started, or when a node is not ready within
    /// [`READY_BOUND`]; the end of each node's log is in the message.
    pub async fn start(options: Options) -> Result<Self> {
        let mut cluster = Self::prepare(options)?;
        cluster.restart_all().await?;
        cluster.wait_addresses().await?;
        Ok(cluster)
    }

    /// The nodes that are not retired, by index.
    #[must_use]
    pub fn present(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|i| !self.nodes[*i].is_retired).collect()
    }

    /// Node `i`, counted from 0.
    #[must_use]
    pub fn node(&self, i: usize) -> &Node {
        &self.nodes[i]
    }

    /// All nodes, running or not.
    #[must_use]
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// The nodes that were started, and not killed or terminated since.
    #[must_use]
    pub fn running(&self) -> Vec<&Node> {
        self.nodes.iter().filter(|node| node.is_started()).collect()
    }

    /// Where the nodes answer HTTP, running or not, for a client of the whole cluster.
    #[must_use]
    pub fn endpoints(&self) -> Vec<Endpoint> {
        self.nodes.iter().filter(|node| !node.is_retired).map(|node| Endpoint::from(node.http)).collect()
    }

    /// Where data and logs lie.
    #[must_use]
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Keeps data and logs when this is dropped, and gives their directory.
    pub fn keep(&mut self) -> &Path {
        self.directory.disable_cleanup(true);
        self.directory.path()
    }

    /// Asks node `i` to stop (SIGTERM) and waits until it has.
    ///
    /// # Errors
    /// When it was not running or has not stopped within [`STOP_BOUND`].
    pub async fn terminate(&mut self, i: usize) -> Result<ExitStatus> {
        self.nodes[i].process()?.signal(Signal::TERM)?;
        self.wait_stopped(i).await
    }

    /// Waits until node `i` has ended by itself.
    ///
    /// # Errors
    /// When it was not running or has not stopped within [`STOP_BOUND`].
    pub async fn wait_stopped(&mut self, i: usize) -> Result<ExitStatus> {
        let process = self.nodes[i].process.take();
        let mut process = process.with_context(|| format!("{} is not running", self.nodes[i].name))?;
        let stopped = process.wait_exit(STOP_BOUND).await;
        self.explain(stopped)
    }

    /// How node `i` ended by itself, if it did.
    pub fn ended(&mut self, i: usize) -> Option<ExitStatus> {
        self.nodes[i].ended()
    }

    /// From its next start on node `i` has this flag, too.
    pub fn add_flag(&mut self, i: usize, flag: impl Into<String>) {
        self.nodes[i].arguments.push(flag.into());
    }

    /// From its next start on node `i` does not have it any more.
    pub fn remove_flag(&mut self, i: usize, flag: &str) {
        self.nodes[i].arguments.retain(|argument| argument != flag);
    }

    /// From its next start on node `i` runs `program`; `None`: the server that the sources make.
    pub fn set_program(&mut self, i: usize, program: Option<&Path>) {
        self.nodes[i].program = program.map(Path::to_owned);
    }

    /// Starts node `i` again, with its data, and waits for nothing.
    ///
    /// # Errors
    /// When it is already running.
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

    /// Starts node `i` again, with its data, and waits until it is ready.
    ///
    /// # Errors
    /// When it is already running or not ready within [`READY_BOUND`].
    pub async fn restart(&mut self, i: usize) -> Result<()> {
        self.nodes[i].start()?;
        self.wait_ready().await
    }

    /// Starts all nodes that do not run, and waits until all are ready.
    ///
    /// # Errors
    /// When one cannot be started or is not ready within [`READY_BOUND`].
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
