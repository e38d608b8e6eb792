//! Supervises the cluster's child processes: starts them, restarts those that exit, and stops them.

use std::pin::pin;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::dev::child::{Spawner, StopMode};
use crate::dev::node::{Node, NodeProgram, SupervisorLimits};
use crate::dev::options::DevOptions;
use crate::dev::output::{LineSender, MergedOutput};
use crate::dev::ready;
use crate::dev::welcome::WelcomeMessage;

/// A cluster that has not been started yet.
pub(super) struct Cluster {
    pub(super) nodes: Vec<Node>,
    limits: SupervisorLimits,
    kill_leader_every: Option<Duration>,
    /// The sender for the supervisor's messages.
    supervisor_output: LineSender,
    started: Instant,
}

impl Cluster {
    /// Creates the cluster described by `options`, whose nodes run `program`.
    pub(super) fn new(
        options: &DevOptions,
        program: NodeProgram,
        limits: SupervisorLimits,
        output: &MergedOutput,
    ) -> Self {
        let node = |index| Node::new(options, index, program.clone(), output);
        Self {
            nodes: (0..options.nodes).map(node).collect(),
            limits,
            kill_leader_every: options.kill_leader_every,
            supervisor_output: output.line_sender("dev", None),
            started: Instant::now(),
        }
    }

    /// Runs the cluster until a stop request arrives, or returns the reason why it failed. All
    /// children have exited when this returns.
    pub(super) async fn run(
        self,
        welcome: &WelcomeMessage,
        mut stop_requests: mpsc::Receiver<&'static str>,
    ) -> Result<(), String> {
        let (stop, stopped) = watch::channel(StopMode::KeepRunning);
        let spawner = Spawner::start();
        let mut nodes = JoinSet::new();
        for node in self.nodes.iter().cloned() {
            nodes.spawn(node.run_with_restarts(
                spawner.clone(),
                self.limits.clone(),
                stopped.clone(),
            ));
        }
        drop(spawner);

        let outcome = self.supervise(&mut nodes, welcome, &mut stop_requests).await;
        // This cannot fail, because `stopped` is a live receiver.
        let _ = stop.send(StopMode::Graceful);
        loop {
            tokio::select! {
                outcome = nodes.join_next() => if outcome.is_none() { break },
                Some(_) = stop_requests.recv() => {
                    let _ = stop.send(StopMode::Immediate);
                }
            }
        }
        outcome
    }

    /// Waits for a reason to stop, and prints the welcome message when all nodes are ready.
    async fn supervise(
        &self,
        nodes: &mut JoinSet<Result<(), String>>,
        welcome: &WelcomeMessage,
        stop_requests: &mut mpsc::Receiver<&'static str>,
    ) -> Result<(), String> {
        let mut readiness = pin!(self.wait_until_ready());
        let mut kills = pin!(self.kill_leaders());
        let mut starting = true;
        loop {
            tokio::select! {
                request = stop_requests.recv() => {
                    let cause = request.unwrap_or("signal channel closed");
                    self.supervisor_output.print(&format!("{cause}: stopping all nodes"));
                    return Ok(());
                }
                Some(node) = nodes.join_next() => {
                    let reason = match node {
                        Ok(Ok(())) => continue,
                        Ok(Err(reason)) => reason,
                        Err(error) => format!("a supervisor task failed: {error}"),
                    };
                    self.supervisor_output.print("stopping all nodes");
                    return Err(reason);
                }
                never = &mut kills, if !starting => match never {},
                result = &mut readiness, if starting => {
                    starting = false;
                    let removed = match result {
                        Ok(removed) => removed,
                        Err(reason) => {
                            self.supervisor_output.print("stopping all nodes");
                            return Err(format!("not ready: {reason}"));
                        }
                    };
                    for name in &removed {
                        self.supervisor_output.print(&format!(
                            "{name} has been removed from the cluster and does not serve requests"
                        ));
                    }
                    let is_member = |node: &&Node| !removed.contains(&node.name);
                    let members: Vec<Node> = self.nodes.iter().filter(is_member).cloned().collect();
                    self.supervisor_output.print(&welcome.render(self.started.elapsed(), &members));
                }
            }
        }
    }

    async fn wait_until_ready(&self) -> Result<Vec<String>, String> {
        let addresses: Vec<_> =
            self.nodes.iter().map(|node| (node.name.clone(), node.http_address)).collect();
        let SupervisorLimits { ready_poll_interval, ready_timeout, .. } = self.limits;
        ready::wait_until_ready(&addresses, ready_poll_interval, ready_timeout).await
    }

    /// Implements `--kill-leader-every`.
    async fn kill_leaders(&self) -> ! {
        let Some(interval) = self.kill_leader_every else { std::future::pending().await };
        loop {
            sleep(interval).await;
            for node in &self.nodes {
                if ready::is_leader(node.http_address).await {
                    let name = &node.name;
                    self.supervisor_output.print(&match node.kill() {
                        Ok(()) => format!("killed the leader {name}"),
                        Err(error) => format!("cannot kill the leader {name}: {error}"),
                    });
                    break;
                }
            }
            // A second kill would take the quorum.
            while let Err(reason) = self.wait_until_ready().await {
                self.supervisor_output.print(&format!("not ready: {reason}"));
                sleep(interval).await;
            }
        }
    }
}
