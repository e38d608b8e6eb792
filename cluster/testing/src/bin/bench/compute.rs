//! `bench compute`: throughput of the compute endpoints and their impact on the store.
//!
//! Scenarios and their targets:
//! - `cpu`: `/cpu` without a pool reaches 70 % of the throughput of the no-op route `/livez`.
//! - `burst`: 10,000 `/cpu` requests to a full pool reach 95 % of the throughput of `/livez`.
//! - `program`: `/local_program` without a pool reaches 3 times the throughput of `os.system` on
//!   one Python thread.
//! - `slow`: 200 concurrent `/local_program` requests without the lock file complete within 3.5 s.
//! - `yield`: saturating all three nodes with compute for a minute causes no election, and the p99
//!   of writes is at most 3 times the baseline.
//!
//! Every load is a closed loop of N connections with one request in flight each. The two sides of a
//! comparison alternate in each round and the median is reported, so that background activity on
//! the machine affects both equally.
//!
//! Known limitation: clients and servers share the CPUs. In `yield`, the threads that generate
//! compute load run at idle priority because they stand in for other machines. The writer threads
//! run at normal priority.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use clap::ValueEnum;
use hearth_testing::cluster::options::local_program_lock_flag;
use hearth_testing::load::{Load, Window};
use hearth_testing::{binary, wait};
use hearth_workload::load::Requester;
use hearth_workload::load::http1::{get, put};
use hearth_workload::load::request::{PreparedRequester, Request};
use tempfile::NamedTempFile;

use crate::output::median;
use crate::requests;
use crate::setup::{self, ServerArguments};

/// A route that does no work.
const NOOP_ROUTE: &str = "/livez";
/// Number of requests in a burst.
const BURST_REQUESTS: u64 = 10_000;
/// Number of concurrent requests in the `slow` scenario.
const SLOW_CALLS: usize = 200;
/// Maximum time for a pool to fill.
const FILL_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of writer connections in the `yield` scenario.
const WRITERS: usize = 6;
const WARMUP: Duration = Duration::from_millis(500);

/// Measure /cpu and /local_program, and their effect on writes.
#[derive(clap::Args)]
pub struct Arguments {
    /// Scenarios to run, in order.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "cpu,burst,program,slow,yield")]
    only: Vec<Scenario>,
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
enum Scenario {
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
    for scenario in &arguments.only {
        match scenario {
            Scenario::Cpu => arguments.run_cpu_scenario().await?,
            Scenario::Burst => arguments.run_burst_scenario().await?,
            Scenario::Program => arguments.run_program_scenario().await?,
            Scenario::Slow => arguments.run_slow_scenario().await?,
            Scenario::Yield => arguments.writes_under_load().await?,
        }
    }
    Ok(())
}

impl Arguments {
    /// Measures the requests per second for `path` over one window.
    async fn measure_rate(&self, address: SocketAddr, path: &str) -> Result<f64> {
        let clients = connect_get_clients(&[address], self.connections as usize, path).await?;
        Ok(measure_for(clients, Duration::from_secs(self.seconds)).await?.rate())
    }

    /// Measures the requests per second for `path` during one burst.
    async fn burst_rate(&self, address: SocketAddr, path: &str) -> Result<f64> {
        Ok(measure_burst(
            connect_get_clients(&[address], self.connections as usize, path).await?,
            BURST_REQUESTS,
        )
        .await?
        .rate())
    }

    /// Compares `/cpu` without a pool with the no-op route.
    async fn run_cpu_scenario(&self) -> Result<()> {
        let cluster = self
            .servers
            .start(1, &["--compute-cpu-pool=0", "--compute-local-program-pool=0"])
            .await?;
        let address = cluster.node(0).http;
        let (mut noop, mut cpu) = (Vec::new(), Vec::new());
        for _ in 0..self.rounds {
            noop.push(self.measure_rate(address, NOOP_ROUTE).await?);
            cpu.push(self.measure_rate(address, "/cpu").await?);
        }
        let sums_per_second = self.measure_rate(address, "/cpu?count=100").await? * 100.0;
        let (noop, cpu) = (median(noop), median(cpu));
        println!(
            "cpu      {NOOP_ROUTE} {noop:.0}/s, /cpu live {cpu:.0}/s: {:.1} % (target: 70)",
            percent(cpu, noop)
        );
        println!("cpu      /cpu?count=100: {sums_per_second:.0} sums/s");
        Ok(())
    }

    /// Compares a burst served from the pool with a burst to the no-op route.
    async fn run_burst_scenario(&self) -> Result<()> {
        let cluster = self.servers.start(1, &["--compute-local-program-pool=0"]).await?;
        let node = cluster.node(0);
        let ready_metric = "hearth_compute_pool_ready";
        let pool_hits = "hearth_compute_source_total{endpoint=\"cpu\",source=\"pool\",node=\"n1\"}";
        let (mut noop, mut burst, mut from_pool) = (Vec::new(), Vec::new(), 0);
        for _ in 0..self.rounds * 3 {
            wait::until(FILL_TIMEOUT, "the pool is full", async || {
                let results = node.client.metric(ready_metric).await?;
                ensure!(results >= BURST_REQUESTS, "{results} ready");
                Ok(())
            })
            .await?;
            noop.push(self.burst_rate(node.http, NOOP_ROUTE).await?);
            let before = node.client.metric(pool_hits).await.unwrap_or(0);
            burst.push(self.burst_rate(node.http, "/cpu").await?);
            from_pool += node.client.metric(pool_hits).await.unwrap_or(0) - before;
        }
        let (noop, burst) = (median(noop), median(burst));
        let share = from_pool as f64 / (BURST_REQUESTS * u64::from(self.rounds * 3)) as f64 * 100.0;
        println!(
            "burst    {BURST_REQUESTS} requests: {NOOP_ROUTE} {noop:.0}/s, /cpu {burst:.0}/s: \
             {:.1} % (target: 95), {share:.1} % from the pool",
            percent(burst, noop)
        );
        Ok(())
    }

    /// Compares `/local_program` without a pool with `os.system`.
    async fn run_program_scenario(&self) -> Result<()> {
        let lock = NamedTempFile::new().context("create a lock file")?;
        let lock_env_flag = local_program_lock_flag(lock.path());
        let cluster = self
            .servers
            .start(1, &[&lock_env_flag, "--compute-local-program-pool=0", "--compute-cpu-pool=0"])
            .await?;
        let program = binary::hearthd()?.with_file_name("very_important_value");
        let (mut os_system, mut hearth) = (Vec::new(), Vec::new());
        for _ in 0..self.rounds {
            os_system.push(
                os_system_rate(&program, lock.path(), Duration::from_secs(self.seconds)).await?,
            );
            hearth.push(self.measure_rate(cluster.node(0).http, "/local_program").await?);
        }
        let (os_system, hearth) = (median(os_system), median(hearth));
        println!(
            "program  os.system {os_system:.0}/s, /local_program live {hearth:.0}/s: {:.2} times \
             (target: 3), {:.2} times 480/s",
            hearth / os_system,
            hearth / 480.0
        );
        Ok(())
    }

    /// Runs many slow programs concurrently.
    async fn run_slow_scenario(&self) -> Result<()> {
        let directory = tempfile::tempdir().context("create a temporary directory")?;
        let missing = directory.path().join("lock");
        let lock_env_flag = local_program_lock_flag(&missing);
        let cluster =
            self.servers.start(1, &[&lock_env_flag, "--compute-local-program-pool=0"]).await?;
        let address = cluster.node(0).http;
        let started = Instant::now();
        let slow = measure_burst(
            connect_get_clients(&[address], SLOW_CALLS, "/local_program").await?,
            SLOW_CALLS as u64,
        );
        let noop = measure_for(
            connect_get_clients(&[address], 4, NOOP_ROUTE).await?,
            Duration::from_millis(2500),
        );
        let (slow, noop) = tokio::try_join!(slow, noop)?;
        println!(
            "slow     {SLOW_CALLS} requests without the lock file: slowest {:.3} s (target: 3.5), \
             total {:.3} s; concurrent {NOOP_ROUTE} p99 {:.2} ms",
            slow.quantile_ms(1.0) / 1000.0,
            started.elapsed().as_secs_f64(),
            noop.quantile_ms(0.99)
        );
        Ok(())
    }

    /// Measures writes with and without a saturating compute load.
    async fn writes_under_load(&self) -> Result<()> {
        let lock = NamedTempFile::new().context("create a lock file")?;
        let lock_env_flag = local_program_lock_flag(lock.path());
        let mut cluster = self.servers.start(3, &[&lock_env_flag]).await?;
        cluster.leader().await?;
        let (nodes, duration) =
            (setup::client_addresses(&cluster), Duration::from_secs(self.yield_seconds));
        let writes = async |duration| {
            let mut writers = Vec::new();
            for (i, node) in (0..WRITERS).zip(nodes.iter().cycle()) {
                let request =
                    Request::new(put(&format!("/v1/kv/yield{i}"), &"v".repeat(256)), None);
                writers.extend(requests::connect_with(&[*node], 1, &request).await?);
            }
            measure_for(writers, duration).await
        };
        let mut baseline = writes(duration / 4).await?;
        let terms = cluster.terms().await?;

        let callers = [("/cpu", self.cpu_callers), ("/local_program", self.program_callers)];
        let targets = nodes.clone();
        let background =
            std::thread::Builder::new().spawn(move || saturate(&targets, &callers, duration))?;
        let loaded = writes(duration).await?;
        let compute_rate =
            background.join().map_err(|_| anyhow!("the compute load panicked"))??.rate();
        let terms_after = cluster.terms().await?;
        baseline.add(&writes(duration / 4).await?);

        let line = |window: &Window| {
            format!(
                "{:.0}/s, p50 {:.2} ms, p99 {:.2} ms, max {:.1} ms",
                window.rate(),
                window.quantile_ms(0.5),
                window.quantile_ms(0.99),
                window.quantile_ms(1.0)
            )
        };
        println!("yield    writes alone: {}", line(&baseline));
        println!("yield    writes under {compute_rate:.0} compute responses/s: {}", line(&loaded));
        println!(
            "yield    p99 ratio {:.2} (target: 3), terms {terms:?} before and {terms_after:?} \
             after (target: unchanged)",
            loaded.quantile_ms(0.99) / baseline.quantile_ms(0.99)
        );
        Ok(())
    }
}

fn percent(part: f64, total: f64) -> f64 {
    part / total * 100.0
}

async fn connect_get_clients(
    nodes: &[SocketAddr],
    per_node: usize,
    path: &str,
) -> Result<Vec<PreparedRequester>> {
    requests::connect_with(nodes, nodes.len() * per_node, &Request::new(get(path), None)).await
}

async fn measure_for(clients: Vec<PreparedRequester>, duration: Duration) -> Result<Window> {
    let mut load = Load::start_without_timeout(clients);
    load.run_for(WARMUP).await.ensure_no_errors()?;
    tokio::time::sleep(duration).await;
    load.finish().await?.ensure_no_errors()
}

/// Sends `total` requests, without a warm-up.
async fn measure_burst(clients: Vec<PreparedRequester>, total: u64) -> Result<Window> {
    let sent = Arc::default();
    let clients =
        clients.into_iter().map(|client| BurstClient { client, sent: Arc::clone(&sent), total });
    let mut load = Load::start_without_timeout(clients.collect());
    load.join().await?;
    load.take_window().ensure_no_errors()
}

struct BurstClient {
    client: PreparedRequester,
    /// Shared by all clients of the burst.
    sent: Arc<AtomicU64>,
    total: u64,
}

impl Requester for BurstClient {
    async fn ready(&mut self, due: Instant) -> Option<Instant> {
        (self.sent.fetch_add(1, Ordering::Relaxed) < self.total).then_some(due)
    }

    async fn send_request(&mut self, operation: usize, key: u32) -> Result<(), String> {
        self.client.send_request(operation, key).await
    }
}

/// Requests each path with the given number of connections per node. These clients stand in for
/// other machines, so on Linux the calling thread permanently drops to idle priority.
fn saturate(nodes: &[SocketAddr], callers: &[(&str, usize)], duration: Duration) -> Result<Window> {
    hearth_testing::sys::set_idle_priority()?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let mut clients = Vec::new();
        for (path, per_node) in callers {
            clients.extend(connect_get_clients(nodes, *per_node, path).await?);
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
started, runs = time.time(), 0
while time.time() - started < float(sys.argv[1]):
    os.system(sys.argv[2])
    runs += 1
print(runs / (time.time() - started))
";

/// Measures the runs per second of the approach used by the service that Hearth replaced:
/// `os.system` on one Python thread.
async fn os_system_rate(program: &Path, lock: &Path, window: Duration) -> Result<f64> {
    let output = tokio::process::Command::new("python3")
        .args(["-c", OS_SYSTEM_SCRIPT, &window.as_secs_f64().to_string()])
        .arg(format!("{} {}", program.display(), lock.display()))
        .output()
        .await
        .context("run python3")?;
    ensure!(output.status.success(), "python3 failed with {}", output.status);
    String::from_utf8_lossy(&output.stdout).trim().parse().context("parse the output of python3")
}
