//! `bench watchers`: measures the cost of watch streams and the latency of event delivery.
//!
//! Uses three nodes, with all streams on the leader because it is the busiest. First opens idle
//! streams, each on its own prefix, and measures the memory per stream, the closed-loop write
//! throughput with and without them, and the idle CPU usage. Then opens `--active` more streams
//! on one prefix, writes keys under it sequentially, and measures the time from sending a write
//! until the last stream has received its event. `--plain` only opens connections that have made
//! one small request, to measure the cost of a connection without a stream.
//!
//! Known limitation: the nodes and all clients share this machine's CPUs, so the latencies include
//! the time that the clients need to read.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Result, ensure};
use hearth_testing::streams::{Watchers, open_idle_connections, open_idle_watches};

use crate::output::{self, mib};
use crate::requests;
use crate::setup::{self, ServerArguments};

/// Target for the memory of an idle stream, in bytes.
const STREAM_BYTES_MAX: f64 = 20.0 * 1024.0;
/// Target for the time until all active streams have received an event.
const DELIVERY_TIME_MAX: Duration = Duration::from_millis(50);
/// Delay before each measurement.
const SETTLE_TIME: Duration = Duration::from_secs(2);
/// Longer than the heartbeat interval (15 s), so that the measurement includes the memory that
/// heartbeats touch.
const IDLE_WINDOW: Duration = Duration::from_secs(18);

/// Measure the cost of watch streams and the latency of event delivery.
#[derive(clap::Args)]
pub struct Arguments {
    /// Number of idle streams, each watching a different prefix.
    #[arg(long, default_value_t = 10_000)]
    idle: usize,
    /// Number of active streams, all watching the same prefix.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..))]
    active: u32,
    /// Number of sequential writes delivered to the active streams.
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Value size in bytes.
    #[arg(long, default_value_t = 256)]
    value_bytes: usize,
    /// Only measure the memory of idle connections without watch streams.
    #[arg(long)]
    plain: bool,
    /// Duration of each write throughput measurement, in seconds.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    #[command(flatten)]
    servers: ServerArguments,
}

pub async fn run(arguments: Arguments) -> Result<()> {
    let mut cluster = arguments.servers.start(3, &[]).await?;
    setup::print_machine()?;
    let leader = cluster.leader().await?;
    let (node, process) = (cluster.node(leader).http, cluster.node(leader).process()?);
    let nodes = setup::client_addresses(&cluster);

    tokio::time::sleep(SETTLE_TIME).await;
    let before = process.resident_bytes()?;
    let idle = match arguments.plain {
        true => open_idle_connections(node, arguments.idle).await?,
        false => open_idle_watches(node, arguments.idle).await?,
    };
    tokio::time::sleep(SETTLE_TIME).await;
    let memory = process.resident_bytes()?;
    let stream_bytes = memory.saturating_sub(before) as f64 / arguments.idle.max(1) as f64;
    let kind = if arguments.plain {
        "plain connections"
    } else {
        "idle streams"
    };
    println!(
        "\n{} {kind}: {:.1} MiB resident before, {:.1} with them, {:.2} KiB each",
        arguments.idle,
        mib(before),
        mib(memory),
        stream_bytes / 1024.0
    );
    if arguments.plain {
        return Ok(());
    }

    let mut table = output::table(1, ["writes with", "/s", "p50 ms", "p99 ms"]);
    let with_streams = format!("{} idle streams", arguments.idle);
    table.add_row(measure_writes(&with_streams, &nodes, &arguments).await?);
    drop(idle);
    tokio::time::sleep(SETTLE_TIME).await;
    table.add_row(measure_writes("none", &nodes, &arguments).await?);
    let idle = open_idle_watches(node, arguments.idle).await?;
    table.add_row(measure_writes(&with_streams, &nodes, &arguments).await?);
    println!("\n{table}");

    println!(
        "\n{} idle streams: {:.1} % of a core on their node, heartbeats included",
        arguments.idle,
        setup::cpu_percent(process, IDLE_WINDOW).await?
    );

    let mut watchers = Watchers::open(node, arguments.active).await?;
    let mut latencies = Vec::new();
    for round in 0..arguments.rounds {
        latencies.push(
            watchers
                .measure_fanout(node, round, arguments.value_bytes)
                .await?,
        );
    }
    latencies.sort_unstable();
    let worst = latencies.last().copied().unwrap_or_default();
    let ms = |latency: Duration| latency.as_secs_f64() * 1e3;
    println!(
        "delivery of one write to {} streams, with {} more idle: median {:.1} ms, max {:.1} ms \
         over {} writes",
        arguments.active,
        arguments.idle,
        ms(latencies[latencies.len() / 2]),
        ms(worst),
        arguments.rounds
    );
    drop(idle);
    ensure!(
        stream_bytes <= STREAM_BYTES_MAX,
        "an idle stream uses {stream_bytes:.0} bytes, more than the target of {STREAM_BYTES_MAX}"
    );
    ensure!(
        worst <= DELIVERY_TIME_MAX,
        "delivery to all streams took {worst:?}, more than the target of {DELIVERY_TIME_MAX:?}"
    );
    Ok(())
}

/// Measures write throughput and latency, and returns them as a table row labelled `name`.
async fn measure_writes(
    name: &str,
    nodes: &[SocketAddr],
    arguments: &Arguments,
) -> Result<[String; 4]> {
    let window = requests::measure_puts(
        nodes,
        arguments.value_bytes,
        Duration::from_secs(arguments.seconds),
    )
    .await?;
    let [p50, p99] = [0.5, 0.99].map(|quantile| format!("{:.2}", window.quantile_ms(quantile)));
    Ok([name.to_owned(), format!("{:.0}", window.rate()), p50, p99])
}
