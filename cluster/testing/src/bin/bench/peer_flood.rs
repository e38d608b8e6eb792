//! `bench peer-flood`: write throughput while unauthenticated connections flood the peer ports.
//!
//! Three nodes share a peer secret. Windows with and without the flood alternate. Each flooding
//! connection sends nothing, a truncated TLS ClientHello, or garbage. In the last window a follower
//! is killed and must rejoin.
//!
//! Fails if median throughput drops below 90 %, if there is an election, or if the follower does
//! not rejoin.
//!
//! Known limitation: the flood shares the CPUs with the nodes, so its own cost counts as lost
//! throughput.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use hearth_testing::load::Load;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::output::median;
use crate::requests::{self, Operation};
use crate::setup::{self, ServerArguments};

/// Bytes that the flooding connections send.
const PAYLOADS: [&[u8]; 3] = [b"", &[0x16, 3, 1, 0x40, 0], &[0xff; 100]];
/// Minimum throughput during the flood, relative to the baseline.
const THROUGHPUT_RATIO_MIN: f64 = 0.9;
const WARMUP: Duration = Duration::from_secs(2);

/// Measure write throughput while unauthenticated connections flood the peer ports.
#[derive(clap::Args)]
pub struct Arguments {
    /// Number of unauthenticated connections.
    #[arg(long, default_value_t = 10_000)]
    connections: usize,
    /// Seconds to wait before reconnecting after a node closes a connection.
    #[arg(long, default_value_t = 10)]
    reconnect_seconds: u64,
    /// Duration of each measurement, in seconds.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// Number of rounds, each measured with and without the flood.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    rounds: u32,
    #[command(flatten)]
    servers: ServerArguments,
}

pub async fn run(arguments: Arguments) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let flag = setup::peer_secret_flag(directory.path())?;
    let mut cluster = arguments.servers.start(3, &[&flag]).await?;
    setup::print_machine()?;
    let leader = cluster.leader().await?;
    let term = cluster
        .node(leader)
        .client
        .metric("hearth_raft_term")
        .await?;
    let nodes = setup::client_addresses(&cluster);
    let peers: Vec<SocketAddr> = cluster.nodes().iter().map(|node| node.peer).collect();
    let (window, reconnect_delay) = (
        Duration::from_secs(arguments.seconds),
        Duration::from_secs(arguments.reconnect_seconds),
    );

    let mut load = Load::start(
        requests::connect(&nodes, 64, Operation::Put, 256).await?,
        100_000,
    );
    load.run_for(WARMUP).await;
    let (mut baseline, mut flooded) = (Vec::new(), Vec::new());
    for round in 1..=arguments.rounds {
        baseline.push(load.run_for(window).await.rate());
        let mut flood = JoinSet::new();
        for (number, peer) in (0..arguments.connections).zip(peers.iter().cycle()) {
            flood.spawn(hold_connection(
                *peer,
                PAYLOADS[number % PAYLOADS.len()],
                reconnect_delay,
            ));
        }
        load.run_for(WARMUP).await;
        flooded.push(load.run_for(window).await.rate());
        println!(
            "round {round}: {:.0} writes/s without the flood, {:.0} during the flood",
            baseline[baseline.len() - 1],
            flooded[flooded.len() - 1]
        );
        if round == arguments.rounds {
            let current_term = cluster
                .node(leader)
                .client
                .metric("hearth_raft_term")
                .await?;
            ensure!(
                current_term == term,
                "{} elections during the flood",
                current_term - term
            );
            let (follower, started) = ((leader + 1) % nodes.len(), Instant::now());
            cluster.kill(follower)?;
            cluster
                .restart(follower)
                .await
                .context("restart a follower during the flood")?;
            println!(
                "the killed follower rejoined after {:.1?}",
                started.elapsed()
            );
        }
    }
    let (baseline, flooded) = (median(baseline), median(flooded));
    println!(
        "{baseline:.0} writes/s without the flood, {flooded:.0} with {} flooding connections: \
         ratio {:.2}",
        arguments.connections,
        flooded / baseline
    );
    ensure!(
        flooded >= THROUGHPUT_RATIO_MIN * baseline,
        "throughput during the flood is below {:.0} % of the baseline",
        THROUGHPUT_RATIO_MIN * 100.0
    );
    Ok(())
}

/// Holds a connection to `peer` open, and reconnects after a delay whenever it is closed.
async fn hold_connection(peer: SocketAddr, payload: &[u8], reconnect_delay: Duration) {
    loop {
        let mut connected = TcpStream::connect(peer).await;
        if let Ok(stream) = &mut connected {
            let mut buffer = [0; 256];
            // Discard the response and ignore errors.
            if stream.write_all(payload).await.is_ok() {
                while stream.read(&mut buffer).await.is_ok_and(|read| read > 0) {}
            }
        }
        tokio::time::sleep(reconnect_delay).await;
        drop(connected);
    }
}
