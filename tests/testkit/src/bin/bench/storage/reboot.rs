//! The first list and the first backup after a follower's machine has restarted, next to etcd.
//!
//! The keys are written in no particular order. Times and reads include the start of the node,
//! because etcd reads its whole database then. Only `tests/testkit/limits` empties the page cache
//! and counts the reads.

use std::path::Path;
use std::time::Instant;

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;

use super::{Arguments, compare, save_command, time_command};
use crate::versus::client::{Api, Client};
use crate::versus::target::TargetCluster;
use crate::versus::workloads::{Action, PODS};

/// A prime that does not divide the number of pods, so that its multiples visit each once.
const STRIDE: usize = 7919;
const WRITERS: usize = 512;

pub(super) async fn run(arguments: &Arguments) -> Result<()> {
    println!("\n{} values of 4 KiB after a reboot", PODS.count);
    let quantities = ["list, s", "list, reads", "backup, s", "backup, reads"];
    let options = arguments.servers.options(3, &[]);
    let measure = async |target: &mut _, directory: &_| measure(arguments, target, directory).await;
    compare(&arguments.systems()?, Api::Grpc, options, arguments.rounds, quantities, measure).await
}

async fn measure(
    arguments: &Arguments,
    target: &mut TargetCluster,
    directory: &Path,
) -> Result<[f64; 4]> {
    ensure!(!target.disk_counts(0..1)[0].is_nan(), "run this under tests/testkit/limits");
    let leader = target.leader().await?;
    let writers = Client::connect(Api::Grpc, &[target.address(leader)], 1, WRITERS).await?;
    try_join_all(writers.into_iter().zip(0..).map(async |(mut client, first)| {
        for index in (first..PODS.count).step_by(WRITERS) {
            client.write(PODS, index * STRIDE).await?;
        }
        anyhow::Ok(())
    }))
    .await?;
    let node = (leader + 1) % 3;
    let cost = |target: &TargetCluster, started: Instant| {
        let [reads, ..] = target.disk_counts(node..node + 1);
        (started.elapsed().as_secs_f64(), reads)
    };
    let started = reboot(target, node).await?;
    let mut clients = Client::connect(Api::Grpc, &[target.address(node)], 1, 1).await?;
    clients[0].perform(Action::List(500), 0).await?;
    let (list_seconds, list_reads) = cost(target, started);
    let started = reboot(target, node).await?;
    time_command(&mut save_command(arguments, target, node, &directory.join("backup"))?)?;
    let (backup_seconds, backup_reads) = cost(target, started);
    Ok([list_seconds, list_reads, backup_seconds, backup_reads])
}

/// Stops and starts `node`, and returns the time at which it was started.
async fn reboot(target: &mut TargetCluster, node: usize) -> Result<Instant> {
    target.terminate(node).await?;
    let started = Instant::now();
    target.restart(node).await?;
    Ok(started)
}
