//! `bench idle`: measures the resource usage of an idle cluster.
//!
//! Starts real nodes, lets them settle, and prints each node's resident memory and CPU usage over a
//! measurement window.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use crate::output::{self, mib};
use crate::setup::ServerArguments;

/// Measure the memory and CPU usage of idle nodes.
#[derive(clap::Args)]
pub struct Arguments {
    /// Number of nodes.
    #[arg(long, default_value_t = 3)]
    nodes: usize,
    /// Measurement time in seconds.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..))]
    window_seconds: u64,
    /// Seconds to wait after start-up before measuring.
    #[arg(long, default_value_t = 5)]
    settle_seconds: u64,
    #[command(flatten)]
    servers: ServerArguments,
}

pub async fn run(arguments: Arguments) -> Result<()> {
    let mut cluster = arguments.servers.start(arguments.nodes, &[]).await?;
    let leader = cluster.leader().await?;
    tokio::time::sleep(Duration::from_secs(arguments.settle_seconds)).await;

    let processes: Vec<_> = cluster
        .nodes()
        .iter()
        .map(|node| node.process())
        .collect::<Result<_>>()?;
    let cpu_times = || {
        processes
            .iter()
            .map(|process| process.cpu_time())
            .collect::<Result<Vec<Duration>>>()
    };
    let (started, before) = (Instant::now(), cpu_times()?);
    tokio::time::sleep(Duration::from_secs(arguments.window_seconds)).await;
    let (window, after) = (
        started.elapsed(),
        cpu_times().context("a node exited while idle")?,
    );

    let cpu = format!("CPU % of a core over {:.0} s", window.as_secs_f64());
    let mut table = output::table(2, ["node", "role", "resident MiB", &cpu]);
    for (i, node) in cluster.nodes().iter().enumerate() {
        let role = if i == leader { "leader" } else { "follower" };
        let resident = mib(processes[i].resident_bytes()?);
        let busy = after[i].saturating_sub(before[i]).as_secs_f64() / window.as_secs_f64() * 100.0;
        table.add_row([
            node.name.clone(),
            role.to_owned(),
            format!("{resident:.1}"),
            format!("{busy:.2}"),
        ]);
    }
    println!("{table}");
    Ok(())
}
