//! What a cluster is made of.

use std::net::SocketAddr;

use crate::power_loss::rules::Names;

/// How a cluster is started.
#[derive(Clone, Debug)]
pub struct Options {
    /// Number of nodes, named n1, n2, ….
    pub nodes: usize,
    /// Flags for every node, beside those for names, addresses and directories.
    pub flags: Vec<String>,
    /// Bytes of a file system of its own for each node's data; needs root. `None`: the temporary
    /// directory's.
    pub volume_bytes: Option<u64>,
    /// The same on a disk of its own, which can be frozen: see [`freeze`](crate::volume::Volume::freeze).
    pub disk_bytes: Option<u64>,
    /// The same on a disk in memory that can lose its power, with these rules: see
    /// [`lose_power`](super::Cluster::lose_power).
    pub power_loss: Option<Names>,
    /// Peer addresses of further initial members, named after the others, that are never started.
    pub absent: Vec<SocketAddr>,
    /// How the nodes reach each other.
    pub links: Links,
    /// Whether requests need a token. The cluster's own clients then send an admin token.
    pub authentication: bool,
}

/// How nodes reach each other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Links {
    /// At the addresses that they listen on.
    #[default]
    Direct,
    /// Through relays that can be cut: see [`partition`](super::Cluster::partition).
    Cuttable,
}

/// Flags for a test of something else than elections: a leader that stands still for 3 s, or an fsync that takes as long,
/// costs none.
pub const STEADY: [&str; 3] =
    ["--raft-election-timeout-min=4s", "--raft-election-timeout-max=6s", "--storage-stall-timeout=9s"];

impl Default for Options {
    /// Three nodes with the default settings.
    fn default() -> Self {
        Self {
            nodes: 3,
            flags: Vec::new(),
            volume_bytes: None,
            disk_bytes: None,
            power_loss: None,
            absent: Vec::new(),
            links: Links::default(),
            authentication: false,
        }
    }
}
