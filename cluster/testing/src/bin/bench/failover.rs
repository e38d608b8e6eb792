//! `bench failover`: measures how long writes are unavailable after the leader is killed under
//! load, and checks that no acknowledged write is lost.
//!
//! Writers on every node record the outcome of each write. Each round kills the leader with SIGKILL
//! at a random time and immediately sends a probe write to both survivors. It reports the time
//! until the first and until both acknowledge. The killed node is then restarted. At the end, every
//! node is checked against all write histories: each acknowledged write must be present exactly
//! once, and no rejected write may be present.

use std::time::{Duration, Instant};

use anyhow::Result;
use hearth_testing::http::Outcome;
use hearth_testing::seed;
use hearth_testing::workload::{Workload, WriteHistory, put_until_acknowledged};
use rand::RngExt;

use crate::output;
use crate::setup::{self, ServerArguments};

/// Maximum time that a round waits for writes.
const WRITES_TIMEOUT: Duration = Duration::from_secs(60);
/// Minimum number of writes per node between two kills.
const WRITES_BETWEEN_KILLS: u64 = 200;
/// Maximum random delay before a kill, in milliseconds.
const PAUSE_MS_MAX: u64 = 500;

/// Measure how long writes are unavailable after the leader is killed.
#[derive(clap::Args)]
pub struct Arguments {
    /// Number of times to kill the leader.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Number of writers per node.
    #[arg(long, default_value_t = 4)]
    writers: usize,
    #[command(flatten)]
    servers: ServerArguments,
}

pub async fn run(arguments: Arguments) -> Result<()> {
    let mut cluster = arguments.servers.start(3, &[]).await?;
    setup::print_machine()?;
    let clients = cluster.clients();

    let mut table = output::table(0, ["round", "first write, ms", "at both nodes, ms", "term"]);
    let mut recovery_times = Vec::new();
    let mut write_histories: Vec<WriteHistory> = Vec::new();
    for round in 1..=arguments.rounds {
        let writes = Workload::start(&clients, arguments.writers, &format!("failover-{round}"));
        writes.wait_acknowledged(&[0, 1, 2], WRITES_BETWEEN_KILLS).await?;
        let pause = seed::rng(u64::from(round)).random_range(0..PAUSE_MS_MAX);
        tokio::time::sleep(Duration::from_millis(pause)).await;

        let leader = cluster.leader().await?;
        let survivors = [(leader + 1) % 3, (leader + 2) % 3];
        let killed_at = Instant::now();
        cluster.kill(leader)?;
        let probe = async |node: usize| {
            let key = format!("probe-{round}-{node}");
            put_until_acknowledged(&clients[node], &key, "x", WRITES_TIMEOUT).await?;
            anyhow::Ok(killed_at.elapsed())
        };
        let (probe_a, probe_b) = tokio::try_join!(probe(survivors[0]), probe(survivors[1]))?;
        let (first, both) = (probe_a.min(probe_b), probe_a.max(probe_b));
        writes.wait_acknowledged(&survivors, WRITES_BETWEEN_KILLS).await?;
        cluster.restart(leader).await?;
        write_histories.push(writes.stop().await?);
        let term = clients[leader].metric("hearth_raft_term").await?;
        let [first_ms, both_ms] = [first, both].map(|time| format!("{:.0}", ms(time)));
        table.add_row([round.to_string(), first_ms, both_ms, term.to_string()]);
        recovery_times.push(first);
    }
    println!("{table}");
    recovery_times.sort_unstable();
    let (median, worst) =
        (recovery_times[recovery_times.len() / 2], recovery_times[recovery_times.len() - 1]);
    println!(
        "median {:.0} ms, worst {:.0} ms; target: median at most 1500 ms",
        ms(median),
        ms(worst)
    );

    cluster.wait_converged().await?;
    for client in &clients {
        for write_history in &write_histories {
            write_history.verify(client).await?;
        }
    }
    let [acknowledged, not_applied, unknown] =
        [Outcome::Acknowledged, Outcome::NotApplied, Outcome::Unknown].map(|outcome| {
            write_histories.iter().map(|write_history| write_history.count(outcome)).sum::<usize>()
        });
    println!(
        "{acknowledged} writes acknowledged, {not_applied} not applied, {unknown} unknown; lost, \
         duplicated or reordered: 0"
    );
    Ok(())
}

fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}
