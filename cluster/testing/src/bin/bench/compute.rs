//! `bench compute`: what the compute endpoints give, and what they take from the store.
//!
//! | part | what is measured | what is wanted |
//! |---|---|---|
//! | `cpu` | `/cpu` live against `/livez`, an empty route, on the same node | 70 % of its throughput |
//! | `burst` | 10,000 requests of `/cpu` with a full pool against 10,000 of `/livez` | 95 % |
//! | `program` | `/local_program` live against `os.system` in Python on one thread | three times as many |
//! | `slow` | 200 calls of `/local_program` at once without its lock file | all answered within 3.5 s |
//! | `yield` | writes while every node of three computes all it can for a minute | no election, p99 at most three times that without |
//!
//! Every load is a closed loop: N connections with one request in flight each. What is compared takes turns,
//! round by round, and the median counts, so that what else the machine does meets both.
//!
//! Known shortcomings: clients and servers share the processors. The threads that load compute in `yield` get
//! only what is left over, because they stand for other machines; those that write do not.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use clap::ValueEnum;
use hearth_cli::load::Requester;
use hearth_cli::load::http1::{get, put};
use hearth_cli::load::request::{Prepared, Request};
use hearth_testing::load::{Load, Window};
use hearth_testing::{Cluster, binary, wait};
use tempfile::NamedTempFile;

use crate::output::median;
use crate::requests;
use crate::setup::{self, ServerArguments};

/// A route that asks for nothing.
const EMPTY: &str = "/livez";
/// Requests of a burst.
const BURST: u64 = 10_000;
/// Calls at once without the lock file.
const SLOW_CALLS: usize = 200;
/// How long a pool may take to fill.
const FILL_BOUND: Duration = Duration::from_secs(60);
/// Connections that write in `yield`.
const WRITERS: usize = 6;
const WARMUP: Duration = Duration::from_millis(500);

/// Measure /cpu and /local_program, and their effect on writes.
#[derive(clap::Args)]
pub struct Arguments {
    /// Scenarios to run, in order.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "cpu,burst,program,slow,yield")]
    only: Vec<Part>,
    /// Measurement time per round, in seconds.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// Number of rounds. Medians are reported.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Duration of the compute load in the `yield` scenario, in seconds.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=3600))]
    yield_seconds: u64,
    /// Number of connections.
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=4096))]
    connections: u32,
    /// Connections per node that request /cpu in the `yield` scenario.
    #[arg(long, default_value_t = 32)]
    cpu_callers: usize,
    /// Connections per node that request /local_program in the `yield` scenario.
    #[arg(long, default_value_t = 8)]
    program_callers: usize,
    #[command(flatten)]
    servers: ServerArguments,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Part {
    /// Compare /cpu without precomputed results with a no-op request.
    Cpu,
    /// Send a burst of /cpu requests to a full pool of precomputed results.
    Burst,
    /// Compare /local_program with Python's os.system. Needs python3.
    Program,
    /// Send 200 concurrent /local_program requests while the lock file is missing.
    Slow,
    /// Measure write latency under full compute load.
    Yield,
}

pub async fn run(arguments: Arguments) -> Result<()> {
    for part in &arguments.only {
        match part {
            Part::Cpu => arguments.cpu().await?,
            Part::Burst => arguments.burst().await?,
            Part::Program => arguments.program().await?,
            Part::Slow => arguments.slow().await?,
            Part::Yield => arguments.yields().await?,
        }
    }
    Ok(())
}

impl Arguments {
    /// Requests per second for `path` over one window.
    async fn rate(&self, address: SocketAddr, path: &str) -> Result<f64> {
        let clients = getters(&[address], self.connections as usize, path).await?;
        Ok(measure_for(clients, Duration::from_secs(self.seconds)).await?.rate())
    }

    /// Requests per second for `path` during one burst.
    async fn burst_rate(&self, address: SocketAddr, path: &str) -> Result<f64> {
        Ok(measure_burst(getters(&[address], self.connections as usize, path).await?, BURST).await?.rate())
    }

    /// `/cpu` live against the empty route.
    async fn cpu(&self) -> Result<()> {
        let cluster =
            self.servers.start(1, &["--compute-cpu-pool=0", "--compute-local-program-pool=0"]).await?;
        let address = cluster.node(0).http;
        let (mut empty, mut cpu) = (Vec::new(), Vec::new());
        for _ in 0..self.rounds {
            empty.push(self.rate(address, EMPTY).await?);
            cpu.push(self.rate(address, "/cpu").await?);
        }
        let many = self.rate(address, "/cpu?count=100").await? * 100.0;
        let (empty, cpu) = (median(empty), median(cpu));
        println!(
            "cpu      {EMPTY} {empty:.0}/s, /cpu live {cpu:.0}/s: {:.1} % (wanted: 70)",
            percent(cpu, empty)
        );
        println!("cpu      /cpu?count=100: {many:.0} sums/s");
        Ok(())
    }

    /// A burst out of the pool against one of the empty route.
    async fn burst(&self) -> Result<()> {
        let cluster = self.servers.start(1, &["--compute-local-program-pool=0"]).await?;
        let node = cluster.node(0);
        let ready = "hearth_compute_pool_ready";
        let taken = "hearth_compute_source_total{endpoint=\"cpu\",source=\"pool\",node=\"n1\"}";
        let (mut empty, mut burst, mut from_pool) = (Vec::new(), Vec::new(), 0);
        for _ in 0..self.rounds * 3 {
            wait::until(FILL_BOUND, "the pool is full", async || match node.client.metric(ready).await {
                Ok(results) if results >= BURST => Ok(()),
                Ok(results) => Err(format!("{results} ready")),
                Err(error) => Err(format!("{error:#}")),
            })
            .await?;
            empty.push(self.burst_rate(node.http, EMPTY).await?);
            let before = node.client.metric(taken).await.unwrap_or(0);
            burst.push(self.burst_rate(node.http, "/cpu").await?);
            from_pool += node.client.metric(taken).await.unwrap_or(0) - before;
        }
        let (empty, burst) = (median(empty), median(burst));
        let share = from_pool as f64 / (BURST * u64::from(self.rounds * 3)) as f64 * 100.0;
        println!(
            "burst    {BURST} of {EMPTY} {empty:.0}/s, of /cpu {burst:.0}/s: {:.1} % (wanted: 95), {share:.1} % from the pool",
            percent(burst, empty)
        );
        Ok(())
    }

    /// `/local_program` live against `os.system`.
    async fn program(&self) -> Result<()> {
        let lock = NamedTempFile::new().context("a lock file")?;
        let variable = format!("--compute-local-program-env=VERY_IMPORTANT_LOCK={}", lock.path().display());
        let cluster = self
            .servers
            .start(1, &[&variable, "--compute-local-program-pool=0", "--compute-cpu-pool=0"])
            .await?;
        let program = binary::hearthd()?.with_file_name("very_important_value");
        let (mut old, mut new) = (Vec::new(), Vec::new());
        for _ in 0..self.rounds {
            old.push(os_system_rate(&program, lock.path(), Duration::from_secs(self.seconds)).await?);
            new.push(self.rate(cluster.node(0).http, "/local_program").await?);
        }
        let (old, new) = (median(old), median(new));
        println!(
            "program  os.system {old:.0}/s, /local_program live {new:.0}/s: {:.2} times (wanted: 3), {:.2} times 480/s",
            new / old,
            new / 480.0
        );
        Ok(())
    }

    /// Many slow programs at once.
    async fn slow(&self) -> Result<()> {
        let directory = tempfile::tempdir().context("a directory")?;
        let missing = directory.path().join("lock");
        let variable = format!("--compute-local-program-env=VERY_IMPORTANT_LOCK={}", missing.display());
        let cluster = self.servers.start(1, &[&variable, "--compute-local-program-pool=0"]).await?;
        let address = cluster.node(0).http;
        let begun = Instant::now();
        let slow = measure_burst(getters(&[address], SLOW_CALLS, "/local_program").await?, SLOW_CALLS as u64);
        let others = measure_for(getters(&[address], 4, EMPTY).await?, Duration::from_millis(2500));
        let (slow, others) = tokio::try_join!(slow, others)?;
        println!(
            "slow     {SLOW_CALLS} calls without the lock file: the last after {:.3} s (wanted: 3.5), all in {:.3} s; {EMPTY} meanwhile p99 {:.2} ms",
            slow.quantile_ms(1.0) / 1000.0,
            begun.elapsed().as_secs_f64(),
            others.quantile_ms(0.99)
        );
        Ok(())
    }

    /// Writes, without and with all the compute that there can be.
    async fn yields(&self) -> Result<()> {
        let lock = NamedTempFile::new().context("a lock file")?;
        let variable = format!("--compute-local-program-env=VERY_IMPORTANT_LOCK={}", lock.path().display());
        let mut cluster = self.servers.start(3, &[&variable]).await?;
        cluster.leader().await?;
        let (nodes, duration) = (setup::addresses(&cluster), Duration::from_secs(self.yield_seconds));
        let writes = async |duration| {
            let mut writers = Vec::new();
            for (i, node) in (0..WRITERS).zip(nodes.iter().cycle()) {
                let request = Request::new(put(&format!("/v1/kv/yield{i}"), &"v".repeat(256)), None);
                writers.extend(requests::connect_with(&[*node], 1, &request).await?);
            }
            measure_for(writers, duration).await
        };
        let mut quiet = writes(duration / 4).await?;
        let terms = terms(&cluster).await?;

        let callers = [("/cpu", self.cpu_callers), ("/local_program", self.program_callers)];
        let targets = nodes.clone();
        let background = std::thread::Builder::new().spawn(move || saturate(&targets, &callers, duration))?;
        let loaded = writes(duration).await?;
        let computed = background.join().map_err(|_| anyhow!("the compute load panicked"))??.rate();
        let after = self::terms(&cluster).await?;
        quiet.add(&writes(duration / 4).await?);

        let line = |seen: &Window| {
            format!(
                "{:.0}/s, p50 {:.2} ms, p99 {:.2} ms, max {:.1} ms",
                seen.rate(),
                seen.quantile_ms(0.5),
                seen.quantile_ms(0.99),
                seen.quantile_ms(1.0)
            )
        };
        println!("yield    writes alone: {}", line(&quiet));
        println!("yield    writes under {computed:.0} compute answers/s: {}", line(&loaded));
        println!(
            "yield    p99 {:.2} times (wanted: 3), terms {terms:?} before and {after:?} after (wanted: the same)",
            loaded.quantile_ms(0.99) / quiet.quantile_ms(0.99)
        );
        Ok(())
    }
}

async fn terms(cluster: &Cluster) -> Result<Vec<u64>> {
    let mut terms = Vec::new();
    for node in cluster.nodes() {
        terms.push(node.client.metric("hearth_raft_term").await?);
    }
    Ok(terms)
}

fn percent(part: f64, whole: f64) -> f64 {
    part / whole * 100.0
}

async fn getters(nodes: &[SocketAddr], per_node: usize, path: &str) -> Result<Vec<Prepared>> {
    requests::connect_with(nodes, nodes.len() * per_node, &Request::new(get(path), None)).await
}

async fn measure_for(clients: Vec<Prepared>, duration: Duration) -> Result<Window> {
    let mut load = Load::start_without_timeout(clients);
    load.run_for(WARMUP).await.ensure_no_errors()?;
    tokio::time::sleep(duration).await;
    load.finish().await?.ensure_no_errors()
}

/// Sends `total` requests, without a warm-up.
async fn measure_burst(clients: Vec<Prepared>, total: u64) -> Result<Window> {
    let sent = Arc::default();
    let clients = clients.into_iter().map(|client| BurstClient { client, sent: Arc::clone(&sent), total });
    let mut load = Load::start_without_timeout(clients.collect());
    load.join().await?;
    load.take().ensure_no_errors()
}

struct BurstClient {
    client: Prepared,
    /// Shared by all clients of the burst.
    sent: Arc<AtomicU64>,
    total: u64,
}

impl Requester for BurstClient {
    async fn ready(&mut self, due: Instant) -> Option<Instant> {
        (self.sent.fetch_add(1, Ordering::Relaxed) < self.total).then_some(due)
    }

    async fn ask(&mut self, operation: usize, key: u32) -> Result<(), String> {
        self.client.ask(operation, key).await
    }
}

/// Requests each path with the given number of connections per node. These clients stand in for other machines, so on
/// Linux the calling thread permanently drops to idle priority.
fn saturate(nodes: &[SocketAddr], callers: &[(&str, usize)], duration: Duration) -> Result<Window> {
    hearth_testing::sys::set_idle_priority()?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let mut clients = Vec::new();
        for (path, per_node) in callers {
            clients.extend(getters(nodes, *per_node, path).await?);
        }
        let load = Load::start_without_timeout(clients);
        tokio::time::sleep(WARMUP + duration).await;
        let mut window = load.finish().await?;
        // Saturated nodes are expected to shed load.
        window.results.errors.retain(|reason, _| !reason.starts_with("status 429"));
        window.ensure_no_errors()
    })
}

const OS_SYSTEM_SCRIPT: &str = "
import os, sys, time
begun, runs = time.time(), 0
while time.time() - begun < float(sys.argv[1]):
    os.system(sys.argv[2])
    runs += 1
print(runs / (time.time() - begun))
";

/// Runs per second with the method of the service that Hearth replaced: `os.system` on one Python thread.
async fn os_system_rate(program: &Path, lock: &Path, window: Duration) -> Result<f64> {
    let output = tokio::process::Command::new("python3")
        .args(["-c", OS_SYSTEM_SCRIPT, &window.as_secs_f64().to_string()])
        .arg(format!("{} {}", program.display(), lock.display()))
        .output()
        .await
        .context("run python3")?;
    ensure!(output.status.success(), "python3 ended with {}", output.status);
    String::from_utf8_lossy(&output.stdout).trim().parse().context("a number from python3")
}
