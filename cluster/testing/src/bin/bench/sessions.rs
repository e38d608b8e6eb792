//! `bench sessions`: measures the cost of keeping many sessions alive and its effect on write
//! throughput.
//!
//! Sessions are renewed through all three nodes, three times per TTL, as real clients do. The
//! benchmark alternates between running with and without the sessions, and reports the leader's CPU
//! usage and the closed-loop write throughput. `versus --only keep-alive` compares a single renewal
//! with that of an etcd lease.
//!
//! Known limitations: the nodes and all clients share this machine's CPUs. Each client has many
//! sessions, so connections cost less than they would in practice.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use hearth_testing::load::Load;
use hearth_testing::wait;
use hearth_workload::load::Requester;
use hearth_workload::load::http1::Connection;
use hearth_workload::load::request::{PreparedRequester, Request};
use serde_json::json;
use tokio::task::JoinSet;

use crate::output::median;
use crate::requests;
use crate::setup::{self, ServerArguments};

/// Number of connections per node used to renew the sessions.
const CONNECTIONS_PER_NODE: usize = 64;
/// Number of renewals per TTL.
const RENEWALS_PER_TTL: u32 = 3;
/// Maximum time to wait for the sessions to expire.
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(60);
/// Target for the CPU usage that sessions add on the leader, in percent of one core.
const CORE_PERCENT_MAX: f64 = 5.0;
/// Target for the write throughput with sessions, as a fraction of that without.
const WRITE_RATIO_MIN: f64 = 0.9;

/// Measure the CPU cost of session keepalives and their effect on write throughput.
#[derive(clap::Args)]
pub struct Arguments {
    /// Number of sessions.
    #[arg(long, default_value_t = 10_000)]
    sessions: usize,
    /// Session TTL, in seconds.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(3..=3600))]
    ttl: u64,
    /// Duration of each measurement, in seconds.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
    /// Number of rounds, each measured with and without sessions.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    #[command(flatten)]
    servers: ServerArguments,
}

pub async fn run(arguments: Arguments) -> Result<()> {
    let mut cluster = arguments.servers.start(3, &[]).await?;
    setup::print_machine()?;
    let window = Duration::from_secs(arguments.seconds);
    let leader = cluster.leader().await?;
    let nodes = setup::client_addresses(&cluster);

    let (mut without_sessions, mut with_sessions, mut cpu_overhead) =
        (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..arguments.rounds {
        without_sessions.push(requests::measure_puts(&nodes, 256, window).await?.rate());
        let idle = setup::cpu_percent(cluster.node(leader).process()?, window).await?;
        let clients = open_sessions(&nodes, &arguments).await?;
        let expected: f64 = clients
            .iter()
            .map(|client| client.interval.as_secs_f64().recip())
            .sum();
        let mut renewals = Load::start(clients, 1);
        cpu_overhead
            .push(setup::cpu_percent(cluster.node(leader).process()?, window).await? - idle);
        with_sessions.push(requests::measure_puts(&nodes, 256, window).await?.rate());
        let rate = renewals.take_window().ensure_no_errors()?.rate();
        drop(renewals);
        println!("{rate:.0} renewals/s, expected {expected:.0}");
        ensure!(
            rate > expected * 0.9,
            "less than 90 % of the renewals were sent. Reduce --sessions"
        );
        // Session expiries are writes and would distort the next round.
        wait::until(EXPIRY_TIMEOUT, "all sessions have expired", async || {
            let remaining = cluster
                .node(leader)
                .client
                .get_json("v1/sessions?limit=1")
                .await;
            let remaining = remaining.map_err(|error| format!("{error:#}"))?;
            if remaining["items"] == json!([]) {
                Ok(())
            } else {
                Err(remaining.to_string())
            }
        })
        .await?;
        ensure!(
            cluster.leader().await? == leader,
            "the leader changed. Run the benchmark again"
        );
    }
    let (without_sessions, with_sessions, cpu_overhead) = (
        median(without_sessions),
        median(with_sessions),
        median(cpu_overhead),
    );
    println!(
        "{} sessions with a TTL of {} s use {cpu_overhead:.1} % of a core on the leader; target: \
         at most {CORE_PERCENT_MAX}",
        arguments.sessions, arguments.ttl
    );
    println!(
        "writes: {without_sessions:.0}/s without sessions, {with_sessions:.0}/s with sessions: \
         ratio {:.2}; target: at least {WRITE_RATIO_MIN}",
        with_sessions / without_sessions
    );
    Ok(())
}

async fn open_sessions(
    nodes: &[SocketAddr],
    arguments: &Arguments,
) -> Result<Vec<KeepaliveClient>> {
    let ttl = Duration::from_secs(arguments.ttl);
    let connections = CONNECTIONS_PER_NODE * nodes.len();
    let per_connection = arguments.sessions.div_ceil(connections);
    ensure!(per_connection > 0, "--sessions must be at least 1");
    let interval = ttl / RENEWALS_PER_TTL / u32::try_from(per_connection)?;
    let mut tasks = JoinSet::new();
    for address in nodes.iter().copied().cycle().take(connections) {
        tasks.spawn(async move {
            let mut client = PreparedRequester {
                connection: Connection::open(address).await?,
                requests: Vec::new(),
            };
            for _ in 0..per_connection {
                let session = requests::open_session(&mut client.connection, ttl).await?;
                client
                    .requests
                    .push(Request::new(requests::encode_keep_alive(session), None));
            }
            Ok(KeepaliveClient {
                client,
                interval,
                due: None,
                sent: 0,
            })
        });
    }
    tasks.join_all().await.into_iter().collect()
}

/// Renews its sessions round-robin, one per `interval`.
struct KeepaliveClient {
    client: PreparedRequester,
    interval: Duration,
    /// Scheduled time of the latest renewal.
    due: Option<Instant>,
    sent: usize,
}

impl Requester for KeepaliveClient {
    async fn ready(&mut self, now: Instant) -> Option<Instant> {
        let due = *self
            .due
            .insert(self.due.map_or(now, |last| last + self.interval));
        tokio::time::sleep_until(due.into()).await;
        Some(due)
    }

    async fn send_request(&mut self, _: usize, key: u32) -> Result<(), String> {
        let session = self.sent % self.client.requests.len();
        self.sent += 1;
        self.client.send_request(session, key).await
    }
}
