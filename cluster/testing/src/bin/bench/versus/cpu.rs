//! CPU time of the servers, the client and the rest of the machine over a window.

use std::ops::Sub;
use std::time::Duration;

use anyhow::Result;
use hearth_testing::process::cpu_time;
use hearth_testing::sys::machine_cpu_time;

use super::target::TargetCluster;

/// Cumulative user and system CPU time, summed over all threads.
#[derive(Clone, Copy, Debug, Default)]
pub struct CpuUsage {
    /// CPU time of the servers under load.
    pub loaded_servers: Duration,
    /// CPU time of the idle servers that are waiting for their turn.
    pub idle_servers: Duration,
    /// CPU time of this process, the load generator.
    pub client: Duration,
    /// CPU time of the whole machine, including steal time.
    pub machine: Duration,
}

impl CpuUsage {
    /// Samples the CPU time of the processes of `loaded`, of all other systems, and of this
    /// process.
    ///
    /// # Errors
    /// Fails if a process has exited.
    pub fn sample(loaded: &TargetCluster, all: &[TargetCluster]) -> Result<Self> {
        let mut usage =
            Self { client: cpu_time("self")?, machine: machine_cpu_time()?, ..Self::default() };
        for servers in all {
            let sum = if servers.system == loaded.system {
                &mut usage.loaded_servers
            } else {
                &mut usage.idle_servers
            };
            *sum += servers.cpu_time()?;
        }
        Ok(usage)
    }

    /// Returns the CPU time of unrelated processes, which is measurement noise.
    pub fn unrelated(&self) -> Duration {
        self.machine.saturating_sub(self.loaded_servers + self.idle_servers + self.client)
    }
}

impl Sub for CpuUsage {
    type Output = Self;

    fn sub(self, earlier: Self) -> Self {
        Self {
            loaded_servers: self.loaded_servers.saturating_sub(earlier.loaded_servers),
            idle_servers: self.idle_servers.saturating_sub(earlier.idle_servers),
            client: self.client.saturating_sub(earlier.client),
            machine: self.machine.saturating_sub(earlier.machine),
        }
    }
}
