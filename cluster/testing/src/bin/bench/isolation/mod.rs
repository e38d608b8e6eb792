//! `bench isolation`: how much one client's most expensive requests slow down another client's
//! puts.
//!
//! A victim client sends small puts on one connection from its own thread, while a noisy client
//! with a different token repeats a scenario. Both use the leader. Each scenario gets a new
//! three-node cluster, so that it inherits neither a backlog nor allocated memory. The baseline
//! runs at the start, in the middle and at the end. Rows go to stderr as they are measured,
//! relative to the baselines so far. The final table on stdout uses the median of all three.
//!
//! Known limitations: clients and nodes share this machine's CPUs. Without `--rate`, a stall delays
//! only one put, so it shows in the maximum but rarely in the p99. Failed puts are counted but have
//! no latency. Memory is sampled, so short peaks are missed. Concurrent prefix deletes share one
//! set of keys.

mod api;
mod other;
mod scenarios;

use std::net::SocketAddr;
use std::num::{NonZeroU32, NonZeroUsize};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use hearth_testing::http::{Client, metric_sum};
use hearth_testing::load::Window;
use hearth_testing::{Cluster, Options, seed};
use hearth_workload::load::http1::Connection;
use hearth_workload::load::request::KEY_PLACEHOLDER;
use hearth_workload::load::{KeyDistribution, LoadRunner, Pace, Plan, Requester, request};
use tokio::task::JoinSet;

use self::api::{ApiClient, Request, TIMEOUT};
use self::other::{NoisyClient, Outcome, OutcomeCounts};
use self::scenarios::{SMALL_VALUE_BYTES, Scenario};
use crate::output::{median, mib};
use crate::setup::{self, ServerArguments};

/// Target for the victim's p99, as a multiple of the baseline.
const RATIO_MAX: f64 = 5.0;
/// The victim runs alone for this long before the measurement.
const WARMUP: Duration = Duration::from_millis(200);
/// Interval between memory samples. Frequent scrapes would show in the victim's p99.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);

/// Measure put latency while another client repeats an expensive write.
#[derive(clap::Args)]
pub struct Arguments {
    /// Run only the baseline and the scenarios whose names contain one of these comma-separated
    /// strings.
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Duration of each measurement, such as 3s or 0.5s.
    #[arg(long, default_value = "3s", value_parser = parse_seconds)]
    duration: Duration,
    /// Number of connections used by the noisy client.
    #[arg(long, default_value = "1")]
    connections: NonZeroUsize,
    /// Rate of the measured puts per second, with latency measured from the scheduled time. By
    /// default, each put is sent when the previous one completes.
    #[arg(long)]
    rate: Option<NonZeroU32>,
    #[command(flatten)]
    servers: ServerArguments,
}

fn parse_seconds(text: &str) -> Result<Duration> {
    const EXPECTED: &str = "expected 0.01 to 3600 seconds, such as 3s or 0.5s";
    let seconds = text.strip_suffix('s').unwrap_or(text).parse().context(EXPECTED)?;
    ensure!((0.01..=3600.0).contains(&seconds), EXPECTED);
    Ok(Duration::from_secs_f64(seconds))
}

pub async fn run(arguments: Arguments) -> Result<()> {
    setup::print_machine()?;
    let (mut selected, baseline, only) = (scenarios::all(), scenarios::baseline(), &arguments.only);
    let names: Vec<_> = selected.iter().chain([&baseline]).map(|scenario| scenario.name).collect();
    for part in only {
        ensure!(
            names.iter().any(|name| name.contains(part)),
            "no scenario matches {part:?}. Choose from {names:?}"
        );
    }
    selected
        .retain(|scenario| only.is_empty() || only.iter().any(|part| scenario.name.contains(part)));
    for position in [selected.len(), selected.len() / 2, 0] {
        selected.insert(position, baseline.clone());
    }

    eprintln!("\n{}", ScenarioResult::HEADER);
    let (mut rows, mut baselines, mut invalid) = (Vec::new(), Vec::new(), Vec::new());
    for scenario in &selected {
        match measure(&arguments, scenario).await {
            Ok(row) => {
                baselines.extend((row.name == baseline.name).then(|| row.victim.quantile_ms(0.99)));
                invalid.extend((!row.other.is_valid()).then_some(row.name));
                eprintln!("{}", row.markdown(median(baselines.clone())));
                rows.push(row);
            }
            Err(error) => {
                eprintln!("{} failed: {error:#}", scenario.name);
                invalid.push(scenario.name);
            }
        }
    }
    let baseline_ms = median(baselines);
    println!("\n{}", ScenarioResult::HEADER);
    for row in &rows {
        println!("{}", row.markdown(baseline_ms));
    }
    let missed: Vec<_> =
        rows.iter().filter(|row| !row.meets_target(baseline_ms)).map(|row| row.name).collect();
    println!(
        "\n\
         Baseline p99: {baseline_ms:.2} ms. Over {RATIO_MAX} times that, or with errors: \
         {missed:?}"
    );
    ensure!(invalid.is_empty(), "scenarios failed or received unexpected responses: {invalid:?}");
    Ok(())
}

async fn measure(arguments: &Arguments, scenario: &Scenario) -> Result<ScenarioResult> {
    let mut cluster =
        Cluster::prepare(Options { authentication: true, ..arguments.servers.options(3, &[]) })?;
    cluster.restart_all().await?;
    let leader = cluster.leader().await?;
    let leader = cluster.node(leader);
    let admin =
        ApiClient(Client::with_timeout(leader.http, TIMEOUT)?.with_token(leader.client.token()));
    let victim = admin.with_new_token("victim", "write").await?;
    let other = admin.with_new_token("other", "admin").await?;
    let mut clients = Vec::new();
    for _ in 0..arguments.connections.get() {
        clients.push(NoisyClient::new(other.clone(), scenario.clone()).await?);
    }

    let begin = Instant::now() + WARMUP;
    let token = victim.0.token().context("the victim has no token")?;
    let mut victim = Victim::start(arguments, leader.http, token, begin)?;
    tokio::time::sleep_until(begin.into()).await;
    let mut memory = MemoryPeaks {
        resident_before: resident_bytes(&cluster)?,
        buffer_bytes: 0,
        growth_bytes: 0,
    };
    let loops: JoinSet<_> =
        clients.into_iter().map(|client| client.run(begin + arguments.duration)).collect();
    let tallies = tokio::select! {
        tallies = loops.join_all() => tallies,
        Err(error) = memory.sample_forever(&cluster, &admin) => return Err(error),
    };
    let elapsed = begin.elapsed();
    victim.join().await;
    let mut other = OutcomeCounts::default();
    for tally in tallies {
        other.merge(tally?);
    }
    Ok(ScenarioResult {
        name: scenario.name,
        victim: Window { elapsed, results: victim.take_samples() },
        other,
        memory,
    })
}

/// Sends every put that is due before `end`, however late, so that a stall at the end counts in
/// full.
struct Victim {
    connection: Connection,
    put: request::Request,
    end: Instant,
}

impl Victim {
    fn start(
        arguments: &Arguments,
        node: SocketAddr,
        token: &str,
        begin: Instant,
    ) -> Result<LoadRunner> {
        let put = format!(
            "PUT /v1/kv/{KEY_PLACEHOLDER} HTTP/1.1\r\n\
             Host: node\r\n\
             Authorization: Bearer {token}\r\n\
             Content-Length: {SMALL_VALUE_BYTES}\r\n\
             \r\n\
             {}",
            "v".repeat(SMALL_VALUE_BYTES)
        );
        let pace = match arguments.rate {
            Some(rate) => Pace::Open {
                next_due: Instant::now(),
                interval: Duration::from_secs(1) / rate.get(),
            },
            None => Pace::Closed,
        };
        let (put, end) =
            (request::Request::new(put.into_bytes(), None), begin + arguments.duration);
        let victim = Self { connection: Connection::new(node.into(), None), put, end };
        let plan = Plan {
            weights: vec![1],
            keys: KeyDistribution::Uniform(100),
            timeout: TIMEOUT,
            begin,
            end: end + TIMEOUT,
        };
        LoadRunner::start(plan, vec![(victim, pace)], 1, seed::seed())
            .context("start the victim's thread")
    }
}

impl Requester for Victim {
    async fn ready(&mut self, due: Instant) -> Option<Instant> {
        (due < self.end).then_some(due)
    }

    async fn send_request(&mut self, _: usize, key: u32) -> Result<(), String> {
        self.put.send(&mut self.connection, key).await
    }
}

/// Peak memory use during one scenario.
struct MemoryPeaks {
    /// RSS of each node at the start, in bytes.
    resident_before: Vec<u64>,
    /// Peak of the leader's buffer gauge.
    buffer_bytes: u64,
    /// Peak RSS growth of any node.
    growth_bytes: u64,
}

impl MemoryPeaks {
    /// Returns only on failure.
    async fn sample_forever(&mut self, cluster: &Cluster, admin: &ApiClient) -> Result<()> {
        loop {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
            for (now, before) in resident_bytes(cluster)?.iter().zip(&self.resident_before) {
                self.growth_bytes = self.growth_bytes.max(now.saturating_sub(*before));
            }
            let metrics = admin.send(&Request::get("metrics"), &[200]).await?.text();
            let gauge = metric_sum(&metrics, "hearth_http_buffer_bytes")
                .context("the buffer gauge is missing")?;
            self.buffer_bytes = self.buffer_bytes.max(gauge);
        }
    }
}

fn resident_bytes(cluster: &Cluster) -> Result<Vec<u64>> {
    cluster.nodes().iter().map(|node| node.process()?.resident_bytes()).collect()
}

/// The results of one scenario.
struct ScenarioResult {
    name: &'static str,
    victim: Window,
    other: OutcomeCounts,
    memory: MemoryPeaks,
}

impl ScenarioResult {
    const HEADER: &str = "| scenario | p50 ms | p99 ms | max ms | p99 ratio | errors | \
        other req/s | other fastest ms | buffers MiB | RSS growth MiB | other outcomes |\n\
        |---|--:|--:|--:|--:|--:|--:|--:|--:|--:|---|";

    fn meets_target(&self, baseline_ms: f64) -> bool {
        self.victim.quantile_ms(0.99) <= RATIO_MAX * baseline_ms
            && self.victim.results.failures() == 0
    }

    fn markdown(&self, baseline_ms: f64) -> String {
        let Self { name, victim, other, memory } = self;
        let [p50, p99, max] = [0.5, 0.99, 1.0].map(|quantile| victim.quantile_ms(quantile));
        let outcomes = other.outcomes.iter().filter_map(|(outcome, count)| match outcome {
            Outcome::Expected => None,
            Outcome::Status(status) => Some(format!("{count} × {status}")),
            _ => Some(format!("{count} × {outcome:?}")),
        });
        format!(
            "| {name} | {p50:.2} | {p99:.2} | {max:.1} | {:.1} | {} | {:.1} | {:.2} | {:.0} | \
             {:.0} | {} |",
            p99 / baseline_ms,
            victim.results.failures(),
            other.outcomes.values().sum::<u64>() as f64 / victim.elapsed.as_secs_f64(),
            other.fastest.map_or(f64::NAN, |latency| latency.as_secs_f64() * 1e3),
            mib(memory.buffer_bytes),
            mib(memory.growth_bytes),
            outcomes.collect::<Vec<_>>().join(", "),
        )
    }
}
