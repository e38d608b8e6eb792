//! Waiting until a cluster is as a test needs it.

use anyhow::{Context, Result, anyhow, ensure};

use super::{Cluster, READY_BOUND};
use crate::process::log_tail;
use crate::wait;

impl Cluster {
    /// Waits until a running node says that it leads, and gives its index.
    ///
    /// # Errors
    /// When none does within [`READY_BOUND`].
    pub async fn leader(&mut self) -> Result<usize> {
        let running: Vec<usize> = (0..self.nodes.len()).filter(|i| self.nodes[*i].is_started()).collect();
        self.leader_among(&running).await
    }

    /// Waits until one of `candidates` says that it leads, and gives its index.
    ///
    /// # Errors
    /// When none does within [`READY_BOUND`].
    pub async fn leader_among(&mut self, candidates: &[usize]) -> Result<usize> {
        let nodes = &self.nodes;
        let found = wait::until(READY_BOUND, "a leader", async || {
            for i in candidates {
                if nodes[*i].client.get("leader").await.is_ok_and(|reply| reply.status == 200) {
                    return Ok(*i);
                }
            }
            Err(format!("none of the nodes {candidates:?}, counted from 0, says that it leads"))
        });
        let found = found.await;
        self.explain(found)
    }

    /// Waits until every node that was started is ready.
    ///
    /// # Errors
    /// When one is not within [`READY_BOUND`], or, at once, when one has ended.
    pub async fn wait_ready(&mut self) -> Result<()> {
        self.wait_ok("readyz").await
    }

    /// Waits until the first leader has committed the HTTP address of every started node.
    ///
    /// The leader does this with a membership change shortly after it becomes ready. Until then, the
    /// change can take a revision between two requests, or block other changes if a test cuts the
    /// network. Only the log shows it, so this returns immediately with `--log-level=error`.
    ///
    /// # Errors
    /// The addresses are not committed within [`READY_BOUND`].
    pub async fn wait_addresses(&mut self) -> Result<()> {
        if self.flags.iter().any(|flag| flag == "--log-level=error") {
            return Ok(());
        }
        let nodes = self.running();
        let committed = wait::until(READY_BOUND, "all member addresses are committed", async || {
            let mut changes = String::new();
            for node in &nodes {
                let log = std::fs::read_to_string(&node.log).map_err(|error| error.to_string())?;
                changes.extend(log.lines().filter(|line| line.contains("addresses of")));
            }
            match nodes.iter().find(|node| !changes.contains(&format!("{} (", node.name))) {
                Some(node) => Err(format!("no change mentions {}", node.name)),
                None => Ok(()),
            }
        });
        let committed = committed.await;
        self.explain(committed)
    }

    /// Waits until `GET path` returns 200 on every started node.
    ///
    /// # Errors
    /// See [`Cluster::wait_ready`].
    pub async fn wait_ok(&mut self, path: &str) -> Result<()> {
        let nodes = &mut self.nodes;
        let ready = wait::until(READY_BOUND, "all nodes ready", async || {
            for node in nodes.iter_mut().filter(|node| node.is_started()) {
                if let Some(status) = node.ended() {
                    return Ok(Err(anyhow!("{} ended by itself with {status}", node.name)));
                }
                node.probe(path).await?;
            }
            Ok(Ok(()))
        });
        let ready = ready.await.flatten();
        self.explain(ready)
    }

    /// Waits until every running node has applied the same last log index, and gives it. Only
    /// meaningful while nothing is written.
    ///
    /// # Errors
    /// When they differ still after [`READY_BOUND`].
    pub async fn wait_converged(&mut self) -> Result<u64> {
        let nodes = &self.nodes;
        let converged = wait::until(READY_BOUND, "all nodes at the same applied index", async || {
            let mut indexes = Vec::new();
            for node in nodes.iter().filter(|node| node.is_started()) {
                let index = node.client.metric("hearth_raft_applied_index").await;
                indexes.push(index.map_err(|error| format!("{}: {error:#}", node.name))?);
            }
            match indexes.as_slice() {
                [first, rest @ ..] if rest.iter().all(|index| index == first) => Ok(*first),
                _ => Err(format!("applied {indexes:?}")),
            }
        });
        let converged = converged.await;
        self.explain(converged)
    }

    /// Waits until every node has applied the same last log index, and gives it with the hash of the state
    /// there. Only meaningful while nothing is written.
    ///
    /// # Errors
    /// When their states differ, or their indexes still after [`READY_BOUND`].
    pub async fn wait_equal(&mut self) -> Result<(u64, String)> {
        let nodes = &self.nodes;
        let equal = wait::until(READY_BOUND, "all members at one log index", async || {
            let mut states = Vec::new();
            for node in nodes.iter().filter(|node| !node.is_retired) {
                states.push(node.client.state().await.map_err(|error| format!("{}: {error:#}", node.name))?);
            }
            match states.as_slice() {
                [first, rest @ ..] if rest.iter().all(|state| state.0 == first.0) => Ok(states),
                _ => Err(format!("{states:?}")),
            }
        });
        let equal = equal.await.and_then(|states| {
            ensure!(states.iter().all(|state| *state == states[0]), "the replicas differ: {states:?}");
            states.into_iter().next().context("no members")
        });
        self.explain(equal)
    }

    /// Adds the end of each node's log to a failure, and keeps the directory.
    pub(crate) fn explain<T>(&mut self, result: Result<T>) -> Result<T> {
        result.with_context(|| {
            self.directory.disable_cleanup(true);
            let tails = self.nodes.iter().map(|node| format!("--- {}\n{}", node.name, log_tail(&node.log)));
            format!("cluster in {}\n{}", self.directory.path().display(), tails.collect::<String>())
        })
    }
}
