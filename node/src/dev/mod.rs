//! `hearthd dev`: a cluster of several nodes on this machine, each a process of its own.
//!
//! One process, the supervisor, starts this same program once per node, merges what the nodes print, waits
//! until all are ready, and starts a node again that dies. It never takes part in the cluster: a node can
//! be killed like any other process, and the others do not notice the supervisor.
//!
//! - Nothing is started unless all ports are free and the folder fits: `ports`, `folder`.
//! - No node outlives the supervisor, however that ends: `child`.
//! - A line of output is printed whole or not at all: `output`.
//!
//! Known shortcomings: a folder belongs to one number of nodes and one
//! range of peer ports, because the members' addresses are part of the cluster's data.

mod child;
mod folder;
mod node;
pub mod options;
mod output;
mod ports;
mod ready;
mod supervise;
mod welcome;

use std::io;
use std::process::ExitCode;

use anyhow::Context;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use crate::dev::node::{Limits, Program};
use crate::dev::options::DevOptions;
use crate::dev::output::Output;
use crate::dev::supervise::{Cluster, Ended};
use crate::dev::welcome::Welcome;

/// Runs the cluster until Ctrl-C, SIGTERM or SIGHUP, and stops it: success. A second signal kills what
/// has not stopped yet.
///
/// An error, with nothing left running, when a port stays in use, the folder does not fit, not all nodes are
/// ready within 30 s, or a node keeps failing: exits with code 2, or five times within 10 s. Its text is
/// one line for the user; nothing else prints it. Must be called within a tokio runtime.
pub async fn run(options: DevOptions) -> anyhow::Result<ExitCode> {
    let options = options.validated()?;
    let executable = std::env::current_exe().context("cannot find this program's own file")?;
    let output = Output::to_stdout();
    ports::await_free(&options, ports::IN_USE_MAX, &output.source("dev", None)).await?;
    folder::claim(&options)?;
    let stop_requests = stop_signals().context("cannot listen for signals")?;

    let welcome = Welcome::new(&options, &executable);
    let program = Program { path: executable, leading_args: Vec::new() };
    let cluster = Cluster::new(&options, program, Limits::default(), &output);
    let ended = cluster.run(&welcome, stop_requests).await;
    output.finish().await;
    match ended {
        Ended::Asked => Ok(ExitCode::SUCCESS),
        Ended::Failed(reason) => Err(anyhow::Error::msg(reason)),
    }
}

/// The signals that ask to stop, by name, as they come.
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
