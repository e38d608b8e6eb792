//! `bench snapshot-transfer`: measures the impact on writes of a node that has to catch up by
//! snapshot.
//!
//! Three nodes are loaded with 1 GiB. One is killed, and the other two keep writing until they have
//! purged the log entries that it is missing. It is then restarted while closed-loop writers run
//! against the other two. The table compares writes before, during and after the transfer, which
//! lasts from the start of the process until it is ready.
//!
//! Known limitation: all three nodes share the CPUs and one disk, so the restarted node slows the
//! others down more than it would on separate machines. Only two nodes run before the transfer. The
//! results after the transfer include the ordinary overhead of a third node.

use std::time::{Duration, Instant};

use anyhow::Result;
use hearth_testing::checkpoints::CheckpointMonitor;
use hearth_testing::load::{Load, Window};
use hearth_testing::{Cluster, wait};

use crate::output::{self, mib};
use crate::requests::{self, KEY_BYTES, Operation};
use crate::setup::{self, ServerArguments};

/// Number of connections used to load data.
const FILL_CONNECTIONS: usize = 64;
/// Maximum time for the logs to be purged.
const PURGE_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum duration of the transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(240);
/// Interval between checkpoints.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(10);

/// Measure write latency while a lagging node receives a snapshot.
#[derive(clap::Args)]
pub struct Arguments {
    /// Number of keys.
    #[arg(
        long,
        default_value_t = 1_000_000,
        value_parser = clap::value_parser!(u32).range(1000..=99_999_999)
    )]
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
    let interval = format!(
        "--storage-checkpoint-interval={}s",
        CHECKPOINT_INTERVAL.as_secs()
    );
    let mut cluster = arguments.servers.start(3, &[&interval]).await?;
    setup::print_machine()?;

    let nodes = setup::client_addresses(&cluster);
    let started = Instant::now();
    requests::put_keys(
        &nodes,
        FILL_CONNECTIONS,
        0..arguments.keys,
        arguments.value_bytes,
    )
    .await?;
    let data_bytes = u64::from(arguments.keys) * (KEY_BYTES + arguments.value_bytes as u64);
    let seconds = started.elapsed().as_secs_f64();
    println!(
        "\n{} keys, {:.0} MiB, written in {seconds:.1} s",
        arguments.keys,
        mib(data_bytes)
    );

    let leader = cluster.leader().await?;
    let (lagging, other) = ((leader + 1) % nodes.len(), (leader + 2) % nodes.len());
    make_node_lag(&mut cluster, &arguments, lagging, [leader, other]).await?;

    let healthy = [nodes[leader], nodes[other]];
    let clients: Vec<_> = [leader, other]
        .map(|node| cluster.node(node).client.clone())
        .to_vec();
    let checkpoints = CheckpointMonitor::start(&clients);
    checkpoints.wait_checkpointed(PURGE_TIMEOUT).await?;
    let writers = requests::connect(
        &healthy,
        arguments.connections,
        Operation::Put,
        arguments.value_bytes,
    )
    .await?;
    let mut writes = Load::start(writers, arguments.keys);
    writes.run_for(Duration::from_secs(2)).await;
    let measurement_time = Duration::from_secs(arguments.seconds);
    let start = Instant::now();
    tokio::time::sleep(measurement_time).await;

    let term = clients[0].metric("hearth_raft_term").await?;
    for node in [leader, other] {
        cluster.node(node).process()?.reset_resident_peak()?;
    }
    let resident = cluster.node(leader).process()?.resident_bytes()?;
    let before = writes.take_window();
    cluster.spawn(lagging)?;
    wait_installed(&cluster, lagging).await?;
    let installing = writes.take_window();
    cluster.wait_ready().await?;
    let catching_up = writes.take_window();
    let peak = |node: usize| cluster.node(node).process()?.resident_peak_bytes();
    let (sender_peak, receiver_peak) = (peak(leader)?, peak(lagging)?);
    let after = writes.run_for(measurement_time).await;
    let end = Instant::now();
    let term_after = clients[0].metric("hearth_raft_term").await?;

    let mut during = installing.clone();
    during.add(&catching_up);
    let [installed, ready] = [&installing, &during].map(|window| window.elapsed.as_secs_f64());
    println!("transfer: installed after {installed:.1} s, ready after {ready:.1} s");
    let mut table = output::table(
        1,
        [
            "puts", "puts/s", "p50 ms", "p99 ms", "p99.9 ms", "max ms", "seconds", "errors",
        ],
    );
    let windows = [
        ("before", &before),
        ("during the transfer", &during),
        ("- until installed", &installing),
        ("- while it catches up", &catching_up),
        ("after", &after),
    ];
    for (label, window) in windows {
        let mut row = vec![label.to_owned(), format!("{:.0}", window.rate())];
        row.extend(
            [0.5, 0.99, 0.999, 1.0].map(|quantile| format!("{:.3}", window.quantile_ms(quantile))),
        );
        row.extend([
            format!("{:.1}", window.elapsed.as_secs_f64()),
            window.results.failures().to_string(),
        ]);
        table.add_row(row);
    }
    println!("{table}");
    // Checkpoints affect writes independently of the transfer, so report their number.
    let spans = checkpoints.completed();
    let count = spans
        .iter()
        .filter(|span| span.end > start && span.end < end)
        .count();
    println!("checkpoints on the two healthy nodes during the measurement: {count}");
    let ratio = |reference: &Window| during.quantile_ms(0.99) / reference.quantile_ms(0.99);
    println!(
        "p99 ratio: {:.2} relative to before (target: at most 2.00); {:.2} relative to after \
         (same number of nodes)",
        ratio(&before),
        ratio(&after)
    );
    println!(
        "term {term} before, {term_after} after: {} (target: no election)",
        if term == term_after {
            "no election"
        } else {
            "an election"
        }
    );
    println!(
        "peak memory: sender {:.0} MiB ({:.0} before), receiver {:.0} MiB, {:.2} times the data \
         size",
        mib(sender_peak),
        mib(resident),
        mib(receiver_peak),
        receiver_peak as f64 / data_bytes as f64,
    );
    Ok(())
}

/// Kills the node `lagging` and writes to the `others` until they have purged the log entries that
/// it is missing.
async fn make_node_lag(
    cluster: &mut Cluster,
    arguments: &Arguments,
    lagging: usize,
    others: [usize; 2],
) -> Result<()> {
    cluster.wait_converged().await?;
    cluster.kill(lagging)?;
    let clients = others.map(|node| cluster.node(node).client.clone());
    let nodes = others.map(|node| cluster.node(node).http);
    let last_index = clients[0].metric("hearth_raft_last_log_index").await?;
    wait::until(
        PURGE_TIMEOUT,
        "the logs are purged beyond the killed node's last entry",
        async || {
            let error = |error: anyhow::Error| format!("{error:#}");
            let keys = 0..arguments.keys.min(20_000);
            requests::put_keys(&nodes, FILL_CONNECTIONS, keys, arguments.value_bytes)
                .await
                .map_err(error)?;
            for client in &clients {
                let purged = client
                    .metric("hearth_raft_purged_index")
                    .await
                    .map_err(error)?;
                if purged <= last_index {
                    return Err(format!(
                        "purged up to {purged}, expected more than {last_index}"
                    ));
                }
            }
            Ok(())
        },
    )
    .await
}

/// Waits until the node has installed a snapshot.
async fn wait_installed(cluster: &Cluster, node: usize) -> Result<()> {
    let client = &cluster.node(node).client;
    wait::until(
        TRANSFER_TIMEOUT,
        "a snapshot is installed",
        async || match client.metric("hearth_raft_snapshot_installs_total").await {
            Ok(1..) => Ok(()),
            Ok(_) => Err("none yet".to_owned()),
            Err(error) => Err(format!("{error:#}")),
        },
    )
    .await
}
