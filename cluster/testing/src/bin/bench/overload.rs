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
use hearth_testing::load::{Load, Window};
use hearth_testing::{Cluster, process};
use hearth_workload::load::http1::Connection;
use hearth_workload::load::{Requester, http1};

use crate::output::median;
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

    println!("{}", WindowStats::HEADINGS);
    let mut best = (0.0, 1);
    for connections in arguments.peak_connections {
        let stats = measure_window(&cluster, connections, None, window).await?;
        stats.print("closed loop", connections);
        if stats.window.rate() > best.0 {
            best = (stats.window.rate(), connections);
        }
    }
    let peak_connections = best.1;
    let (mut peaks, mut overloads) = (Vec::new(), Vec::new());
    for _ in 0..arguments.rounds {
        let stats = measure_window(&cluster, peak_connections, None, window).await?;
        stats.print("peak", peak_connections);
        let offered_rate = stats.window.rate() * arguments.factor;
        peaks.push(stats);
        let interval = Duration::from_secs_f64(arguments.connections as f64 / offered_rate);
        let stats = measure_window(&cluster, arguments.connections, Some(interval), window).await?;
        stats.print("overload", arguments.connections);
        overloads.push(stats);
    }
    let election_count = term().await? - before;
    let [peak, overload] =
        [&peaks, &overloads].map(|windows| median_of(windows, |stats| stats.window.rate()));
    println!();
    print_summary("peak", &peaks, peak);
    print_summary("overload", &overloads, peak);
    let ratio = overload / peak;
    println!(
        "median goodput under overload: {:.0} % of the peak; elections: {election_count}",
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

/// Returns the median of a metric over `windows`.
fn median_of(windows: &[WindowStats], metric: fn(&WindowStats) -> f64) -> f64 {
    median(windows.iter().map(metric).collect())
}

fn print_summary(name: &str, windows: &[WindowStats], peak_goodput: f64) {
    let goodput = median_of(windows, |stats| stats.window.rate());
    println!(
        "{name:<9} median {goodput:>6.0} good/s ({:>3.0} % of the peak); CPU time per successful \
         write: load {:.1} us, nodes {:.1} us; node CPU time per request: {:.1} us",
        goodput / peak_goodput * 100.0,
        median_of(windows, |stats| stats.window.cpu_per_success_us(stats.load_cpu_time)),
        median_of(windows, |stats| stats.window.cpu_per_success_us(stats.nodes_cpu_time)),
        median_of(windows, |stats| stats.nodes_cpu_time.as_secs_f64() * 1e6 / stats.sent() as f64),
    );
}

/// The measurements of one window.
struct WindowStats {
    window: Window,
    /// Scheduled request rate, or `None` for a closed loop.
    offered_per_second: Option<f64>,
    /// CPU time of this process.
    load_cpu_time: Duration,
    /// CPU time of all nodes.
    nodes_cpu_time: Duration,
}

impl WindowStats {
    const HEADINGS: &str = "load          clients  offer/s   sent/s   good/s  429/s  503/s  \
        504/s  other/s  p50 ms  p99 ms  load CPU %  nodes CPU %  load us/good  nodes us/good";

    fn per_second(&self, count: u64) -> f64 {
        count as f64 / self.window.elapsed.as_secs_f64()
    }

    fn sent(&self) -> u64 {
        self.window.results.successes() + self.window.results.failures()
    }

    fn print(&self, name: &str, clients: usize) {
        let good = self.window.rate();
        let failures =
            |reason| self.per_second(self.window.results.errors.get(reason).copied().unwrap_or(0));
        let [too_many, unavailable, timeout, other] = ["429", "503", "504", "other"].map(failures);
        let sent = self.per_second(self.sent());
        let offered = self.offered_per_second.unwrap_or(sent);
        let ms = |quantile| self.window.quantile_ms(quantile);
        let percent =
            |used: Duration| used.as_secs_f64() / self.window.elapsed.as_secs_f64() * 100.0;
        println!(
            "{name:<13} {clients:>7}  {offered:>7.0}  {sent:>7.0}  {good:>7.0}  {too_many:>5.0}  \
             {unavailable:>5.0}  {timeout:>5.0}  {other:>7.0}  {:>6.1}  {:>6.1}  {:>10.0}  \
             {:>11.0}  {:>12.1}  {:>13.1}",
            ms(0.5),
            ms(0.99),
            percent(self.load_cpu_time),
            percent(self.nodes_cpu_time),
            self.window.cpu_per_success_us(self.load_cpu_time),
            self.window.cpu_per_success_us(self.nodes_cpu_time),
        );
    }
}

/// Each client sends a write per `interval`. Without an interval, it sends the next write as soon
/// as the previous one completes, and honours `Retry-After`.
async fn measure_window(
    cluster: &Cluster,
    connections: usize,
    interval: Option<Duration>,
    window: Duration,
) -> Result<WindowStats> {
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
    let (load_before, nodes_before) = (process::cpu_time("self")?, setup::cpu_time(cluster)?);
    let stats = WindowStats {
        window: load.run_for(window).await,
        offered_per_second: interval.map(|interval| connections as f64 / interval.as_secs_f64()),
        load_cpu_time: process::cpu_time("self")? - load_before,
        nodes_cpu_time: setup::cpu_time(cluster)? - nodes_before,
    };
    load.stop().await?;
    Ok(stats)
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
