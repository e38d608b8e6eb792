//! Starting the cluster of a benchmark and observing its processes.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use hearth_testing::{Cluster, Options, machine};

/// Configuration of the servers under test.
#[derive(clap::Args)]
pub struct ServerArguments {
    /// Additional flags for every Hearth node.
    #[arg(last = true)]
    pub flags: Vec<String>,
}

impl ServerArguments {
    /// Returns the options for `nodes` nodes with `flags`, followed by the flags from the command
    /// line.
    pub fn options(&self, nodes: usize, flags: &[&str]) -> Options {
        Options::new(nodes).flags(flags).flags(&self.flags)
    }

    /// Starts a cluster with [`Self::options`] and waits until it is ready.
    pub async fn start(&self, nodes: usize, flags: &[&str]) -> Result<Cluster> {
        // `Cluster::start` reads the log, which the user's flags may silence.
        let mut cluster = Cluster::prepare(self.options(nodes, flags))?;
        cluster.restart_all().await?;
        Ok(cluster)
    }
}

/// Measures the disk that clusters use, and prints a description of the machine.
pub fn print_machine() -> Result<()> {
    println!("{}", machine::describe(tempfile::tempdir()?.path())?);
    Ok(())
}

/// Writes a peer secret into `directory` and returns the flag that enables peer TLS with it.
pub fn peer_secret_flag(directory: &Path) -> Result<String> {
    let path = directory.join("secret");
    std::fs::write(&path, "a secret that is only for a measurement")
        .context("write the peer secret")?;
    Ok(format!("--security-peer-secret={}", path.display()))
}

/// Returns the client addresses of all nodes.
pub fn client_addresses(cluster: &Cluster) -> Vec<SocketAddr> {
    cluster.nodes().iter().map(|node| node.http).collect()
}

/// Returns the total CPU time of all nodes since they started.
pub fn cpu_time(cluster: &Cluster) -> Result<Duration> {
    cluster.nodes().iter().map(|node| node.process()?.cpu_time()).sum()
}
