//! `bench elections`: counts the elections caused by transient faults on a live leader.
//!
//! A connection reset resembles a process exit, after which followers campaign without waiting for
//! the election timeout. Resets alone must not depose a healthy leader. Any other fault that
//! outlasts the election timeout does depose it. Both server versions get the same sequence of
//! faults. Writers on every node record the outcome of each write. The slow-disk fault needs root
//! and `/dev/fuse`.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use hearth_testing::http::Outcome;
use hearth_testing::power_loss::rules::DirectorySemantics;
use hearth_testing::workload::Workload;
use hearth_testing::{Cluster, Options, seed};
use rand::RngExt;
use rand::rngs::StdRng;

use crate::output;

/// Maximum number of elections tolerated per `ELECTIONS_PERIOD_SECONDS` of resets. A leader that
/// happens to stall during a reset accepts no new connection and is considered dead.
const ELECTIONS_MAX: u64 = 1;
const ELECTIONS_PERIOD_SECONDS: u64 = 600;

/// Count the elections caused by transient faults on the leader.
#[derive(clap::Args)]
pub struct Arguments {
    /// Faults to inject, each into its own cluster [default: all].
    #[arg(long, value_delimiter = ',')]
    fault: Vec<Fault>,
    /// Run time per kind of fault, in seconds.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Maximum random interval between faults, in milliseconds.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..))]
    pause_ms_max: u64,
    /// Maximum random duration of a fault, in milliseconds. Followers time out after 900 to
    /// 1,200 ms.
    #[arg(long, default_value_t = 1500, value_parser = clap::value_parser!(u64).range(1..))]
    fault_ms_max: u64,
    /// Number of writers per node.
    #[arg(long, default_value_t = 4)]
    writers: usize,
    /// Baseline hearthd executable to compare with.
    #[arg(long, value_name = "PATH")]
    before: Option<PathBuf>,
}

/// A fault injected into the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Fault {
    /// Reset the leader's peer connections.
    Resets,
    /// Pause the leader with SIGSTOP.
    Pauses,
    /// Delay every fsync on the leader. Needs root and /dev/fuse.
    SlowDisk,
    /// Partition the leader from its peers.
    Partitions,
    /// Drop the leader's outgoing peer traffic only.
    OneWay,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Resets => "connections reset",
            Self::Pauses => "process paused",
            Self::SlowDisk => "slow fsync",
            Self::Partitions => "partitioned",
            Self::OneWay => "one-way partition",
        })
    }
}

pub async fn run(arguments: Arguments) -> Result<()> {
    let kinds = if arguments.fault.is_empty() { Fault::value_variants() } else { &arguments.fault };
    let mut table =
        output::table(2, ["FAULT", "SERVER", "COUNT", "ELECTIONS", "WRITES", "UNKNOWN"]);
    let mut violations = Vec::new();
    for fault in kinds {
        let servers = [("before", arguments.before.as_deref()), ("now", None)];
        for (name, program) in
            servers.into_iter().filter(|(name, program)| *name == "now" || program.is_some())
        {
            let counts = run_with_fault(&arguments, *fault, program)
                .await
                .with_context(|| format!("{fault}, {name}"))?;
            let [_, elections, ..] = counts;
            table.add_row(
                [fault.to_string(), name.to_owned()]
                    .into_iter()
                    .chain(counts.map(|count| count.to_string())),
            );
            let allowed = ELECTIONS_MAX * arguments.seconds.div_ceil(ELECTIONS_PERIOD_SECONDS);
            if *fault == Fault::Resets && program.is_none() && elections > allowed {
                violations.push(format!(
                    "resets caused {elections} elections, more than the limit of {allowed}"
                ));
            }
        }
    }
    println!("{table}");
    ensure!(violations.is_empty(), "{}", violations.join("; "));
    Ok(())
}

/// Repeatedly injects a fault into the leader of a cluster that runs `program`, or the default
/// server. Returns the numbers of faults, elections, acknowledged writes and unknown outcomes.
/// Fails if an acknowledged write is lost.
async fn run_with_fault(
    arguments: &Arguments,
    fault: Fault,
    program: Option<&Path>,
) -> Result<[u64; 4]> {
    let power_loss = (fault == Fault::SlowDisk).then_some(DirectorySemantics::Ext4);
    let mut cluster =
        Cluster::prepare(Options { power_loss, ..Options::default().simulated_network() })?;
    for node in 0..cluster.nodes().len() {
        cluster.set_program(node, program);
    }
    cluster.restart_all().await?;
    let clients = cluster.clients();
    let term = async || clients[0].metric("hearth_raft_term").await;
    let initial_term = term().await?;
    let writes = Workload::start(&clients, arguments.writers, "elections");
    let (started, run_time) = (Instant::now(), Duration::from_secs(arguments.seconds));
    // A fixed seed gives every server the same sequence of faults.
    let mut rng = seed::rng(0);
    let mut faults = 0;
    while started.elapsed() < run_time {
        tokio::time::sleep(random_duration(arguments.pause_ms_max, &mut rng)).await;
        let duration = random_duration(arguments.fault_ms_max, &mut rng);
        let leader = cluster.leader().await?;
        inject_fault(&cluster, fault, leader, duration).await?;
        faults += 1;
    }
    let write_history = writes.stop().await?;
    cluster.wait_converged().await?;
    for client in &clients {
        write_history.verify(client).await?;
    }
    let elections = term().await? - initial_term;
    let [acknowledged, unknown] = [Outcome::Acknowledged, Outcome::Unknown]
        .map(|outcome| write_history.count(outcome) as u64);
    Ok([faults, elections, acknowledged, unknown])
}

fn random_duration(max_ms: u64, rng: &mut StdRng) -> Duration {
    Duration::from_millis(rng.random_range(0..max_ms))
}

async fn inject_fault(
    cluster: &Cluster,
    fault: Fault,
    leader: usize,
    duration: Duration,
) -> Result<()> {
    let node = cluster.node(leader);
    let network = cluster.network().context("the cluster has no simulated network")?;
    let names = || [node.name.clone()];
    match fault {
        Fault::Resets => {
            network.reset_connections(&node.name);
            return Ok(());
        }
        Fault::Pauses => cluster.pause(leader)?,
        Fault::SlowDisk => node.simulated_disk()?.set_sync_delay(duration),
        Fault::Partitions => network.partition(names()),
        Fault::OneWay => network.block_outbound(names()),
    }
    tokio::time::sleep(duration).await;
    match fault {
        Fault::Resets => {}
        Fault::Pauses => cluster.resume(leader)?,
        Fault::SlowDisk => node.simulated_disk()?.set_sync_delay(Duration::ZERO),
        Fault::Partitions => network.partition([]),
        Fault::OneWay => network.block_outbound([]),
    }
    Ok(())
}
