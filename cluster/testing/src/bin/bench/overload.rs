//! `bench overload`: measures goodput when the offered write load is several times the cluster's
//! capacity.
//!
//! Starts three real nodes and finds the number of closed-loop connections with the highest
//! throughput. Peak and overload windows then alternate and their medians are compared, so that
//! background activity on the machine affects both equally.
//!
//! Under overload, `--connections` clients together offer `--factor` times the throughput of the
//! preceding peak window. Each client follows a schedule and sends its next write when it is due,
//! or immediately if the previous response was late. It also keeps to its schedule after a
//! rejection, whatever `Retry-After` says.
//!
//! For each window, prints the rate of successful writes, the outcomes of the others, and the CPU
//! time per successful write in the load generator and in the nodes. Fails if the median goodput
//! under overload is below 80 % of the peak, or if there was an election.
//!
//! Known limitations: the load generator shares the CPUs with the nodes and therefore slows them
//! down. Each client has one request in flight, so overdue requests are skipped.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use hearth_testing::load::Load;
use hearth_testing::{Cluster, sys};
use hearth_workload::load::http1::Connection;
use hearth_workload::load::{Requester, http1};

use crate::output;
use crate::setup::{self, ServerArguments};

/// Value size in bytes.
const VALUE_BYTES: usize = 256;
/// Number of keys that each client writes round-robin.
const KEYS_PER_CLIENT: usize = 16;
/// Total number of keys, independent of the number of clients, because the cost of a checkpoint
/// depends on the number of modified keys.
const KEYS_TOTAL: usize = 16 * 1024;
/// Minimum goodput under overload, as a fraction of the peak.
const GOODPUT_RATIO_MIN: f64 = 0.8;
/// Delay after a connection error.
const ERROR_BACKOFF: Duration = Duration::from_millis(100);
/// Warm-up time before each measurement.
const WARMUP: Duration = Duration::from_secs(2);
/// The measurements of a window. The last two are the CPU time per successful write.
const COLUMNS: [&str; 10] = [
    "good/s",
    "sent/s",
    "429/s",
    "503/s",
    "504/s",
    "other/s",
    "p50 ms",
    "p99 ms",
    "load µs",
    "nodes µs",
];
const GOODPUT: usize = 0;

type Row = [f64; COLUMNS.len()];

/// Measure successful writes when the offered load is several times the capacity.
#[derive(clap::Args)]
pub struct Arguments {
    /// Connection counts to try when searching for peak throughput.
    #[arg(long, value_delimiter = ',', default_value = "64,256,1024")]
    peak_connections: Vec<usize>,
    /// Offered load as a multiple of peak throughput.
    #[arg(long, default_value_t = 5.0)]
    factor: f64,
    /// Number of connections during overload.
    #[arg(long, default_value_t = 4000)]
    connections: usize,
    /// Duration of each measurement, in seconds.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// Number of rounds, each measured at peak and under overload.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    #[command(flatten)]
    servers: ServerArguments,
}

pub async fn run(arguments: Arguments) -> Result<()> {
    let mut cluster = arguments.servers.start(3, &[]).await?;
    setup::print_machine()?;
    let leader = cluster.leader().await?;
    let window = Duration::from_secs(arguments.seconds);
    let term = async || cluster.node(leader).client.metric("hearth_raft_term").await;
    let before = term().await?;

    let mut table = output::table(1, ["load", "clients"].into_iter().chain(COLUMNS));
    let mut add_row = |name: &str, clients: usize, row: Row| {
        eprintln!("{name}, {clients} clients: {:.0} good/s", row[GOODPUT]);
        let labels = [name.to_owned(), clients.to_string()];
        table.add_row(labels.into_iter().chain(row.map(output::format_value)));
    };
    let (mut best_rate, mut peak_connections) = (0.0, 1);
    for connections in arguments.peak_connections {
        let row = measure_window(&cluster, connections, None, window).await?;
        add_row("closed loop", connections, row);
        if row[GOODPUT] > best_rate {
            (best_rate, peak_connections) = (row[GOODPUT], connections);
        }
    }
    let (mut peaks, mut overloads) = (Vec::new(), Vec::new());
    for _ in 0..arguments.rounds {
        let peak = measure_window(&cluster, peak_connections, None, window).await?;
        add_row("peak", peak_connections, peak);
        peaks.push(peak);
        let offered_rate = peak[GOODPUT] * arguments.factor;
        let interval = Duration::from_secs_f64(arguments.connections as f64 / offered_rate);
        let overload =
            measure_window(&cluster, arguments.connections, Some(interval), window).await?;
        add_row("overload", arguments.connections, overload);
        overloads.push(overload);
    }
    let election_count = term().await? - before;
    let (peak, overload) = (output::medians(&peaks), output::medians(&overloads));
    add_row("median peak", peak_connections, peak);
    add_row("median overload", arguments.connections, overload);
    let ratio = overload[GOODPUT] / peak[GOODPUT];
    println!(
        "{table}\nmedian goodput under overload: {:.0} % of the peak; elections: {election_count}",
        ratio * 100.0
    );
    ensure!(election_count == 0, "{election_count} elections under load");
    ensure!(
        ratio >= GOODPUT_RATIO_MIN,
        "goodput is below {:.0} % of the peak",
        GOODPUT_RATIO_MIN * 100.0
    );
    Ok(())
}

/// Each client sends a write per `interval`. Without an interval, it sends the next write as soon
/// as the previous one completes, and honours `Retry-After`.
async fn measure_window(
    cluster: &Cluster,
    connections: usize,
    interval: Option<Duration>,
    window: Duration,
) -> Result<Row> {
    let value = "v".repeat(VALUE_BYTES);
    let request = |key| http1::put(&format!("/v1/kv/overload/{}", key % KEYS_TOTAL), &value);
    // Stagger the first requests, so that they are not all due at once.
    let stagger = interval.unwrap_or(Duration::from_millis(50));
    let writers = (0..connections).zip(cluster.nodes().iter().cycle()).map(|(number, node)| {
        ScheduledWriter {
            connection: Connection::new(node.http.into(), None),
            requests: (number * KEYS_PER_CLIENT..).take(KEYS_PER_CLIENT).map(request).collect(),
            due: Instant::now() + stagger.mul_f64(number as f64 / connections as f64),
            interval: interval.unwrap_or_default(),
            honours_retry_after: interval.is_none(),
        }
    });
    let mut load = Load::start_without_timeout(writers.collect());
    load.run_for(WARMUP).await;
    let (load_before, nodes_before) = (sys::cpu_time("self")?, setup::cpu_time(cluster)?);
    let window = load.run_for(window).await;
    let load_cpu_time = sys::cpu_time("self")? - load_before;
    let nodes_cpu_time = setup::cpu_time(cluster)? - nodes_before;
    load.stop().await?;
    let per_second = |count: u64| count as f64 / window.elapsed.as_secs_f64();
    let failures = |reason| per_second(window.results.errors.get(reason).copied().unwrap_or(0));
    Ok([
        window.rate(),
        window.rate() + per_second(window.results.failures()),
        failures("429"),
        failures("503"),
        failures("504"),
        failures("other"),
        window.quantile_ms(0.5),
        window.quantile_ms(0.99),
        window.cpu_per_success_us(load_cpu_time),
        window.cpu_per_success_us(nodes_cpu_time),
    ])
}

/// Sends its requests round-robin, at most one per `interval`.
struct ScheduledWriter {
    connection: Connection,
    requests: Vec<Vec<u8>>,
    due: Instant,
    interval: Duration,
    honours_retry_after: bool,
}

impl Requester for ScheduledWriter {
    // Pausing after a rejection would lower the offered load.
    const FAILURE_PAUSE: Duration = Duration::ZERO;

    async fn ready(&mut self, _: Instant) -> Option<Instant> {
        tokio::time::sleep_until(self.due.into()).await;
        Some(Instant::now())
    }

    async fn send_request(&mut self, _: usize, _: u32) -> Result<(), String> {
        self.requests.rotate_left(1);
        let response = self.connection.send(&self.requests[0]).await;
        // Missed slots are skipped. Catching up would amount to an unbounded queue in the client.
        self.due = (self.due + self.interval).max(Instant::now());
        match response {
            Ok(head) if matches!(head.status, 200 | 201) => Ok(()),
            Ok(head) if matches!(head.status, 429 | 503 | 504) => {
                if self.honours_retry_after {
                    self.due += head.retry_after.unwrap_or(ERROR_BACKOFF);
                }
                Err(head.status.to_string())
            }
            _ => {
                self.due += ERROR_BACKOFF;
                Err("other".to_owned())
            }
        }
    }
}
