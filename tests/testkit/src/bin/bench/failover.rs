//! `bench failover`: measures how long writes are unavailable after the leader is killed under
//! load, and checks that no acknowledged write is lost.
//!
//! Writers on every node record the outcome of each write. Each round kills the leader with SIGKILL
//! at a random time and immediately sends a probe write to both survivors. It reports the time
//! until the first and until both acknowledge. The killed node is then restarted. At the end, every
//! node is checked against all write histories: each acknowledged write must be present exactly
//! once, and no rejected write may be present.
//!
//! With `--pause`, the leader gets SIGSTOP instead, which is what a failed machine looks like.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures_util::stream::{FuturesUnordered, StreamExt};
use hearthdb_testkit::etcd::EtcdCluster;
use hearthdb_testkit::http::Outcome;
use hearthdb_testkit::seed;
use hearthdb_testkit::workload::{Workload, WriteHistory, put_until_acknowledged};
use rand::RngExt;
use rustix::process::Signal;
use tokio::time::interval;

use crate::output;
use crate::setup::{self, ServerArguments};

/// Maximum time that a round waits for writes.
const WRITES_TIMEOUT: Duration = Duration::from_secs(60);
/// Minimum number of writes per node between two kills.
const WRITES_BETWEEN_KILLS: u64 = 200;
/// Maximum random delay before a kill, in milliseconds.
const PAUSE_MS_MAX: u64 = 500;
/// Time under load before a leader is paused, in which the followers learn its response times.
const SETTLE_TIME: Duration = Duration::from_secs(4);
/// Interval between probe writes to etcd, where a write to a failed leader blocks for seconds.
const ETCD_PROBE_INTERVAL: Duration = Duration::from_millis(50);

/// Measure how long writes are unavailable after the leader is killed.
#[derive(clap::Args)]
pub struct Arguments {
    /// Number of times to kill the leader.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Number of writers per node.
    #[arg(long, default_value_t = 4)]
    writers: usize,
    /// Pause the leader instead of killing it.
    #[arg(long)]
    pause: bool,
    /// etcd executable to compare with, as a path or a name on PATH.
    #[arg(long, value_name = "PATH")]
    etcd: Option<PathBuf>,
    #[command(flatten)]
    servers: ServerArguments,
}

pub async fn run(arguments: Arguments) -> Result<()> {
    let mut cluster = arguments.servers.start(3, &[]).await?;
    setup::print_machine()?;
    let clients = cluster.clients();

    let mut table = output::table(0, ["round", "first write, ms", "at both nodes, ms", "term"]);
    let mut recovery_times = Vec::new();
    let mut etcd_times_ms = Vec::new();
    let mut write_history = WriteHistory::default();
    for round in 1..=arguments.rounds {
        let pause = seed::rng(u64::from(round)).random_range(0..PAUSE_MS_MAX);
        let settle_time = if arguments.pause { SETTLE_TIME } else { Duration::ZERO };
        let delay = settle_time + Duration::from_millis(pause);
        if let Some(program) = &arguments.etcd {
            etcd_times_ms.push(ms(measure_etcd(program, &arguments, delay).await?));
        }
        let writes = Workload::start(&clients, arguments.writers, &format!("failover-{round}"));
        writes.wait_acknowledged(&[0, 1, 2], WRITES_BETWEEN_KILLS).await?;
        tokio::time::sleep(delay).await;

        let leader = cluster.leader().await?;
        let survivors = [(leader + 1) % 3, (leader + 2) % 3];
        let killed_at = Instant::now();
        // Waiting for the exit would add the time that its volume takes to unmount.
        cluster.signal(leader, if arguments.pause { Signal::STOP } else { Signal::KILL })?;
        let probe = async |node: usize| {
            let key = format!("probe-{round}-{node}");
            put_until_acknowledged(&clients[node], &key, "x", WRITES_TIMEOUT).await?;
            anyhow::Ok(killed_at.elapsed())
        };
        let (probe_a, probe_b) = tokio::try_join!(probe(survivors[0]), probe(survivors[1]))?;
        let (first, both) = (probe_a.min(probe_b), probe_a.max(probe_b));
        writes.wait_acknowledged(&survivors, WRITES_BETWEEN_KILLS).await?;
        if arguments.pause {
            cluster.resume(leader)?;
        } else {
            cluster.kill(leader)?;
            cluster.restart(leader).await?;
        }
        write_history.merge(writes.stop().await?);
        let term = clients[leader].metric("hearth_raft_term").await?;
        let [first_ms, both_ms] = [first, both].map(|time| format!("{:.0}", ms(time)));
        table.add_row([round.to_string(), first_ms, both_ms, term.to_string()]);
        recovery_times.push(first);
    }
    println!("{table}");
    recovery_times.sort_unstable();
    let (median, worst) =
        (recovery_times[recovery_times.len() / 2], recovery_times[recovery_times.len() - 1]);
    println!("median {:.0} ms, worst {:.0} ms", ms(median), ms(worst));
    if arguments.etcd.is_some() {
        println!("etcd: median {:.0} ms", output::median(etcd_times_ms));
    }

    write_history.verify_on_all(&mut cluster).await?;
    let [acknowledged, not_applied, unknown] =
        [Outcome::Acknowledged, Outcome::NotApplied, Outcome::Unknown]
            .map(|outcome| write_history.count(outcome));
    println!(
        "{acknowledged} writes acknowledged, {not_applied} not applied, {unknown} unknown; lost, \
         duplicated or reordered: 0"
    );
    Ok(())
}

/// Stops the leader of a new etcd cluster after `delay` under load, and returns the time until a
/// survivor acknowledges a write.
async fn measure_etcd(program: &Path, arguments: &Arguments, delay: Duration) -> Result<Duration> {
    let directory = tempfile::tempdir()?;
    let etcd = EtcdCluster::start(program, directory.path(), &[]).await?;
    let _writers = etcd.start_writers(arguments.writers);
    tokio::time::sleep(delay).await;
    let (leader, process) = etcd.leader().await?;
    let survivor = &etcd.members[(leader + 1) % 3];
    let stopped_at = Instant::now();
    process.signal(if arguments.pause { Signal::STOP } else { Signal::KILL })?;
    // The probes overlap, because a write takes longer than their interval on a slow disk.
    let (mut probes, mut ticks) = (FuturesUnordered::new(), interval(ETCD_PROBE_INTERVAL));
    loop {
        tokio::select! {
            _ = ticks.tick() => probes.push(survivor.put()),
            Some(Ok(())) = probes.next() => return Ok(stopped_at.elapsed()),
        }
        ensure!(stopped_at.elapsed() < WRITES_TIMEOUT, "etcd acknowledged no write");
    }
}

fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}
