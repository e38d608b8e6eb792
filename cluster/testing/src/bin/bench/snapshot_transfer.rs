//! `bench snapshot-transfer`: what it costs the writes when a node comes back for which only a snapshot is left.
//!
//! Three nodes are filled with a gibibyte. One is killed, the others write on until their logs no longer
//! hold what it misses, and it comes back while writers go on in a closed loop at the two others. The
//! table compares the writes before, during and after the transfer, which lasts from the start of the
//! process until it is ready.
//!
//! Known shortcomings: all three nodes share processors and one disk. What the returning node does, it
//! takes from the others, which on machines of their own it would not: before the transfer there are two, and
//! what a third one takes by merely being there is in the figures after it.

use std::time::{Duration, Instant};

use anyhow::Result;
use hearth_testing::checkpoints::Watch;
use hearth_testing::load::{Load, Window};
use hearth_testing::{Cluster, wait};

use crate::output::{self, mib};
use crate::requests::{self, KEY_BYTES, Operation};
use crate::setup::{self, ServerArguments};

/// Connections that fill the store.
const FILL_CONNECTIONS: usize = 64;
/// How long the logs may take to be purged.
const PURGED_BOUND: Duration = Duration::from_secs(120);
/// How long the transfer may take.
const TRANSFER_BOUND: Duration = Duration::from_secs(240);
/// Time after which a checkpoint is written.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(10);

/// Measure write latency while a lagging node receives a snapshot.
#[derive(clap::Args)]
pub struct Arguments {
    /// Number of keys.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u32).range(1000..=99_999_999))]
    keys: u32,
    /// Value size in bytes.
    #[arg(long, default_value_t = 1064)]
    value_bytes: usize,
    /// Number of writing connections, split between the two healthy nodes.
    #[arg(long, default_value_t = 8)]
    connections: usize,
    /// Measurement time before and after the transfer, in seconds.
    #[arg(long, default_value_t = 15)]
    seconds: u64,
    #[command(flatten)]
    servers: ServerArguments,
}

pub async fn run(arguments: Arguments) -> Result<()> {
    let interval = format!("--storage-checkpoint-interval={}s", CHECKPOINT_INTERVAL.as_secs());
    let mut cluster = arguments.servers.start(3, &[&interval]).await?;
    setup::print_machine()?;

    let nodes = setup::addresses(&cluster);
    let begun = Instant::now();
    requests::fill(&nodes, FILL_CONNECTIONS, 0..arguments.keys, arguments.value_bytes).await?;
    let data_bytes = u64::from(arguments.keys) * (KEY_BYTES + arguments.value_bytes as u64);
    let seconds = begun.elapsed().as_secs_f64();
    println!("\n{} keys, {:.0} MiB, written in {seconds:.1} s", arguments.keys, mib(data_bytes));

    let leader = cluster.leader().await?;
    let (away, other) = ((leader + 1) % nodes.len(), (leader + 2) % nodes.len());
    leave_behind(&mut cluster, &arguments, away, [leader, other]).await?;

    let staying = [nodes[leader], nodes[other]];
    let clients: Vec<_> = [leader, other].map(|node| cluster.node(node).client.clone()).to_vec();
    let checkpoints = Watch::start(&clients);
    checkpoints.wait_written(PURGED_BOUND).await?;
    let writers =
        requests::connect(&staying, arguments.connections, Operation::Put, arguments.value_bytes).await?;
    let mut writes = Load::start(writers, arguments.keys);
    writes.run_for(Duration::from_secs(2)).await;
    let measured = Duration::from_secs(arguments.seconds);
    let start = Instant::now();
    tokio::time::sleep(measured).await;

    let term = clients[0].metric("hearth_raft_term").await?;
    for node in [leader, other] {
        cluster.node(node).process()?.reset_resident_peak()?;
    }
    let resident = cluster.node(leader).process()?.resident_bytes()?;
    let before = writes.take();
    cluster.spawn(away)?;
    wait_installed(&cluster, away).await?;
    let installing = writes.take();
    cluster.wait_ready().await?;
    let catching_up = writes.take();
    let peak = |node: usize| cluster.node(node).process()?.resident_peak_bytes();
    let (sender_peak, receiver_peak) = (peak(leader)?, peak(away)?);
    let after = writes.run_for(measured).await;
    let end = Instant::now();
    let term_after = clients[0].metric("hearth_raft_term").await?;

    let mut during = installing.clone();
    during.add(&catching_up);
    let [installed, ready] = [&installing, &during].map(|window| window.elapsed.as_secs_f64());
    println!("transfer: installed after {installed:.1} s, ready after {ready:.1} s");
    let mut table =
        output::table(1, ["puts", "puts/s", "p50 ms", "p99 ms", "p99.9 ms", "max ms", "seconds", "errors"]);
    let windows = [
        ("before", &before),
        ("during the transfer", &during),
        ("- until installed", &installing),
        ("- while it catches up", &catching_up),
        ("after", &after),
    ];
    for (what, window) in windows {
        let mut row = vec![what.to_owned(), format!("{:.0}", window.rate())];
        row.extend([0.5, 0.99, 0.999, 1.0].map(|quantile| format!("{:.3}", window.quantile_ms(quantile))));
        row.extend([format!("{:.1}", window.elapsed.as_secs_f64()), window.results.failures().to_string()]);
        table.add_row(row);
    }
    println!("{table}");
    // What checkpoints do to writes comes with and without a transfer.
    let seen = checkpoints.seen();
    let count = seen.iter().filter(|seen| seen.end > start && seen.end < end).count();
    println!("checkpoints of the two staying nodes meanwhile: {count}");
    let times = |of: &Window| during.quantile_ms(0.99) / of.quantile_ms(0.99);
    println!(
        "times of p99: {:.2} of before, target at most 2.00; {:.2} of after, with as many nodes",
        times(&before),
        times(&after)
    );
    println!(
        "term {term} before, {term_after} after: {}, target none",
        if term == term_after { "no election" } else { "an election" }
    );
    println!(
        "peak memory: sender {:.0} MiB ({:.0} before), receiver {:.0} MiB, {:.2} of the data",
        mib(sender_peak),
        mib(resident),
        mib(receiver_peak),
        receiver_peak as f64 / data_bytes as f64,
    );
    Ok(())
}

/// Kills `away` and writes at the `others` until their logs no longer hold what it misses.
async fn leave_behind(
    cluster: &mut Cluster,
    arguments: &Arguments,
    away: usize,
    others: [usize; 2],
) -> Result<()> {
    cluster.wait_converged().await?;
    cluster.kill(away)?;
    let clients = others.map(|node| cluster.node(node).client.clone());
    let nodes = others.map(|node| cluster.node(node).http);
    let last = clients[0].metric("hearth_raft_last_log_index").await?;
    wait::until(PURGED_BOUND, "the logs purged past what the dead node has", async || {
        let error = |error: anyhow::Error| format!("{error:#}");
        let keys = 0..arguments.keys.min(20_000);
        requests::fill(&nodes, FILL_CONNECTIONS, keys, arguments.value_bytes).await.map_err(error)?;
        for client in &clients {
            let purged = client.metric("hearth_raft_purged_index").await.map_err(error)?;
            if purged <= last {
                return Err(format!("purged {purged}, wanted more than {last}"));
            }
        }
        Ok(())
    })
    .await
}

/// Waits until the node has installed a snapshot.
async fn wait_installed(cluster: &Cluster, node: usize) -> Result<()> {
    let client = &cluster.node(node).client;
    wait::until(TRANSFER_BOUND, "a snapshot installed", async || {
        match client.metric("hearth_raft_snapshot_installs_total").await {
            Ok(1..) => Ok(()),
            Ok(_) => Err("none yet".to_owned()),
            Err(error) => Err(format!("{error:#}")),
        }
    })
    .await
}
