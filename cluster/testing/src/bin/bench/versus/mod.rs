//! `bench versus`: Hearth and etcd side by side, three processes each, on this machine's loopback and disk.
//!
//! ```text
//! bench versus --only put,get --connections 64 --rounds 5
//! bench versus --skip-etcd --seconds 30 -- --log-level warn
//! bench versus --skip-etcd --tls --rounds 15 --seconds 1
//! bench versus --skip-etcd --before old/hearthd --rounds 15 --seconds 1
//! ```
//!
//! The idea: both clusters run all the time, with their default durability (every write fsynced on a
//! majority), each holding the same 100,000 keys with values of 256 bytes. A closed loop loads one of
//! them at a time: N connections, each a TCP connection of its own with one request in flight,
//! connection i to node i % 3, where node 0 is the leader of the moment. For every operation and
//! number of connections the systems take turns, round by round, so that what else the machine does
//! meets both. The table gives medians over the rounds.
//!
//! | operation | Hearth, HTTP/1.1 | etcd, gRPC over HTTP/2 |
//! |---|---|---|
//! | `put` | `PUT /v1/kv/{key}` | `KV/Put` |
//! | `get` | `GET /v1/kv/{key}` | `KV/Range` |
//! | `get-local` | the same with `?consistency=local` | the same with `serializable` |
//! | `batch` | `POST /v1/batch` with 32 puts, in CBOR | `KV/Txn` with 32 puts |
//! | `empty` | `GET /livez` | nothing like it |
//!
//! The load comes from the processors that the servers run on, so it is made cheap: one thread, bytes
//! prepared before the window, no HTTP or gRPC library above the connection. What it costs is in the
//! table beside what the servers cost. Where a put's time goes is in `docs/benchmarks.md`.
//!
//! Known shortcomings: client and servers share the processors, so a throughput here is not what a
//! machine of its own would give; the client's one thread can be the limit (the table says when);
//! etcd's history of revisions is never compacted, as it is by default; work that comes once in many
//! thousands of writes, like a checkpoint, meets some windows of a slow cell and not others, so that
//! their median leaves it out, while a fast cell has it in every window.

mod cpu;
mod grpc;
pub mod options;
mod report;
mod round;
mod target;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use hearth_testing::binary;
use hearth_testing::load::Load;

use self::options::{Arguments, System, is_known_to};
use self::report::Report;
use self::round::Round;
use self::target::TargetCluster;
use crate::requests::{self, Operation};
use crate::setup;

const PRELOAD_CONNECTIONS: u32 = 64;

pub async fn run(arguments: Arguments) -> Result<()> {
    if let Some(parent) = &arguments.directory {
        tempfile::env::override_temp_dir(parent)
            .map_err(|set| anyhow!("the temporary directory is already set to {}", set.display()))?;
    }
    let directory = tempfile::TempDir::with_prefix("hearth-versus-").context("create the data directory")?;
    let machine = setup::print_machine()?;
    let targets = start(&arguments, directory.path()).await?;
    for target in &targets {
        preload(target, arguments.keys).await.with_context(|| target.log_tails())?;
    }
    let programs = targets.iter().map(|target| target.version.clone()).collect();
    let report = Report { machine, programs, rounds: measure(&arguments, &targets).await? };
    println!("{report}");
    arguments.json.map_or(Ok(()), |file| report.write_json(&file))
}

async fn start(arguments: &Arguments, directory: &Path) -> Result<Vec<TargetCluster>> {
    let start = |system, program| TargetCluster::start(system, program, directory, &arguments.servers);
    let hearthd = binary::hearthd()?;
    let mut targets = vec![start(System::Hearth, hearthd).await?];
    if let Some(before) = &arguments.before {
        targets.push(start(System::Before, before).await?);
    }
    if arguments.tls {
        targets.push(start(System::PeerTls, hearthd).await?);
        targets.push(start(System::Https, hearthd).await?);
    }
    if !arguments.skip_etcd {
        let etcd = start(System::Etcd, &arguments.etcd).await;
        targets.push(etcd.context("cannot start etcd. Install it, or pass --etcd PATH or --skip-etcd")?);
    }
    Ok(targets)
}

async fn preload(target: &TargetCluster, keys: u32) -> Result<()> {
    let start = Instant::now();
    requests::send_each(target.connect(Operation::Put, PRELOAD_CONNECTIONS).await?, 0..keys).await?;
    eprintln!("{}: {keys} keys written in {:.1} s", target.version, start.elapsed().as_secs_f64());
    // Both systems take a snapshot at about 100,000 writes. Trigger it now, or the first round would pay for it.
    let mut load = Load::start(target.connect(Operation::Put, PRELOAD_CONNECTIONS).await?, keys);
    load.run_for(Duration::from_secs(1)).await;
    load.stop().await.map(drop)
}

/// Alternates between the systems, so that noise on the machine affects all of them equally.
async fn measure(arguments: &Arguments, targets: &[TargetCluster]) -> Result<Vec<Round>> {
    let mut rounds = Vec::new();
    for &operation in &arguments.only {
        for &connections in &arguments.connections {
            for number in 1..=arguments.rounds {
                for target in targets.iter().filter(|target| is_known_to(operation, target.system)) {
                    let round = Round::measure(arguments, operation, connections, number, target, targets);
                    let round = round.await.with_context(|| target.log_tails())?;
                    eprintln!("{round}");
                    rounds.push(round);
                }
            }
        }
    }
    Ok(rounds)
}
