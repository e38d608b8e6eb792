//! Fault injection: kills, pauses, partitions, power loss and data loss.

use std::fs::{File, TryLockError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rand::rngs::StdRng;
use rustix::process::Signal;

use super::node::Node;
use super::{Cluster, READY_TIMEOUT};
use crate::network::Network;
use crate::power_loss::Disk;
use crate::power_loss::rules::Loss;
use crate::wall_clock;

impl Cluster {
    /// Partitions `nodes` from all other nodes until the next call. Nodes on the same side stay
    /// connected, and clients still reach every node.
    ///
    /// # Errors
    /// Fails if the cluster has no simulated network. See
    /// [`NetworkMode`](super::options::NetworkMode).
    pub fn partition(&self, nodes: &[usize]) -> Result<()> {
        self.simulated_network()?.partition(nodes.iter().map(|i| self.nodes[*i].name.clone()));
        Ok(())
    }

    /// Withholds log entries and snapshots from `nodes` until the next call. They still receive
    /// heartbeats, but fall behind.
    ///
    /// # Errors
    /// See [`Cluster::partition`].
    pub fn block_replication(&self, nodes: &[usize]) -> Result<()> {
        self.simulated_network()?
            .block_replication(nodes.iter().map(|i| self.nodes[*i].name.clone()));
        Ok(())
    }

    /// Returns the simulated network between the nodes, if there is one.
    pub fn network(&self) -> Option<&Network> {
        self.network.as_ref()
    }

    fn simulated_network(&self) -> Result<&Network> {
        self.network().context("the cluster has no simulated network")
    }

    /// Sends a signal to node `i`.
    ///
    /// # Errors
    /// Fails if the node is not running.
    pub fn signal(&self, i: usize, signal: Signal) -> Result<()> {
        self.nodes[i].process()?.signal(signal)
    }

    /// Kills node `i` with SIGKILL and reaps it.
    ///
    /// # Errors
    /// Fails if the process cannot be reaped.
    pub fn kill(&mut self, i: usize) -> Result<()> {
        self.nodes[i].kill()
    }

    /// Kills all nodes with SIGKILL. All are signalled before any is reaped, so that they die at
    /// nearly the same time.
    ///
    /// # Errors
    /// Fails if a process cannot be signalled or reaped.
    pub fn kill_all(&mut self) -> Result<()> {
        for node in self.nodes.iter().filter(|node| node.is_started()) {
            node.process()?.signal(Signal::KILL)?;
        }
        self.nodes.iter_mut().try_for_each(Node::kill)
    }

    /// Cuts the power of `nodes` simultaneously. Their processes are killed, and their disks lose
    /// unsynced data according to `loss`.
    ///
    /// # Errors
    /// Fails if a node has no simulated disk or cannot be killed.
    pub fn lose_power(&mut self, nodes: &[usize], loss: Loss, rng: &mut StdRng) -> Result<()> {
        for i in nodes {
            self.nodes[*i].simulated_disk()?.cut_power();
        }
        for node in nodes.iter().map(|i| &self.nodes[*i]).filter(|node| node.is_started()) {
            node.process()?.signal(Signal::KILL)?;
        }
        for i in nodes {
            let node = &mut self.nodes[*i];
            node.disk.iter().for_each(Disk::fail_blocked_requests);
            node.kill()?;
            node.disk.iter_mut().try_for_each(|disk| disk.restore_power(loss, rng))?;
        }
        Ok(())
    }

    /// Pauses node `i` with SIGSTOP. Its connections stay open, but it does not respond.
    ///
    /// # Errors
    /// Fails if the node is not running.
    pub fn pause(&self, i: usize) -> Result<()> {
        self.nodes[i].process()?.pause()
    }

    /// Resumes a paused node with SIGCONT.
    ///
    /// # Errors
    /// Fails if the node is not running.
    pub fn resume(&self, i: usize) -> Result<()> {
        self.signal(i, Signal::CONT)
    }

    /// Blocks until no process holds the data directory lock of the killed node `i`.
    ///
    /// A local program that the node was spawning holds the node's lock and listeners until it
    /// calls exec. An ordinary restart waits for the lock by itself.
    ///
    /// # Errors
    /// The lock is still held after [`READY_TIMEOUT`].
    pub fn wait_data_dir_unlocked(&self, i: usize) -> Result<()> {
        let node = &self.nodes[i];
        if let Ok(lock) = File::open(node.data_dir.join("LOCK")) {
            let deadline = Instant::now() + READY_TIMEOUT;
            while matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock)) {
                ensure!(
                    Instant::now() < deadline,
                    "{} is still locked after {READY_TIMEOUT:?}",
                    node.data_dir.display()
                );
                std::thread::sleep(Duration::from_millis(5));
            }
        }
        Ok(())
    }

    /// Deletes the data directory of the stopped node `i`.
    ///
    /// # Errors
    /// Fails if the node is running or its data cannot be deleted.
    pub fn wipe_data_dir(&mut self, i: usize) -> Result<()> {
        let node = &self.nodes[i];
        ensure!(!node.is_started(), "{} is running", node.name);
        self.wait_data_dir_unlocked(i)?;
        std::fs::remove_dir_all(&node.data_dir)
            .with_context(|| format!("remove the data of {}", node.name))
    }

    /// Sets the wall clock of node `i` ahead by `seconds`, effective from its next start.
    ///
    /// # Errors
    /// Fails if no C compiler is available.
    pub fn set_wall_clock_ahead(&mut self, i: usize, seconds: i64) -> Result<()> {
        self.nodes[i].environment = wall_clock::skew_environment(seconds, self.directory.path())?;
        Ok(())
    }
}
