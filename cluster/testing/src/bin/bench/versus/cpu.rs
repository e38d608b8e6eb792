//! Processor time of servers, client and the rest of the machine over a window.

use std::ops::Sub;
use std::time::Duration;

use anyhow::Result;
use hearth_testing::process::cpu_time;
use hearth_testing::sys::machine_cpu_time;

use super::target::TargetCluster;

/// Processor time used so far, user and system together, all threads.
#[derive(Clone, Copy, Debug, Default)]
pub struct Used {
    /// By the processes under load.
    pub servers: Duration,
    /// By the servers that wait for their turn: what it costs to have them alive.
    pub others: Duration,
    /// By this process, the load generator.
    pub client: Duration,
    /// By the whole machine, with what its host took from it.
    pub machine: Duration,
}

impl Used {
    /// Of the processes of `loaded`, of those of all other systems, and of this one.
    ///
    /// # Errors
    /// When a process is gone.
    pub fn now(loaded: &TargetCluster, all: &[TargetCluster]) -> Result<Self> {
        let mut used = Self { client: cpu_time("self")?, machine: machine_cpu_time()?, ..Self::default() };
        for servers in all {
            let sum = if servers.system == loaded.system { &mut used.servers } else { &mut used.others };
            *sum += servers.cpu_time()?;
        }
        Ok(used)
    }

    /// By programs that have no part in this: the noise.
    pub fn strangers(&self) -> Duration {
        self.machine.saturating_sub(self.servers + self.others + self.client)
    }
}

impl Sub for Used {
    type Output = Self;

    fn sub(self, earlier: Self) -> Self {
        Self {
            servers: self.servers.saturating_sub(earlier.servers),
            others: self.others.saturating_sub(earlier.others),
            client: self.client.saturating_sub(earlier.client),
            machine: self.machine.saturating_sub(earlier.machine),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strangers_are_what_is_left() {
        let second = Duration::from_secs;
        let used = Used { servers: second(3), others: second(1), client: second(2), machine: second(10) };
        assert_eq!(used.strangers(), second(4));
        assert_eq!(Used { machine: second(1), ..used }.strangers(), Duration::ZERO);
    }
}
