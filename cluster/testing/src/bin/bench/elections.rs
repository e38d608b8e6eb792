//! `bench elections`: how often another leader is elected though the one there is runs, while something disturbs it.
//!
//! A reset looks like the end of a process, after which nobody waits for a leader to be missed: it must depose no leader that is
//! well. Whatever else lasts longer than followers are patient does depose it; both servers meet the same of it. Writers at every
//! node keep account of what they were told. Needs root and `/dev/fuse` for the slow disk.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use hearth_testing::cluster::options::Links;
use hearth_testing::http::{Client, Outcome};
use hearth_testing::power_loss::rules::Names;
use hearth_testing::workload::Workload;
use hearth_testing::{Cluster, Options, seed};
use rand::RngExt;
use rand::rngs::StdRng;

use crate::output;

/// So many elections are forgiven in so many seconds of resets: a leader that stands still just when it is reset takes no new
/// connection, and counts as dead.
const ELECTIONS_MAX: u64 = 1;
const ELECTIONS_SECONDS: u64 = 600;

/// Count the elections caused by transient faults on the leader.
#[derive(clap::Args)]
pub struct Arguments {
    /// Faults to inject, each into its own cluster [default: all].
    #[arg(long, value_delimiter = ',')]
    by: Vec<By>,
    /// Run time per kind of fault, in seconds.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Maximum random interval between faults, in milliseconds.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..))]
    pause_ms_max: u64,
    /// Maximum random duration of a fault, in milliseconds. Followers time out after 900 to 1,200 ms.
    #[arg(long, default_value_t = 1500, value_parser = clap::value_parser!(u64).range(1..))]
    lasting_ms_max: u64,
    /// Number of writers per node.
    #[arg(long, default_value_t = 4)]
    writers: usize,
    /// Baseline hearthd executable to compare with.
    #[arg(long, value_name = "PATH")]
    before: Option<PathBuf>,
}

/// What happens to a leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum By {
    /// Reset the leader's peer connections.
    Resets,
    /// Pause the leader with SIGSTOP.
    Pauses,
    /// Delay every fsync on the leader. Needs root and /dev/fuse.
    SlowDisk,
    /// Partition the leader from its peers.
    Cuts,
    /// Drop the leader's outgoing peer traffic only.
    OneWay,
}

impl fmt::Display for By {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Resets => "connections reset",
            Self::Pauses => "process paused",
            Self::SlowDisk => "slow fsync",
            Self::Cuts => "cut off",
            Self::OneWay => "cut off one way",
        })
    }
}

/// What a cluster went through.
struct Seen {
    disturbances: u64,
    elections: u64,
    acknowledged: usize,
    unknown: usize,
}

pub async fn run(arguments: Arguments) -> Result<()> {
    let all = if arguments.by.is_empty() { By::value_variants() } else { &arguments.by };
    let mut table = output::table(2, ["LEADER", "SERVER", "TIMES", "ELECTIONS", "WRITES", "UNKNOWN"]);
    let mut too_many = Vec::new();
    for by in all {
        let servers = [("before", arguments.before.as_deref()), ("now", None)];
        for (name, program) in
            servers.into_iter().filter(|(name, program)| *name == "now" || program.is_some())
        {
            let seen = disturb(&arguments, *by, program).await.with_context(|| format!("{by}, {name}"))?;
            let Seen { disturbances, elections, acknowledged, unknown } = seen;
            let figures =
                [disturbances, elections, acknowledged as u64, unknown as u64].map(|n| n.to_string());
            table.add_row([by.to_string(), name.to_owned()].into_iter().chain(figures));
            let allowed = ELECTIONS_MAX * arguments.seconds.div_ceil(ELECTIONS_SECONDS);
            if *by == By::Resets && program.is_none() && elections > allowed {
                too_many.push(format!("{elections} elections by resets, and {allowed} are forgiven"));
            }
        }
    }
    println!("{table}");
    ensure!(too_many.is_empty(), "{}", too_many.join("; "));
    Ok(())
}

/// A cluster of `program`, or of the server that was chosen, whose leaders are disturbed. An acknowledged write that is lost is
/// an error.
async fn disturb(arguments: &Arguments, by: By, program: Option<&Path>) -> Result<Seen> {
    let power_loss = (by == By::SlowDisk).then_some(Names::Ext4);
    let mut cluster = Cluster::prepare(Options { links: Links::Cuttable, power_loss, ..Options::default() })?;
    for node in 0..cluster.nodes().len() {
        cluster.set_program(node, program);
    }
    cluster.restart_all().await?;
    let clients: Vec<Client> = cluster.nodes().iter().map(|node| node.client.clone()).collect();
    let term = async || clients[0].metric("hearth_raft_term").await;
    let before = term().await?;
    let writes = Workload::start(&clients, arguments.writers, "elections");
    let (began, all) = (Instant::now(), Duration::from_secs(arguments.seconds));
    // The same for each server.
    let mut random = seed::random(0);
    let mut disturbances = 0;
    while began.elapsed() < all {
        tokio::time::sleep(up_to(arguments.pause_ms_max, &mut random)).await;
        let lasting = up_to(arguments.lasting_ms_max, &mut random);
        let leader = cluster.leader().await?;
        disturb_once(&cluster, by, leader, lasting).await?;
        disturbances += 1;
    }
    let ledger = writes.stop().await?;
    cluster.wait_converged().await?;
    for client in &clients {
        ledger.check(client).await?;
    }
    let elections = term().await? - before;
    let [acknowledged, unknown] =
        [Outcome::Acknowledged, Outcome::Unknown].map(|outcome| ledger.count(outcome));
    Ok(Seen { disturbances, elections, acknowledged, unknown })
}

fn up_to(ms: u64, random: &mut StdRng) -> Duration {
    Duration::from_millis(random.random_range(0..ms))
}

async fn disturb_once(cluster: &Cluster, by: By, leader: usize, lasting: Duration) -> Result<()> {
    let node = cluster.node(leader);
    let network = cluster.network().context("the network between the nodes")?;
    let names = || [node.name.clone()];
    match by {
        By::Resets => {
            network.reset(&node.name);
            return Ok(());
        }
        By::Pauses => cluster.pause(leader)?,
        By::SlowDisk => node.disk.as_ref().context("its disk")?.set_sync_delay(lasting),
        By::Cuts => network.partition(names()),
        By::OneWay => network.mute(names()),
    }
    tokio::time::sleep(lasting).await;
    match by {
        By::Resets => {}
        By::Pauses => cluster.resume(leader)?,
        By::SlowDisk => node.disk.as_ref().context("its disk")?.set_sync_delay(Duration::ZERO),
        By::Cuts => network.partition([]),
        By::OneWay => network.mute([]),
    }
    Ok(())
}
