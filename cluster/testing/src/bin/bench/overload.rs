//! `bench overload`: what becomes of writes when several times as many are asked for as a cluster can do.
//!
//! Starts three real nodes and finds the number of connections whose closed loop writes most. Then windows of that
//! peak and of overload take turns, and the medians of both are compared: what else the machine does meets both.
//! Under overload `--connections` clients together ask for `--factor` times as many writes a second as the peak
//! before gave: each has a schedule, and sends its next write when that is due or, when the answer before came late,
//! at once. A refusal is not heeded either: the client comes back as soon as its next write is due. With
//! `--heed-retry-after` it stays away as long as the refusal says, as `hearth` and its library do.
//!
//! A third kind of window, `crowd`, has as many connections as overload and as many requests in flight as the peak:
//! what the connections cost by themselves.
//!
//! Prints of each window how many writes were good and what happened to the others, and what a good write took of
//! the processors, on the side of the load and on that of the nodes. Fails when the median of the good writes under
//! overload is below 80 % of that at the peak, or when an election took place.
//!
//! Known shortcomings: the load shares the processors with the nodes, so that it slows them down by being there: what
//! it takes is taken from them. A client has one request in flight, so that what is late is not sent in addition.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use hearth_cli::load::Requester;
use hearth_cli::load::http1::{self, Connection};
use hearth_testing::load::{Load, Window};
use hearth_testing::{Cluster, process};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::output::median;
use crate::setup::{self, ServerArguments};

/// Bytes of a value.
const VALUE_BYTES: usize = 256;
/// Keys that each client writes in turn.
const KEYS: usize = 16;
/// Keys that all clients write together, however many they are: what a checkpoint costs depends on how many were
/// written to.
const KEYS_TOGETHER: usize = 16 * 1024;
/// Good writes under overload, at least, as a share of the peak.
const GOOD_SHARE_MIN: f64 = 0.8;
/// Pause after a connection broke.
const BROKEN_PAUSE: Duration = Duration::from_millis(100);
/// Load before it is measured.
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
    heed_retry_after: bool,
    /// Also measure all connections with only as many requests in flight as at peak.
    #[arg(long)]
    crowd: bool,
    #[command(flatten)]
    servers: ServerArguments,
}

pub async fn run(arguments: Arguments) -> Result<()> {
    let mut cluster = arguments.servers.start(3, &[]).await?;
    setup::print_machine()?;
    let leader = cluster.leader().await?;
    let window = Duration::from_secs(arguments.seconds);
    let elections = async || cluster.node(leader).client.metric("hearth_raft_term").await;
    let before = elections().await?;

    println!("{}", Seen::HEADINGS);
    let mut best = (0.0, 1);
    for connections in arguments.peak_connections {
        let seen = load(&cluster, &Shape::closed(connections), window).await?;
        seen.print("closed loop", connections);
        if seen.window.rate() > best.0 {
            best = (seen.window.rate(), connections);
        }
    }
    let at_peak = best.1;
    let (mut peaks, mut overloads, mut crowds) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..arguments.rounds {
        let seen = load(&cluster, &Shape::closed(at_peak), window).await?;
        seen.print("peak", at_peak);
        let asked = seen.window.rate() * arguments.factor;
        peaks.push(seen);
        let shape = Shape {
            connections: arguments.connections,
            interval: Some(Duration::from_secs_f64(arguments.connections as f64 / asked)),
            heeds_retry_after: arguments.heed_retry_after,
            in_flight_max: arguments.connections,
        };
        let seen = load(&cluster, &shape, window).await?;
        seen.print("overload", arguments.connections);
        overloads.push(seen);
        if arguments.crowd {
            let shape = Shape { in_flight_max: at_peak, ..Shape::closed(arguments.connections) };
            let seen = load(&cluster, &shape, window).await?;
            seen.print("crowd", arguments.connections);
            crowds.push(seen);
        }
    }
    let elected = elections().await? - before;
    let peak = Summary::of(&peaks);
    println!();
    peak.print("peak", &peak);
    if !crowds.is_empty() {
        Summary::of(&crowds).print("crowd", &peak);
    }
    let overload = Summary::of(&overloads);
    overload.print("overload", &peak);
    let share = overload.good_per_second / peak.good_per_second;
    println!("good under overload: {:.0} % of the peak, of medians; elections: {elected}", share * 100.0);
    ensure!(elected == 0, "{elected} elections under load");
    ensure!(share >= GOOD_SHARE_MIN, "less than {:.0} % of the peak", GOOD_SHARE_MIN * 100.0);
    Ok(())
}

/// Medians of several windows.
struct Summary {
    good_per_second: f64,
    /// Processor time for a good write, in µs.
    load_micros: f64,
    nodes_micros: f64,
    /// Processor time of the nodes for any request, in µs.
    nodes_micros_sent: f64,
}

impl Summary {
    fn of(windows: &[Seen]) -> Self {
        let median = |of: fn(&Seen) -> f64| median(windows.iter().map(of).collect());
        Self {
            good_per_second: median(|seen| seen.window.rate()),
            load_micros: median(|seen| seen.window.per_success_us(seen.load_used)),
            nodes_micros: median(|seen| seen.window.per_success_us(seen.nodes_used)),
            nodes_micros_sent: median(|seen| seen.nodes_used.as_secs_f64() * 1e6 / seen.sent() as f64),
        }
    }

    fn print(&self, name: &str, peak: &Self) {
        println!(
            "{name:<9} median {:>6.0} good/s ({:>3.0} % of the peak); processor time a good write: load {:.1} us, nodes {:.1} us; nodes a request: {:.1} us",
            self.good_per_second,
            self.good_per_second / peak.good_per_second * 100.0,
            self.load_micros,
            self.nodes_micros,
            self.nodes_micros_sent,
        );
    }
}

/// What the clients of one window do.
struct Shape {
    connections: usize,
    /// From one write of a client to its next; `None` sends the next one as soon as the last one is answered.
    interval: Option<Duration>,
    heeds_retry_after: bool,
    /// How many clients may have a request in flight; the others wait for their turn.
    in_flight_max: usize,
}

impl Shape {
    fn closed(connections: usize) -> Self {
        Self { connections, interval: None, heeds_retry_after: true, in_flight_max: connections }
    }
}

/// What was seen in one window.
struct Seen {
    window: Window,
    /// By schedule; `None` when each waits for its answer.
    asked_per_second: Option<f64>,
    /// Processor time of this process.
    load_used: Duration,
    /// Processor time of all nodes.
    nodes_used: Duration,
}

impl Seen {
    const HEADINGS: &str = "load          clients  asked/s   sent/s   good/s  429/s  503/s  504/s  other/s  p50 ms  p99 ms  load CPU %  nodes CPU %  load us/good  nodes us/good";

    fn per_second(&self, count: u64) -> f64 {
        count as f64 / self.window.elapsed.as_secs_f64()
    }

    fn sent(&self) -> u64 {
        self.window.results.answers() + self.window.results.failures()
    }

    fn print(&self, name: &str, clients: usize) {
        let good = self.window.rate();
        let failures = |reason| self.per_second(self.window.results.errors.get(reason).copied().unwrap_or(0));
        let [too_many, unavailable, timeout, other] = ["429", "503", "504", "other"].map(failures);
        let sent = self.per_second(self.sent());
        let asked = self.asked_per_second.unwrap_or(sent);
        let ms = |quantile| self.window.quantile_ms(quantile);
        let percent = |used: Duration| used.as_secs_f64() / self.window.elapsed.as_secs_f64() * 100.0;
        println!(
            "{name:<13} {clients:>7}  {asked:>7.0}  {sent:>7.0}  {good:>7.0}  {too_many:>5.0}  {unavailable:>5.0}  {timeout:>5.0}  {other:>7.0}  {:>6.1}  {:>6.1}  {:>10.0}  {:>11.0}  {:>12.1}  {:>13.1}",
            ms(0.5),
            ms(0.99),
            percent(self.load_used),
            percent(self.nodes_used),
            self.window.per_success_us(self.load_used),
            self.window.per_success_us(self.nodes_used),
        );
    }
}

async fn load(cluster: &Cluster, shape: &Shape, window: Duration) -> Result<Seen> {
    let &Shape { connections, interval, heeds_retry_after, in_flight_max } = shape;
    let (in_flight, value) = (Arc::new(Semaphore::new(in_flight_max)), "v".repeat(VALUE_BYTES));
    let request = |key| http1::put(&format!("/v1/kv/overload/{}", key % KEYS_TOGETHER), &value);
    // Stagger the first requests, so that they are not all due at once.
    let stagger = interval.unwrap_or(Duration::from_millis(50));
    let writers =
        (0..connections).zip(cluster.nodes().iter().cycle()).map(|(number, node)| ScheduledWriter {
            connection: Connection::new(node.http.into(), None),
            requests: (number * KEYS..).take(KEYS).map(request).collect(),
            due: Instant::now() + stagger.mul_f64(number as f64 / connections as f64),
            interval: interval.unwrap_or_default(),
            heeds_retry_after,
            in_flight: Arc::clone(&in_flight),
            permit: None,
        });
    let mut load = Load::start_without_timeout(writers.collect());
    load.run_for(WARMUP).await;
    let (load_before, nodes_before) = (process::cpu_time("self")?, setup::cpu_time(cluster)?);
    let seen = Seen {
        window: load.run_for(window).await,
        asked_per_second: interval.map(|interval| connections as f64 / interval.as_secs_f64()),
        load_used: process::cpu_time("self")? - load_before,
        nodes_used: setup::cpu_time(cluster)? - nodes_before,
    };
    load.stop().await?;
    Ok(seen)
}

/// Sends its requests round-robin, at most one per `interval`.
struct ScheduledWriter {
    connection: Connection,
    requests: Vec<Vec<u8>>,
    due: Instant,
    interval: Duration,
    heeds_retry_after: bool,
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

    async fn ask(&mut self, _: usize, _: u32) -> Result<(), String> {
        let _permit = self.permit.take();
        self.requests.rotate_left(1);
        let response = self.connection.ask(&self.requests[0]).await;
        // Missed slots are skipped. Catching up would amount to an unbounded queue in the client.
        self.due = (self.due + self.interval).max(Instant::now());
        match response {
            Ok(head) if matches!(head.status, 200 | 201) => Ok(()),
            Ok(head) if matches!(head.status, 429 | 503 | 504) => {
                if self.heeds_retry_after {
                    self.due += head.retry_after.unwrap_or(BROKEN_PAUSE);
                }
                Err(head.status.to_string())
            }
            _ => {
                self.due += BROKEN_PAUSE;
                Err("other".to_owned())
            }
        }
    }
}
