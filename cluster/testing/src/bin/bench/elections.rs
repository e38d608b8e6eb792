//! `bench elections`: counts the elections caused by transient faults on a live leader.
//!
//! A connection reset resembles a process exit, after which followers campaign without waiting for
//! the election timeout. Resets alone must not depose a healthy leader. Any other fault that
//! outlasts the election timeout does depose it. All servers get the same sequence of
//! faults. Writers on every node record the outcome of each write. The slow-disk fault needs root
//! and `/dev/fuse`.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::ValueEnum;
use hearth_testing::etcd::EtcdCluster;
use hearth_testing::http::Outcome;
use hearth_testing::network::Network;
use hearth_testing::power_loss::rules::DirectorySemantics;
use hearth_testing::process::Process;
use hearth_testing::workload::Workload;
use hearth_testing::{Cluster, Options, seed};
use rand::RngExt;
use rand::rngs::StdRng;
use rustix::process::Signal;
use tokio::task::JoinSet;

use crate::output;

/// Maximum number of elections tolerated per `ELECTIONS_PERIOD_SECONDS` of resets. A leader that
/// happens to stall during a reset accepts no new connection and is considered dead.
const ELECTIONS_MAX: u64 = 1;
const ELECTIONS_PERIOD_SECONDS: u64 = 600;
const SHORT_PAUSE: Duration = Duration::from_millis(100);
/// One-way delay of a slow link.
const LINK_DELAY: Duration = Duration::from_millis(50);
const BUSY_THREADS_PER_CORE: usize = 8;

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
    /// Maximum random duration of a fault, in milliseconds. Followers time out after 250 to
    /// 1,200 ms.
    #[arg(long, default_value_t = 1500, value_parser = clap::value_parser!(u64).range(1..))]
    fault_ms_max: u64,
    /// Number of writers per node.
    #[arg(long, default_value_t = 4)]
    writers: usize,
    /// Baseline hearthd executable to compare with.
    #[arg(long, value_name = "PATH")]
    before: Option<PathBuf>,
    /// etcd executable to compare with under pauses, CPU saturation and slow links.
    #[arg(long, value_name = "PATH")]
    etcd: Option<PathBuf>,
}

/// A fault injected into the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Fault {
    /// Reset the leader's peer connections.
    Resets,
    /// Pause the leader with SIGSTOP.
    Pauses,
    /// Pause the leader for 100 ms.
    ShortPauses,
    /// Saturate all cores with busy threads.
    Cpu,
    /// Delay all peer traffic by 50 ms in each direction.
    SlowLinks,
    /// Delay every fsync on the leader. Needs root and /dev/fuse.
    SlowDisk,
    /// Partition the leader from its peers.
    Partitions,
    /// Drop the leader's outgoing peer traffic only.
    OneWay,
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.to_possible_value().ok_or(fmt::Error)?.get_name())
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
        if let Some(program) = &arguments.etcd
            && matches!(fault, Fault::Pauses | Fault::ShortPauses | Fault::Cpu | Fault::SlowLinks)
        {
            let counts = run_etcd_with_fault(&arguments, *fault, program).await?;
            let [faults, elections] = counts.map(|count| count.to_string());
            table.add_row([fault.to_string(), "etcd".to_owned(), faults, elections]);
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
    let faults = repeat_fault(arguments, async |duration: Duration| {
        let leader = cluster.leader().await?;
        let node = cluster.node(leader);
        let network = cluster.network().context("the cluster has no simulated network")?;
        if fault == Fault::SlowDisk {
            node.simulated_disk()?.set_sync_delay(duration);
            tokio::time::sleep(duration).await;
            node.simulated_disk()?.set_sync_delay(Duration::ZERO);
            return Ok(());
        }
        inject_fault(network, &node.name, node.process()?, fault, duration).await
    })
    .await?;
    let write_history = writes.stop().await?;
    write_history.verify_on_all(&mut cluster).await?;
    let elections = term().await? - initial_term;
    let [acknowledged, unknown] = [Outcome::Acknowledged, Outcome::Unknown]
        .map(|outcome| write_history.count(outcome) as u64);
    Ok([faults, elections, acknowledged, unknown])
}

/// Like [`run_with_fault`], but for etcd. Returns the numbers of faults and elections.
async fn run_etcd_with_fault(
    arguments: &Arguments,
    fault: Fault,
    program: &Path,
) -> Result<[u64; 2]> {
    let (directory, network) = (tempfile::tempdir()?, Network::opaque());
    let etcd = EtcdCluster::start_on(&network, program, directory.path()).await?;
    let initial_term = etcd.members[0].term().await?;
    let _writers = etcd.start_writers(arguments.writers);
    let faults = repeat_fault(arguments, async |duration: Duration| {
        let (leader, process) = etcd.leader().await?;
        inject_fault(&network, EtcdCluster::NAMES[leader], process, fault, duration).await
    })
    .await?;
    Ok([faults, etcd.members[0].term().await? - initial_term])
}

/// Calls `inject` at random intervals with random durations, and returns the number of calls.
async fn repeat_fault(
    arguments: &Arguments,
    mut inject: impl AsyncFnMut(Duration) -> Result<()>,
) -> Result<u64> {
    let (started, run_time) = (Instant::now(), Duration::from_secs(arguments.seconds));
    // A fixed seed gives every server the same sequence of faults.
    let mut rng = seed::rng(0);
    let mut faults = 0;
    while started.elapsed() < run_time {
        tokio::time::sleep(random_duration(arguments.pause_ms_max, &mut rng)).await;
        inject(random_duration(arguments.fault_ms_max, &mut rng)).await?;
        faults += 1;
    }
    Ok(faults)
}

fn random_duration(max_ms: u64, rng: &mut StdRng) -> Duration {
    Duration::from_millis(rng.random_range(0..max_ms))
}

async fn inject_fault(
    network: &Network,
    leader: &str,
    process: &Process,
    fault: Fault,
    duration: Duration,
) -> Result<()> {
    let duration = if fault == Fault::ShortPauses { SHORT_PAUSE } else { duration };
    match fault {
        Fault::Resets => network.reset_connections(leader),
        Fault::Pauses | Fault::ShortPauses => {
            process.pause()?;
            tokio::time::sleep(duration).await;
            process.signal(Signal::CONT)?;
        }
        Fault::Cpu => {
            let (until, mut threads) = (Instant::now() + duration, JoinSet::new());
            for _ in 0..BUSY_THREADS_PER_CORE * std::thread::available_parallelism()?.get() {
                threads.spawn_blocking(move || {
                    while Instant::now() < until {
                        std::hint::spin_loop();
                    }
                });
            }
            threads.join_all().await;
        }
        Fault::SlowLinks => {
            // Hearth's nodes have the same names.
            network.set_delays(EtcdCluster::NAMES.map(|name| (name.to_owned(), LINK_DELAY)));
            tokio::time::sleep(duration).await;
            network.set_delays([]);
        }
        Fault::SlowDisk => bail!("a slow disk needs a simulated disk"),
        Fault::Partitions => {
            network.partition([leader.to_owned()]);
            tokio::time::sleep(duration).await;
            network.partition([]);
        }
        Fault::OneWay => {
            network.block_outbound([leader.to_owned()]);
            tokio::time::sleep(duration).await;
            network.block_outbound([]);
        }
    }
    Ok(())
}
