//! The options of a development cluster.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{self, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};

use crate::settings::parse_duration;

/// The options of the cluster that `dev` runs.
#[derive(Debug, Clone, PartialEq, Eq, clap::Args)]
pub struct DevOptions {
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=9))]
    pub nodes: u16,
    /// Port of Hearth's API on the first node. The other nodes use consecutive ports
    #[arg(long, default_value_t = 8080, value_name = "PORT")]
    pub base_port: u16,
    /// Port of the application on the first node, if it has its own listener. The other nodes use
    /// consecutive ports [default: 8000, shifted like --base-port]
    #[arg(long, value_name = "PORT")]
    pub app_base_port: Option<u16>,
    /// Peer port of the first node. The other nodes use consecutive ports
    #[arg(long, default_value_t = 7080, value_name = "PORT")]
    pub peer_base_port: u16,
    /// etcd API port of the first node. The other nodes use consecutive ports [default: 2379,
    /// shifted like --base-port, if those ports are free]
    #[arg(long, value_name = "PORT", hide = !cfg!(feature = "etcd"))]
    pub etcd_base_port: Option<u16>,
    /// Directory for the data of all nodes
    #[arg(long, default_value = "./hearth-dev", value_name = "DIR")]
    pub data_dir: PathBuf,
    /// Kill the leader with SIGKILL and restart it, whenever all nodes have been ready for this
    /// long, such as 10s
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub kill_leader_every: Option<Duration>,
}

/// Returns a node's name, such as `n1` for index 0.
pub(super) fn node_name(index: u16) -> String {
    format!("n{}", index + 1)
}

impl DevOptions {
    /// Validates the options and makes the data directory absolute.
    pub(super) fn validated(self) -> anyhow::Result<Self> {
        let mut bases =
            vec![("--base-port", self.base_port), ("--peer-base-port", self.peer_base_port)];
        bases.extend(self.etcd_base_port.map(|base| ("--etcd-base-port", base)));
        bases.extend(self.app_base_port.map(|base| ("--app-base-port", base)));
        for (index, &(flag, base)) in bases.iter().enumerate() {
            ensure!(base > 0, "{flag} must be at least 1");
            ensure!(
                base.checked_add(self.nodes - 1).is_some(),
                "{flag} {base} is too high: {} consecutive ports must fit below 65536",
                self.nodes
            );
            for (other_flag, other) in &bases[..index] {
                ensure!(
                    other.abs_diff(base) >= self.nodes,
                    "{other_flag} {other} and {flag} {base} overlap. Choose base ports at \
                     least {} apart",
                    self.nodes
                );
            }
        }
        let data_dir = path::absolute(&self.data_dir).context("--data-dir")?;
        // The path is passed to the nodes as a string.
        ensure!(data_dir.to_str().is_some(), "--data-dir {} is not UTF-8", data_dir.display());
        Ok(Self { data_dir, ..self })
    }

    /// Returns a node's HTTP address. `validated` has checked that the port is in range.
    pub(super) fn http_address(&self, index: u16) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.base_port.saturating_add(index)).into()
    }

    /// Returns the address of a node's etcd API, if it is enabled.
    pub(super) fn etcd_address(&self, index: u16) -> Option<SocketAddr> {
        Some((Ipv4Addr::LOCALHOST, self.etcd_base_port?.saturating_add(index)).into())
    }

    /// Returns the address of the application on a node, if it has its own listener.
    pub(super) fn app_address(&self, index: u16) -> Option<SocketAddr> {
        Some((Ipv4Addr::LOCALHOST, self.app_base_port?.saturating_add(index)).into())
    }

    /// Returns a node's peer address.
    pub(super) fn peer_address(&self, index: u16) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.peer_base_port.saturating_add(index)).into()
    }
}
