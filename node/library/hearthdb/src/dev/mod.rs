//! The subcommand `dev`: runs a multi-node cluster on this machine, with one process per node.
//!
//! The supervisor process starts this executable once per node, merges the nodes' output, waits
//! until all are ready, and restarts nodes that exit. It is not part of the cluster: a node can be
//! killed like any other process, and the nodes are unaware of the supervisor.
//!
//! - Nothing is started unless all ports are free and the data directory matches the options
//!   (`ports`, `data_dir`).
//! - No node outlives the supervisor, however the supervisor exits (`child`).
//! - A line of output is printed completely or not at all (`output`).
//!
//! Known limitation: a data directory is tied to one node count and one range of peer ports,
//! because member addresses are stored in the cluster's data.

mod child;
mod data_dir;
mod node;
pub mod options;
mod output;
mod ports;
mod ready;
mod supervise;
mod welcome;

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use crate::dev::node::{NodeProgram, SupervisorLimits};
use crate::dev::options::DevOptions;
use crate::dev::output::MergedOutput;
use crate::dev::supervise::Cluster;
use crate::dev::welcome::WelcomeMessage;

/// The cluster that `dev` is about to start. See [`App::dev`](crate::App::dev).
#[derive(Debug)]
#[non_exhaustive]
pub struct DevCluster {
    /// The absolute path of the directory that has the data of all nodes. It exists.
    pub data_dir: PathBuf,
    /// The address of the application on each node. There is at least one.
    pub addresses: Vec<SocketAddr>,
    /// Additional flags for every node.
    pub flags: Vec<String>,
    /// Commands that the welcome message suggests.
    pub examples: Vec<String>,
    /// The command that runs the CLI in that message. The default is `hearth`.
    pub cli: String,
}

/// Runs the cluster until Ctrl-C, SIGTERM or SIGHUP, then stops it and returns success. A second
/// signal kills any nodes that are still running. Must be called within a Tokio runtime.
///
/// Fails, leaving nothing running, if a port stays in use, the data directory does not match, the
/// nodes are not all ready within 30 s, a node exits with code 2, or a node exits five times within
/// 10 s. The error is a single line that the caller must print. A setup that is slow or has failed keeps
/// the nodes running, so that its data can be corrected.
pub(crate) async fn run(
    mut options: DevOptions,
    has_app_listener: bool,
    prepare: fn(&mut DevCluster) -> io::Result<()>,
) -> anyhow::Result<ExitCode> {
    if has_app_listener {
        options.app_base_port.get_or_insert(options.base_port.wrapping_sub(8080 - 8000));
    } else if options.app_base_port.is_some() {
        anyhow::bail!("--app-base-port: this program has a single address. Use --base-port");
    }
    let options = options.validated()?;
    let executable =
        std::env::current_exe().context("cannot determine the path of the current executable")?;
    let output = MergedOutput::to_stdout();
    ports::wait_until_free(&options, ports::PORT_WAIT_TIMEOUT, &output.line_sender("dev", None))
        .await?;
    let options = ports::with_default_etcd_ports(options, &output.line_sender("dev", None));
    data_dir::prepare(&options)?;
    let mut application = DevCluster {
        data_dir: options.data_dir.clone(),
        addresses: (0..options.nodes)
            .map(|index| options.app_address(index).unwrap_or(options.http_address(index)))
            .collect(),
        flags: Vec::new(),
        examples: Vec::new(),
        cli: "hearth".to_owned(),
    };
    prepare(&mut application).context("cannot prepare the cluster")?;
    let stop_requests = stop_signals().context("cannot listen for signals")?;

    let welcome = WelcomeMessage::new(&options, application.cli, application.examples);
    let program = NodeProgram { path: executable, leading_args: application.flags };
    let cluster = Cluster::new(&options, program, SupervisorLimits::default(), &output);
    let outcome = cluster.run(&welcome, stop_requests).await;
    output.finish().await;
    outcome.map_err(anyhow::Error::msg)?;
    Ok(ExitCode::SUCCESS)
}

/// Returns a channel that receives the name of each shutdown signal.
fn stop_signals() -> io::Result<mpsc::Receiver<&'static str>> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let mut hangup = signal(SignalKind::hangup())?;
    let (sender, receiver) = mpsc::channel(1);
    tokio::spawn(async move {
        loop {
            let name = tokio::select! {
                _ = interrupt.recv() => "Ctrl-C",
                _ = terminate.recv() => "SIGTERM",
                _ = hangup.recv() => "SIGHUP",
            };
            if sender.send(name).await.is_err() {
                return;
            }
        }
    });
    Ok(receiver)
}

#[cfg(test)]
mod tests;
