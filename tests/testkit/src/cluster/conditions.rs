//! Waiting for a cluster to reach a given state.

use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};

use super::{Cluster, READY_TIMEOUT};
use crate::process::log_tail;
use crate::wait;

impl Cluster {
    /// Waits until a running node reports that it is the leader, and returns its index.
    ///
    /// # Errors
    /// Fails if no node does so within [`READY_TIMEOUT`].
    pub async fn leader(&mut self) -> Result<usize> {
        let running: Vec<usize> =
            (0..self.nodes.len()).filter(|i| self.nodes[*i].is_started()).collect();
        self.leader_among(&running).await
    }

    /// Waits until one of `candidates` reports that it is the leader, and returns its index.
    ///
    /// # Errors
    /// Fails if no candidate does so within [`READY_TIMEOUT`].
    pub async fn leader_among(&mut self, candidates: &[usize]) -> Result<usize> {
        let nodes = &self.nodes;
        let found = wait::until(READY_TIMEOUT, "a leader", async || {
            for i in candidates {
                if nodes[*i].probe("leader").await.is_ok() {
                    return Ok(*i);
                }
            }
            Err(format!("none of the nodes at indexes {candidates:?} is the leader"))
        });
        let found = found.await;
        self.with_log_tails(found)
    }

    /// Waits until every node that was started is ready.
    ///
    /// # Errors
    /// Fails if a node is not ready within [`READY_TIMEOUT`], or immediately if a node has exited.
    pub async fn wait_ready(&mut self) -> Result<()> {
        self.wait_ok("readyz").await
    }

    /// Waits until the first leader has committed the HTTP address of every started node.
    ///
    /// The leader does this with a membership change shortly after it becomes ready. Until then,
    /// that change can add log entries between two test requests, or block other membership
    /// changes if a test partitions the network. The change is visible only in the nodes' log
    /// output, so this returns immediately with `--log-level=error`.
    ///
    /// # Errors
    /// Fails if the addresses are not committed within [`READY_TIMEOUT`].
    pub async fn wait_addresses_committed(&mut self) -> Result<()> {
        if self.flags.iter().any(|flag| flag == "--log-level=error") {
            return Ok(());
        }
        let nodes = self.running_nodes();
        let committed =
            wait::until(READY_TIMEOUT, "all member addresses are committed", async || {
                let mut changes = String::new();
                for node in &nodes {
                    let log =
                        std::fs::read_to_string(&node.log).map_err(|error| error.to_string())?;
                    changes.extend(log.lines().filter(|line| line.contains("addresses of")));
                }
                match nodes.iter().find(|node| !changes.contains(&format!("{} (", node.name))) {
                    Some(node) => Err(format!("no change mentions {}", node.name)),
                    None => Ok(()),
                }
            });
        let committed = committed.await;
        self.with_log_tails(committed)
    }

    /// Waits until `GET path` returns 200 on every started node.
    ///
    /// # Errors
    /// See [`Cluster::wait_ready`].
    pub async fn wait_ok(&mut self, path: &str) -> Result<()> {
        let (nodes, forbids_corruption) = (&mut self.nodes, self.forbids_corruption);
        let ready = wait::until(READY_TIMEOUT, "all nodes ready", async || {
            for node in nodes.iter_mut().filter(|node| node.is_started()) {
                if let Some(status) = node.exit_status() {
                    return Ok(Err(anyhow!("{} exited unexpectedly with {status}", node.name)));
                }
                let probed = node.probe(path).await;
                if forbids_corruption
                    && std::fs::read_to_string(&node.log)
                        .is_ok_and(|log| log.contains("the data on disk is corrupt"))
                {
                    return Ok(Err(anyhow!("{} found corrupt data", node.name)));
                }
                probed?;
            }
            Ok::<_, String>(Ok(()))
        });
        let ready = ready.await.flatten();
        self.with_log_tails(ready)
    }

    /// Waits until all running nodes have the same applied index, and returns it. Meaningful only
    /// while there are no writes.
    ///
    /// # Errors
    /// Fails if the indexes still differ after [`READY_TIMEOUT`].
    pub async fn wait_converged(&mut self) -> Result<u64> {
        let nodes = &self.nodes;
        let converged =
            wait::until(READY_TIMEOUT, "all nodes at the same applied index", async || {
                let mut indexes = Vec::new();
                for node in nodes.iter().filter(|node| node.is_started()) {
                    indexes.push(node.client.metric("hearth_raft_applied_index").await?);
                }
                ensure!(indexes.iter().all(|index| *index == indexes[0]), "applied {indexes:?}");
                indexes.first().copied().context("no node is running")
            });
        let converged = converged.await;
        self.with_log_tails(converged)
    }

    /// Waits until all nodes have the same applied index, and returns it with the state hash at
    /// that index. Meaningful only while there are no writes.
    ///
    /// # Errors
    /// Fails if the state hashes differ, or if the indexes still differ after [`READY_TIMEOUT`].
    pub async fn wait_replicas_equal(&mut self) -> Result<(u64, String)> {
        let nodes = &self.nodes;
        let equal =
            wait::until(READY_TIMEOUT, "all members at the same applied index", async || {
                let mut states = Vec::new();
                for node in nodes.iter().filter(|node| !node.is_retired) {
                    states.push(
                        node.client.applied_index_and_hash().await.context(node.name.clone())?,
                    );
                }
                ensure!(states.iter().all(|state| state.0 == states[0].0), "{states:?}");
                Ok(states)
            });
        let equal = equal.await.and_then(|states| {
            ensure!(
                states.iter().all(|state| *state == states[0]),
                "the replicas differ: {states:?}"
            );
            states.into_iter().next().context("no members")
        });
        self.with_log_tails(equal)
    }

    /// Waits until `nodes` have purged their logs beyond `index`, so that a node whose log ends
    /// there needs a snapshot. Entries are purged only once a checkpoint covers them.
    ///
    /// # Errors
    /// Fails if the logs are not purged within [`READY_TIMEOUT`].
    pub async fn wait_purged_past(&self, nodes: &[usize], index: u64) -> Result<()> {
        wait::until(READY_TIMEOUT, "the logs are purged", async || {
            for node in nodes.iter().map(|i| &self.nodes[*i]) {
                let purged = node.client.metric("hearth_raft_purged_index").await?;
                ensure!(purged > index, "{}: {purged}, expected more than {index}", node.name);
            }
            Ok(())
        })
        .await
    }

    /// Waits until every running node has a checkpoint that covers all of its applied entries.
    ///
    /// # Errors
    /// Fails if that takes longer than `timeout`.
    pub async fn wait_checkpointed(&self, timeout: Duration) -> Result<()> {
        wait::until(timeout, "all applied entries are checkpointed", async || {
            for node in self.running_nodes() {
                let applied = node.client.metric("hearth_raft_applied_index").await?;
                let written = node.client.metric("hearth_raft_snapshot_index").await?;
                ensure!(written >= applied, "{}: applied {applied}, written {written}", node.name);
            }
            Ok(())
        })
        .await
    }

    /// Returns the current term of each running node.
    ///
    /// # Errors
    /// A node does not respond.
    pub async fn terms(&self) -> Result<Vec<u64>> {
        let mut terms = Vec::new();
        for node in self.running_nodes() {
            terms.push(node.client.metric("hearth_raft_term").await?);
        }
        Ok(terms)
    }

    /// Adds the end of each node's log to an error, and preserves the cluster's directory.
    pub(crate) fn with_log_tails<T>(&mut self, result: Result<T>) -> Result<T> {
        result.with_context(|| {
            self.directory.disable_cleanup(true);
            let tails =
                self.nodes.iter().map(|node| format!("--- {}\n{}", node.name, log_tail(&node.log)));
            format!("cluster in {}\n{}", self.directory.path().display(), tails.collect::<String>())
        })
    }
}
