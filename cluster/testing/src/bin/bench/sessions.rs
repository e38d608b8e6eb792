//! `bench sessions`: what it takes to keep many sessions alive, and what is left for writes.
//!
//! Three nodes; the sessions are renewed through all of them, each three times in its time to live, as clients do it. Printed are the
//! processor time of the leader with them and without, and writes in a closed loop with them and without, in turns. `versus --only
//! keep-alive` compares one renewal with that of a lease of etcd's.
//!
//! Known shortcomings: the nodes and all their clients share this machine's processors. A client has many sessions here, so
//! that connections cost less than they would.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use hearth_cli::load::Requester;
use hearth_cli::load::http1::Connection;
use hearth_cli::load::request::{Prepared, Request};
use hearth_testing::load::Load;
use hearth_testing::wait;
use serde_json::json;
use tokio::task::JoinSet;

use crate::output::median;
use crate::requests;
use crate::setup::{self, ServerArguments};

/// Connections to each node, over which all sessions are renewed.
const CONNECTIONS: usize = 64;
/// A session is renewed so often in its time to live.
const RENEWALS: u32 = 3;
/// How long sessions may take to end, besides their time to live.
const BOUND: Duration = Duration::from_secs(60);
/// Target for what the sessions take of a core on the leader, in percent.
const CORE_PERCENT_MAX: f64 = 5.0;
/// Target for the writes beside them, in times of those without.
const WRITES_MIN: f64 = 0.9;

/// Measure the CPU cost of session keepalives and their effect on write throughput.
#[derive(clap::Args)]
pub struct Arguments {
    /// Number of sessions.
    #[arg(long, default_value_t = 10_000)]
    sessions: usize,
    /// Session time to live, in seconds.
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
    let nodes = setup::addresses(&cluster);

    let (mut writes, mut beside, mut taken) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..arguments.rounds {
        writes.push(requests::measure_puts(&nodes, 256, window).await?.rate());
        let idle = setup::cpu_percent(cluster.node(leader).process()?, window).await?;
        let clients = open_sessions(&nodes, &arguments).await?;
        let expected: f64 = clients.iter().map(|client| client.interval.as_secs_f64().recip()).sum();
        let mut renewals = Load::start(clients, 1);
        taken.push(setup::cpu_percent(cluster.node(leader).process()?, window).await? - idle);
        beside.push(requests::measure_puts(&nodes, 256, window).await?.rate());
        let rate = renewals.take().ensure_no_errors()?.rate();
        drop(renewals);
        println!("{rate:.0} renewals a second of {expected:.0}");
        ensure!(rate > expected * 0.9, "less than 90 % of the renewals were sent. Reduce --sessions");
        // Their ends are writes.
        wait::until(BOUND, "all sessions have ended", async || {
            let left = cluster.node(leader).client.get_json("v1/sessions?limit=1").await;
            let left = left.map_err(|error| format!("{error:#}"))?;
            if left["items"] == json!([]) { Ok(()) } else { Err(left.to_string()) }
        })
        .await?;
        ensure!(cluster.leader().await? == leader, "another node leads: measure again");
    }
    let (writes, beside, taken) = (median(writes), median(beside), median(taken));
    println!(
        "{} sessions of {} s take {taken:.1} % of a core on the leader; target at most {CORE_PERCENT_MAX}",
        arguments.sessions, arguments.ttl
    );
    println!(
        "writes: {writes:.0}/s without them, {beside:.0}/s beside them: {:.2} times; target at least {WRITES_MIN}",
        beside / writes
    );
    Ok(())
}

async fn open_sessions(nodes: &[SocketAddr], arguments: &Arguments) -> Result<Vec<KeepaliveClient>> {
    let ttl = Duration::from_secs(arguments.ttl);
    let connections = CONNECTIONS * nodes.len();
    let each = arguments.sessions.div_ceil(connections);
    ensure!(each > 0, "--sessions must be at least 1");
    let interval = ttl / RENEWALS / u32::try_from(each)?;
    let mut opening = JoinSet::new();
    for address in nodes.iter().copied().cycle().take(connections) {
        opening.spawn(async move {
            let mut client = Prepared { connection: Connection::open(address).await?, requests: Vec::new() };
            for _ in 0..each {
                let session = requests::open_session(&mut client.connection, ttl).await?;
                client.requests.push(Request::new(requests::keep_alive(session), None));
            }
            Ok(KeepaliveClient { client, interval, due: None, sent: 0 })
        });
    }
    opening.join_all().await.into_iter().collect()
}

/// Renews its sessions round-robin, one per `interval`.
struct KeepaliveClient {
    client: Prepared,
    interval: Duration,
    /// Scheduled time of the latest renewal.
    due: Option<Instant>,
    sent: usize,
}

impl Requester for KeepaliveClient {
    async fn ready(&mut self, now: Instant) -> Option<Instant> {
        let due = *self.due.insert(self.due.map_or(now, |last| last + self.interval));
        tokio::time::sleep_until(due.into()).await;
        Some(due)
    }

    async fn ask(&mut self, _: usize, key: u32) -> Result<(), String> {
        let session = self.sent % self.client.requests.len();
        self.sent += 1;
        self.client.ask(session, key).await
    }
}
