//! Configuration of a test cluster.

use std::net::SocketAddr;
use std::path::Path;

use crate::power_loss::rules::DirectorySemantics;

/// Options for starting a cluster.
#[derive(Clone, Debug)]
pub struct Options {
    /// Number of nodes, named n1, n2, ….
    pub nodes: usize,
    /// Flags for every node, in addition to those for names, addresses and directories.
    pub flags: Vec<String>,
    /// Size in bytes of a dedicated file system for each node's data. Needs root. If `None`, the
    /// data is stored in the temporary directory.
    pub volume_bytes: Option<u64>,
    /// Like `volume_bytes`, but on a dedicated block device that can be frozen. See
    /// [`freeze`](crate::volume::Volume::freeze).
    pub disk_bytes: Option<u64>,
    /// If set, each node's data is on an in-memory disk that simulates power loss with these rules.
    /// See [`lose_power`](super::Cluster::lose_power).
    pub power_loss: Option<DirectorySemantics>,
    /// Peer addresses of additional initial members that never join. Their names continue the
    /// numbering.
    pub absent_peers: Vec<SocketAddr>,
    /// Kind of network between the nodes.
    pub network: NetworkMode,
    /// Whether requests need a token. The cluster's own clients then send an admin token.
    pub authentication: bool,
    /// Whether the nodes serve the etcd API. See [`etcd`](super::node::Node::etcd).
    pub etcd_api: bool,
    /// Whether the nodes also run the application of [`crate::ledger`].
    pub ledger: bool,
}

/// The kind of network between the nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum NetworkMode {
    /// Nodes connect directly to each other's listen addresses.
    #[default]
    Direct,
    /// Nodes connect through relays that can simulate partitions. See
    /// [`partition`](super::Cluster::partition).
    Simulated,
}

/// Flags for tests that are not about elections. With them, a leader or an fsync that stalls for
/// 3 s does not cause an election.
pub const STABLE_LEADER_FLAGS: [&str; 3] = [
    "--raft-election-timeout-min=4s",
    "--raft-election-timeout-max=6s",
    "--storage-stall-timeout=9s",
];

/// Returns the flag that gives the local program its lock file.
pub fn local_program_lock_flag(path: &Path) -> String {
    format!("--compute-local-program-env=VERY_IMPORTANT_LOCK={}", path.display())
}

impl Options {
    /// Returns the options for `nodes` nodes with default settings.
    pub fn new(nodes: usize) -> Self {
        Self { nodes, ..Self::default() }
    }

    /// Adds flags for every node.
    #[must_use]
    pub fn flags(mut self, flags: impl IntoIterator<Item = impl ToString>) -> Self {
        self.flags.extend(flags.into_iter().map(|flag| flag.to_string()));
        self
    }

    /// Selects [`NetworkMode::Simulated`].
    #[must_use]
    pub fn simulated_network(mut self) -> Self {
        self.network = NetworkMode::Simulated;
        self
    }

    /// Returns the options for three nodes with [`STABLE_LEADER_FLAGS`].
    pub fn stable_leader() -> Self {
        Self::default().flags(STABLE_LEADER_FLAGS)
    }
}

impl Default for Options {
    /// Returns the options for three nodes with default settings.
    fn default() -> Self {
        Self {
            nodes: 3,
            flags: Vec::new(),
            volume_bytes: None,
            disk_bytes: None,
            power_loss: None,
            absent_peers: Vec::new(),
            network: NetworkMode::default(),
            authentication: false,
            etcd_api: false,
            ledger: false,
        }
    }
}
