//! What happens to nodes: killed, paused, cut off, without power, without data.

use std::fs::{File, TryLockError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rand::rngs::StdRng;
use rustix::process::Signal;

use super::node::Node;
use super::{Cluster, READY_BOUND};
use crate::network::Network;
use crate::power_loss::Disk;
use crate::power_loss::rules::Loss;
use crate::wall_clock;

impl Cluster {
    /// Cuts `nodes` off from all others until it is called again; those stay together, and so do the others. Clients
    /// still reach everybody.
    ///
    /// # Errors
    /// When the links cannot be cut: see [`Links`](super::options::Links).
    pub fn partition(&self, nodes: &[usize]) -> Result<()> {
        let network = self.network.as_ref().context("the links between these nodes cannot be cut")?;
        network.partition(nodes.iter().map(|i| self.nodes[*i].name.clone()));
        Ok(())
    }

    /// Keeps entries and snapshots from `nodes` until it is called again: they hear of their leader, and lag.
    ///
    /// # Errors
    /// As [`Cluster::partition`].
    pub fn starve(&self, nodes: &[usize]) -> Result<()> {
        let network = self.network.as_ref().context("the links between these nodes cannot be cut")?;
        network.starve(nodes.iter().map(|i| self.nodes[*i].name.clone()));
        Ok(())
    }

    /// The network between the nodes, if it can be disturbed.
    #[must_use]
    pub fn network(&self) -> Option<&Network> {
        self.network.as_ref()
    }

    /// Kills node `i` with SIGKILL and reaps it.
    ///
    /// # Errors
    /// When it cannot be reaped.
    pub fn kill(&mut self, i: usize) -> Result<()> {
        self.nodes[i].kill()
    }

    /// Kills all nodes with SIGKILL: first the signals, then the reaping, so that none sees the
    /// others gone for longer than that takes.
    ///
    /// # Errors
    /// When one cannot be signalled or reaped.
    pub fn kill_all(&mut self) -> Result<()> {
        for node in self.nodes.iter().filter(|node| node.is_started()) {
            node.process()?.signal(Signal::KILL)?;
        }
        self.nodes.iter_mut().try_for_each(Node::kill)
    }

    /// Takes the power from `nodes` at one moment: their processes are killed, and their disks have what `loss`
    /// leaves.
    ///
    /// # Errors
    /// When one has no disk that can lose its power, or cannot be killed.
    pub fn lose_power(&mut self, nodes: &[usize], loss: Loss, random: &mut StdRng) -> Result<()> {
        for i in nodes {
            let disk = self.nodes[*i].disk.as_ref();
            disk.with_context(|| format!("the disk of {} has power for ever", self.nodes[*i].name))?.cut();
        }
        for node in nodes.iter().map(|i| &self.nodes[*i]).filter(|node| node.is_started()) {
            node.process()?.signal(Signal::KILL)?;
        }
        for i in nodes {
            let node = &mut self.nodes[*i];
            node.disk.iter().for_each(Disk::release);
            node.kill()?;
            node.disk.iter_mut().try_for_each(|disk| disk.restore(loss, random))?;
        }
        Ok(())
    }

    /// Stops node `i` from running (SIGSTOP): its connections stay open and nothing answers.
    ///
    /// # Errors
    /// When it is not running.
    pub fn pause(&self, i: usize) -> Result<()> {
        self.nodes[i].process()?.pause()
    }

    /// Lets a paused node go on (SIGCONT).
    ///
    /// # Errors
    /// When it is not running.
    pub fn resume(&self, i: usize) -> Result<()> {
        self.nodes[i].process()?.signal(Signal::CONT)
    }

    /// Blocks until no process holds the data directory lock of the killed node `i`.
    ///
    /// A local program that the node was spawning holds the node's lock and listeners until it calls
    /// exec, which can take seconds at idle priority. An ordinary restart waits for the lock by itself.
    ///
    /// # Errors
    /// The lock is still held after [`READY_BOUND`].
    pub fn wait_released(&self, i: usize) -> Result<()> {
        let node = &self.nodes[i];
        if let Ok(lock) = File::open(node.data_dir.join("LOCK")) {
            let deadline = Instant::now() + READY_BOUND;
            while matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock)) {
                ensure!(
                    Instant::now() < deadline,
                    "{} is still locked after {READY_BOUND:?}",
                    node.data_dir.display()
                );
                std::thread::sleep(Duration::from_millis(5));
            }
        }
        Ok(())
    }

    /// Removes the data of node `i`, which does not run.
    ///
    /// # Errors
    /// When it runs, or its data cannot be removed.
    pub fn wipe(&mut self, i: usize) -> Result<()> {
        let node = &self.nodes[i];
        ensure!(!node.is_started(), "{} is running", node.name);
        self.wait_released(i)?;
        std::fs::remove_dir_all(&node.data_dir).with_context(|| format!("remove the data of {}", node.name))
    }

    /// From its next start on the wall clock of node `i` is ahead by `seconds`.
    ///
    /// # Errors
    /// When there is no C compiler.
    pub fn set_wall_clock_ahead(&mut self, i: usize, seconds: i64) -> Result<()> {
        self.nodes[i].environment = wall_clock::off_by(seconds, self.directory.path())?;
        Ok(())
    }
}
