//! `bench overload`: measures goodput when the offered write load is several times the cluster's
//! capacity.
//!
//! Starts three real nodes and finds the number of closed-loop connections with the highest
//! throughput. Peak and overload windows then alternate and their medians are compared, so that
//! background activity on the machine affects both equally.
//!
//! Under overload, `--connections` clients together offer `--factor` times the throughput of the
//! preceding peak window. Each client follows a schedule and sends its next write when it is due,
//! or immediately if the previous response was late. By default, a client also keeps to its
//! schedule after a rejection. With `--honour-retry-after` it waits as long as `Retry-After`
//! specifies, as `hearth` and its library do.
//!
//! A third kind of window, `capped`, has as many connections as overload but only as many requests
//! in flight as the peak. It isolates the cost of the connections themselves.
//!
//! For each window, prints the rate of successful writes, the outcomes of the others, and the CPU
//! time per successful write in the load generator and in the nodes. Fails if the median goodput
//! under overload is below 80 % of the peak, or if there was an election.
//!
//! Known limitations: the load generator shares the CPUs with the nodes and therefore slows them
//! down. Each client has one request in flight, so overdue requests are skipped.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use hearth_testing::load::{Load, Window};
use hearth_testing::{Cluster, process};
use hearth_workload::load::http1::Connection;
use hearth_workload::load::{Requester, http1};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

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
    /// Make clients honour the Retry-After header.
    #[arg(long)]
    honour_retry_after: bool,
    /// Also measure all connections with only as many requests in flight as at peak.
    #[arg(long)]
    capped: bool,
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
        let stats = measure_window(&cluster, &LoadShape::closed_loop(connections), window).await?;
        stats.print("closed loop", connections);
        if stats.window.rate() > best.0 {
            best = (stats.window.rate(), connections);
        }
    }
    let peak_connections = best.1;
    let (mut peaks, mut overloads, mut capped_windows) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..arguments.rounds {
        let stats =
            measure_window(&cluster, &LoadShape::closed_loop(peak_connections), window).await?;
        stats.print("peak", peak_connections);
        let offered_rate = stats.window.rate() * arguments.factor;
        peaks.push(stats);
        let shape = LoadShape {
            connections: arguments.connections,
            interval: Some(Duration::from_secs_f64(
                arguments.connections as f64 / offered_rate,
            )),
            honours_retry_after: arguments.honour_retry_after,
            in_flight_max: arguments.connections,
        };
        let stats = measure_window(&cluster, &shape, window).await?;
        stats.print("overload", arguments.connections);
        overloads.push(stats);
        if arguments.capped {
            let shape = LoadShape {
                in_flight_max: peak_connections,
                ..LoadShape::closed_loop(arguments.connections)
            };
            let stats = measure_window(&cluster, &shape, window).await?;
            stats.print("capped", arguments.connections);
            capped_windows.push(stats);
        }
    }
    let election_count = term().await? - before;
    let peak = Summary::from_windows(&peaks);
    println!();
    peak.print("peak", &peak);
    if !capped_windows.is_empty() {
        Summary::from_windows(&capped_windows).print("capped", &peak);
    }
    let overload = Summary::from_windows(&overloads);
    overload.print("overload", &peak);
    let ratio = overload.goodput / peak.goodput;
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

/// Medians of several windows.
struct Summary {
    goodput: f64,
    /// CPU time of the load generator per successful write, in µs.
    generator_cpu_per_success_us: f64,
    nodes_cpu_per_success_us: f64,
    /// CPU time of the nodes per request, successful or not, in µs.
    nodes_cpu_per_request_us: f64,
}

impl Summary {
    fn from_windows(windows: &[WindowStats]) -> Self {
        let median = |metric: fn(&WindowStats) -> f64| median(windows.iter().map(metric).collect());
        Self {
            goodput: median(|stats| stats.window.rate()),
            generator_cpu_per_success_us: median(|stats| {
                stats.window.cpu_per_success_us(stats.load_cpu_time)
            }),
            nodes_cpu_per_success_us: median(|stats| {
                stats.window.cpu_per_success_us(stats.nodes_cpu_time)
            }),
            nodes_cpu_per_request_us: median(|stats| {
                stats.nodes_cpu_time.as_secs_f64() * 1e6 / stats.sent() as f64
            }),
        }
    }

    fn print(&self, name: &str, peak: &Self) {
        println!(
            "{name:<9} median {:>6.0} good/s ({:>3.0} % of the peak); CPU time per successful \
             write: load {:.1} us, nodes {:.1} us; node CPU time per request: {:.1} us",
            self.goodput,
            self.goodput / peak.goodput * 100.0,
            self.generator_cpu_per_success_us,
            self.nodes_cpu_per_success_us,
            self.nodes_cpu_per_request_us,
        );
    }
}

/// The behaviour of the clients during one window.
struct LoadShape {
    connections: usize,
    /// Interval between the writes of one client. If `None`, the next write is sent as soon as the
    /// previous one completes.
    interval: Option<Duration>,
    honours_retry_after: bool,
    /// Maximum number of clients with a request in flight. The others wait.
    in_flight_max: usize,
}

impl LoadShape {
    fn closed_loop(connections: usize) -> Self {
        Self {
            connections,
            interval: None,
            honours_retry_after: true,
            in_flight_max: connections,
        }
    }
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

async fn measure_window(
    cluster: &Cluster,
    shape: &LoadShape,
    window: Duration,
) -> Result<WindowStats> {
    let &LoadShape {
        connections,
        interval,
        honours_retry_after,
        in_flight_max,
    } = shape;
    let (in_flight, value) = (
        Arc::new(Semaphore::new(in_flight_max)),
        "v".repeat(VALUE_BYTES),
    );
    let request = |key| http1::put(&format!("/v1/kv/overload/{}", key % KEYS_TOTAL), &value);
    // Stagger the first requests, so that they are not all due at once.
    let stagger = interval.unwrap_or(Duration::from_millis(50));
    let writers = (0..connections)
        .zip(cluster.nodes().iter().cycle())
        .map(|(number, node)| ScheduledWriter {
            connection: Connection::new(node.http.into(), None),
            requests: (number * KEYS_PER_CLIENT..)
                .take(KEYS_PER_CLIENT)
                .map(request)
                .collect(),
            due: Instant::now() + stagger.mul_f64(number as f64 / connections as f64),
            interval: interval.unwrap_or_default(),
            honours_retry_after,
            in_flight: Arc::clone(&in_flight),
            permit: None,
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
    /// Limits the requests in flight across all writers.
    in_flight: Arc<Semaphore>,
    permit: Option<OwnedSemaphorePermit>,
}

impl Requester for ScheduledWriter {
    // Pausing after a rejection would lower the offered load.
    const FAILURE_PAUSE: Duration = Duration::ZERO;

    async fn ready(&mut self, _: Instant) -> Option<Instant> {
        tokio::time::sleep_until(self.due.into()).await;
        // The semaphore is never closed.
        self.permit = Some(Arc::clone(&self.in_flight).acquire_owned().await.ok()?);
        Some(Instant::now())
    }

    async fn send_request(&mut self, _: usize, _: u32) -> Result<(), String> {
        let _permit = self.permit.take();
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
