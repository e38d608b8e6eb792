//! `bench versus`: compares three-node clusters of Hearth and etcd on this machine's loopback
//! interface and disk.
//!
//! ```text
//! bench versus --only put,get --connections 64 --rounds 5
//! bench versus --etcd-api
//! bench versus --skip-etcd --seconds 30 -- --log-level warn
//! bench versus --skip-etcd --tls --rounds 15 --seconds 1
//! bench versus --skip-etcd --before old/hearthd --rounds 15 --seconds 1
//! ```
//!
//! Both clusters run throughout the benchmark with their default durability (every write is fsynced
//! on a majority), and each holds the same 100,000 keys with 256-byte values. A closed loop loads
//! one cluster at a time over N TCP connections with one request in flight each. Connection i goes
//! to node i % 3, where node 0 is the current leader. For every operation and connection count, the
//! systems alternate in each round, so that background activity on the machine affects both
//! equally. The table shows medians over the rounds.
//!
//! | operation | Hearth, HTTP/1.1 | etcd, gRPC over HTTP/2 |
//! |---|---|---|
//! | `put` | `PUT /v1/kv/{key}` | `KV/Put` |
//! | `get` | `GET /v1/kv/{key}` | `KV/Range` |
//! | `get-local` | the same with `?consistency=local` | the same with `serializable` |
//! | `batch` | `POST /v1/batch` with 32 puts, in CBOR | `KV/Txn` with 32 puts |
//! | `empty` | `GET /livez` | no equivalent |
//!
//! With `--etcd-api`, both systems run the gRPC workloads of [`etcd_api`] instead.
//!
//! The load generator shares the CPUs with the servers, so it is kept cheap: it uses one thread,
//! pre-encoded requests and no HTTP or gRPC library above the connection. The table shows its cost
//! next to that of the servers.
//!
//! Known limitations:
//! - The client and the servers share the CPUs, so throughput differs from that on dedicated
//!   machines.
//! - The single client thread can be the bottleneck. The report says when it is.
//! - etcd's revision history is never compacted, which is its default.
//! - Work that happens once in many thousands of writes, such as a checkpoint, occurs in only some
//!   rounds at low throughput, so the median hides it, but in every round at high throughput.

mod channel;
mod cpu;
pub mod etcd_api;
mod grpc;
pub mod options;
mod report;
mod round;
pub mod target;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use hearth_testing::binary;
use hearth_testing::load::Load;

use self::options::{Arguments, System, is_supported_by};
use self::report::Report;
use self::round::Round;
use self::target::TargetCluster;
use crate::requests::{self, Operation};
use crate::setup;

const PRELOAD_CONNECTIONS: u32 = 64;

pub async fn run(arguments: Arguments) -> Result<()> {
    setup::print_machine()?;
    if arguments.etcd_api {
        return etcd_api::run(&arguments).await;
    }
    let directory =
        tempfile::TempDir::with_prefix("hearth-versus-").context("create the data directory")?;
    let targets = start(&arguments, directory.path()).await?;
    for target in &targets {
        preload(target, arguments.keys).await.with_context(|| target.log_tails())?;
    }
    let programs = targets.iter().map(|target| target.version.clone()).collect();
    let report = Report { programs, rounds: measure(&arguments, &targets).await? };
    println!("{report}");
    Ok(())
}

async fn start(arguments: &Arguments, directory: &Path) -> Result<Vec<TargetCluster>> {
    let start =
        |system, program| TargetCluster::start(system, program, directory, &arguments.servers);
    let hearthd = binary::hearthd()?;
    let mut targets = vec![start(System::Hearth, hearthd).await?];
    if let Some(before) = &arguments.before {
        targets.push(start(System::Baseline, before).await?);
    }
    if arguments.tls {
        targets.push(start(System::PeerTls, hearthd).await?);
        targets.push(start(System::Https, hearthd).await?);
    }
    if !arguments.skip_etcd {
        let etcd = start(System::Etcd, &arguments.etcd).await;
        targets.push(
            etcd.context("cannot start etcd. Install it, or pass --etcd PATH or --skip-etcd")?,
        );
    }
    Ok(targets)
}

async fn preload(target: &TargetCluster, keys: u32) -> Result<()> {
    let start = Instant::now();
    requests::send_each(target.connect(Operation::Put, PRELOAD_CONNECTIONS).await?, 0..keys)
        .await?;
    eprintln!("{}: {keys} keys written in {:.1} s", target.version, start.elapsed().as_secs_f64());
    // etcd takes a snapshot at about 100,000 writes. Trigger it now, or the first round would pay
    // for it.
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
                for target in
                    targets.iter().filter(|target| is_supported_by(operation, target.system))
                {
                    let round =
                        Round::measure(arguments, operation, connections, number, target, targets);
                    let round = round.await.with_context(|| target.log_tails())?;
                    eprintln!("{round}");
                    rounds.push(round);
                }
            }
        }
    }
    Ok(rounds)
}
