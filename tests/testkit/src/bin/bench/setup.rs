//! Starting the cluster of a benchmark and observing its processes.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use hearthdb_testkit::{Cluster, Options, machine, wait};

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

pub fn parse_seconds(text: &str) -> Result<Duration> {
    let seconds = text.parse()?;
    ensure!((0.0..=3600.0).contains(&seconds), "must be between 0 and 3600");
    Ok(Duration::from_secs_f64(seconds))
}

/// Measures the disk that clusters use, and prints a description of the machine.
pub fn print_machine() -> Result<()> {
    println!("{}", machine::describe(tempfile::tempdir()?.path())?);
    Ok(())
}

/// Returns the total CPU time of all nodes since they started.
pub fn cpu_time(cluster: &Cluster) -> Result<Duration> {
    cluster.nodes().iter().map(|node| node.process()?.cpu_time()).sum()
}

/// Waits until `cpu_time` grows by at most `cores_max` cores over one `window`.
pub async fn wait_idle(
    cpu_time: impl Fn() -> Result<Duration>,
    cores_max: f64,
    window: Duration,
    timeout: Duration,
) -> Result<()> {
    wait::until(timeout, "the servers are idle", async || {
        let (started, before) = (Instant::now(), cpu_time()?);
        tokio::time::sleep(window).await;
        let cores = cpu_time()?.saturating_sub(before).div_duration_f64(started.elapsed());
        ensure!(cores <= cores_max, "they use {cores:.2} cores");
        Ok(())
    })
    .await
}
