//! `bench watchers`: what watch streams cost, and how fast a write reaches them.
//!
//! Three nodes; all streams are on the leader, which has the most to do. First the idle ones, each of a prefix
//! of its own: memory for each, writes in a closed loop with and without them, and processor use while nothing
//! happens. Then `--listeners` further streams of one prefix, to which one key after the other is
//! written: the time from sending the write until the last of them has the event. `--plain` only opens
//! connections that have asked for something small, to see what a connection costs without a stream.
//!
//! Known shortcomings: the nodes and all their clients share this machine's processors, so that what the
//! clients need to read is a part of the times.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Result, ensure};
use hearth_testing::streams::{Listeners, open_idle, open_plain};

use crate::output::{self, mib};
use crate::requests;
use crate::setup::{self, ServerArguments};

/// Target for the memory of an idle stream, in bytes.
const STREAM_BYTES_MAX: f64 = 20.0 * 1024.0;
/// Target for the time until all listeners have an event.
const REACH_MAX: Duration = Duration::from_millis(50);
/// How long things settle before they are measured.
const SETTLE: Duration = Duration::from_secs(2);
/// Longer than the heartbeats are apart (15 s): memory that they touch is touched.
const IDLE_WINDOW: Duration = Duration::from_secs(18);

/// Measure the cost of watch streams and the latency of event delivery.
#[derive(clap::Args)]
pub struct Arguments {
    /// Number of idle streams, each watching a different prefix.
    #[arg(long, default_value_t = 10_000)]
    idle: usize,
    /// Number of active streams, all watching the same prefix.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..))]
    listeners: u32,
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
    let nodes = setup::addresses(&cluster);

    tokio::time::sleep(SETTLE).await;
    let before = process.resident_bytes()?;
    let idle = match arguments.plain {
        true => open_plain(node, arguments.idle).await?,
        false => open_idle(node, arguments.idle).await?,
    };
    tokio::time::sleep(SETTLE).await;
    let memory = process.resident_bytes()?;
    let each = memory.saturating_sub(before) as f64 / arguments.idle.max(1) as f64;
    let kind = if arguments.plain { "plain connections" } else { "idle streams" };
    println!(
        "\n{} {kind}: {:.1} MiB resident before, {:.1} with them, {:.2} KiB each",
        arguments.idle,
        mib(before),
        mib(memory),
        each / 1024.0
    );
    if arguments.plain {
        return Ok(());
    }

    let mut table = output::table(1, ["writes beside", "/s", "p50 ms", "p99 ms"]);
    let with_streams = format!("{} idle streams", arguments.idle);
    table.add_row(writes(&with_streams, &nodes, &arguments).await?);
    drop(idle);
    tokio::time::sleep(SETTLE).await;
    table.add_row(writes("none", &nodes, &arguments).await?);
    let idle = open_idle(node, arguments.idle).await?;
    table.add_row(writes(&with_streams, &nodes, &arguments).await?);
    println!("\n{table}");

    println!(
        "\n{} idle streams: {:.1} % of a core on their node, heartbeats included",
        arguments.idle,
        setup::cpu_percent(process, IDLE_WINDOW).await?
    );

    let mut listeners = Listeners::open(node, arguments.listeners).await?;
    let mut took = Vec::new();
    for round in 0..arguments.rounds {
        took.push(listeners.reach(node, round, arguments.value_bytes).await?);
    }
    took.sort_unstable();
    let worst = took.last().copied().unwrap_or_default();
    let ms = |took: Duration| took.as_secs_f64() * 1e3;
    println!(
        "one write, sent until {} streams have it, with {} idle ones beside: median {:.1} ms, max {:.1} ms of {}",
        arguments.listeners,
        arguments.idle,
        ms(took[took.len() / 2]),
        ms(worst),
        arguments.rounds
    );
    drop(idle);
    ensure!(each <= STREAM_BYTES_MAX, "{each:.0} bytes for an idle stream, more than {STREAM_BYTES_MAX}");
    ensure!(worst <= REACH_MAX, "{worst:?} until all have it, more than {REACH_MAX:?}");
    Ok(())
}

/// A row of the table: how fast writes are beside the streams that `name` says.
async fn writes(name: &str, nodes: &[SocketAddr], arguments: &Arguments) -> Result<[String; 4]> {
    let seen =
        requests::measure_puts(nodes, arguments.value_bytes, Duration::from_secs(arguments.seconds)).await?;
    let [p50, p99] = [0.5, 0.99].map(|quantile| format!("{:.2}", seen.quantile_ms(quantile)));
    Ok([name.to_owned(), format!("{:.0}", seen.rate()), p50, p99])
}
