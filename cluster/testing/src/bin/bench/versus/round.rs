//! Measurement of one system during one window.

use std::fmt;
use std::time::{Duration, Instant};

use anyhow::Result;
use hearth_testing::load::Load;
use tokio::time::sleep;

use super::cpu::CpuUsage;
use super::options::{Arguments, System};
use super::target::TargetCluster;
use crate::requests::Operation;

/// Maximum total CPU usage of idle servers: enough for heartbeats, but not for a checkpoint.
const IDLE_CORES_MAX: f64 = 0.15;
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(50);
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The results for one system during one window.
#[derive(Clone, Debug)]
pub struct Round {
    /// Operation that was measured.
    pub operation: Operation,
    /// Number of connections.
    pub connections: u32,
    /// System under test.
    pub system: System,
    /// Round number, starting at 1.
    pub number: u32,
    /// Number of successful requests.
    pub operations: u64,
    /// Number of failed requests.
    pub errors: u64,
    /// Description of the first error.
    pub first_error: Option<String>,
    /// Measured values, in the order of [`METRICS`].
    pub metrics: [f64; METRICS.len()],
    /// Cores used by the idle servers.
    pub idle_servers_cores: f64,
    /// Cores used by unrelated processes.
    pub unrelated_cores: f64,
    /// Utilization of the client's single thread.
    pub client_utilization: f64,
    /// Whether the leader changed during the round.
    pub leader_changed: bool,
}

/// The metrics of a round: table heading and number of decimals.
pub const METRICS: [(&str, usize); 6] = [
    ("op/s", 0),
    ("p50 ms", 3),
    ("p99 ms", 3),
    ("p99.9 ms", 3),
    ("server CPU µs/op", 1),
    ("client CPU µs/op", 1),
];

impl Round {
    /// Applies load to `target`, which is one of `all`, while the other clusters stay idle. Failed
    /// requests are counted and do not fail the round.
    pub async fn measure(
        arguments: &Arguments,
        operation: Operation,
        connections: u32,
        number: u32,
        target: &TargetCluster,
        all: &[TargetCluster],
    ) -> Result<Self> {
        wait_idle(|| all.iter().map(TargetCluster::cpu_time).sum()).await?;
        let leader = target.leader().await?;
        let clients = target.connect(operation, connections).await?;
        let mut load = Load::start(clients, arguments.keys);
        load.run_for(arguments.warmup).await;
        let before = CpuUsage::sample(target, all)?;
        sleep(arguments.seconds).await;
        let usage = CpuUsage::sample(target, all)? - before;
        let window = load.finish().await?;
        Ok(Self {
            operation,
            connections,
            system: target.system,
            number,
            operations: window.results.successes(),
            errors: window.results.failures(),
            first_error: window.results.errors.keys().next().cloned(),
            metrics: [
                window.rate(),
                window.quantile_ms(0.5),
                window.quantile_ms(0.99),
                window.quantile_ms(0.999),
                window.cpu_per_success_us(usage.loaded_servers),
                window.cpu_per_success_us(usage.client),
            ],
            idle_servers_cores: usage.idle_servers.div_duration_f64(window.elapsed),
            unrelated_cores: usage.unrelated().div_duration_f64(window.elapsed),
            client_utilization: usage.client.div_duration_f64(window.elapsed),
            leader_changed: target.leader().await? != leader,
        })
    }
}

impl fmt::Display for Round {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { operation, connections, system, number, errors, .. } = self;
        write!(out, "{operation:<9} {connections:>4} conn, round {number}, {system:<6}")?;
        for ((name, decimals), value) in METRICS.iter().zip(self.metrics) {
            write!(out, "  {value:.decimals$} {name}")?;
        }
        if *errors > 0 { write!(out, "  {errors} errors") } else { Ok(()) }
    }
}

/// Waits for background work from the previous round to finish. On timeout, prints a warning and
/// continues.
pub async fn wait_idle(cpu_time: impl Fn() -> Result<Duration>) -> Result<()> {
    let deadline = Instant::now() + IDLE_TIMEOUT;
    loop {
        let (start, before) = (Instant::now(), cpu_time()?);
        sleep(IDLE_POLL_INTERVAL).await;
        let cores = cpu_time()?.saturating_sub(before).div_duration_f64(start.elapsed());
        if cores <= IDLE_CORES_MAX {
            return Ok(());
        }
        if Instant::now() >= deadline {
            eprintln!("warning: the servers still use {cores:.2} cores without load");
            return Ok(());
        }
    }
}
