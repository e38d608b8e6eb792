//! Catch-up, restart, memory and restore on three nodes, next to etcd.
//!
//! A follower is down while the data is loaded, and is then started under a fixed write rate. Next,
//! the other follower is killed and restarted, so it has a log to replay. A node counts as
//! recovered once it serves a linearizable read. The restore time is that of the offline command.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;
use hearthdb_testkit::binary;
use hearthdb_testkit::load::Load;
use hearthdb_workload::load::Requester;
use tokio::time::Interval;

use super::{
    Arguments, FILL_CONNECTIONS, REPEATS, command, compare, measure_restarts, save_command,
    time_command,
};
use crate::output::median;
use crate::requests;
use crate::versus::client::{Api, Client};
use crate::versus::target::{System, TargetCluster};
use crate::versus::workloads::Keys;

const VALUE_BYTES: usize = 4096;
const KEYS_PER_MIB: u32 = 256;
/// Number of connections that share the write rate during catch-up.
const WRITERS: u32 = 32;

pub(super) async fn run(arguments: &Arguments) -> Result<()> {
    println!(
        "\n{} MiB of 4 KiB values on three nodes; catch-up under {} puts/s",
        arguments.data_mib, arguments.rate
    );
    let quantities = [
        "load, s",
        "catch-up, s",
        "puts/s during catch-up",
        "put p99 during catch-up, ms",
        "restart after kill -9, s",
        "anonymous memory after restart, MiB",
        "backup, s",
        "restore, s",
    ];
    let options = arguments.servers.options(3, &[]);
    let measure = async |target: &mut _, directory: &_| measure(arguments, target, directory).await;
    compare(&arguments.systems()?, Api::Http, options, arguments.rounds, quantities, measure).await
}

async fn measure(
    arguments: &Arguments,
    target: &mut TargetCluster,
    directory: &Path,
) -> Result<[f64; 8]> {
    let keys = arguments.data_mib * KEYS_PER_MIB;
    let leader = target.leader().await?;
    let (lagging, follower) = ((leader + 1) % 3, (leader + 2) % 3);
    target.kill(lagging)?;
    let (api, running) = (target.api, [leader, follower].map(|i| target.address(i)));
    let connect = async |count: usize| {
        let clients = Client::connect(api, &running, count, count).await?;
        let keys = Keys::new("/data", keys as usize, VALUE_BYTES);
        let writers = clients.into_iter().map(|client| Writer { client, keys, schedule: None });
        anyhow::Ok(Vec::from_iter(writers))
    };
    let started = Instant::now();
    requests::send_each(connect(FILL_CONNECTIONS).await?, 0..keys).await?;
    let load_seconds = started.elapsed().as_secs_f64();

    let period = Duration::from_secs(WRITERS.into()) / arguments.rate;
    let mut writers = connect(WRITERS as usize).await?;
    for (writer, number) in writers.iter_mut().zip(0..) {
        let first = Instant::now() + period * number / WRITERS;
        writer.schedule = Some(tokio::time::interval_at(first.into(), period));
    }
    let mut writes = Load::start(writers, keys);
    writes.run_for(Duration::from_secs(2)).await;
    let catch_up = target.restart(lagging).await?;
    let during_catch_up = writes.finish().await?;

    let (restart_seconds, memory_mib) = measure_restarts(target, follower).await?;
    let (backup_seconds, restore_seconds) = measure_restore(arguments, target, directory)?;
    Ok([
        load_seconds,
        catch_up.as_secs_f64(),
        during_catch_up.rate(),
        during_catch_up.quantile_ms(0.99),
        restart_seconds,
        memory_mib,
        backup_seconds,
        restore_seconds,
    ])
}

/// Returns the time to save a backup and the median time to restore it, in seconds.
fn measure_restore(
    arguments: &Arguments,
    target: &TargetCluster,
    directory: &Path,
) -> Result<(f64, f64)> {
    let (file, restored) = (directory.join("backup"), directory.join("restored"));
    let mut restore = match target.system {
        System::Etcd => {
            command(&arguments.etcd.with_file_name("etcdutl"), &["snapshot", "restore"])
        }
        _ => command(binary::hearthd()?, &["restore"]),
    };
    let backup_seconds = time_command(&mut save_command(arguments, target, 0, &file)?)?;
    restore.arg(&file).arg("--data-dir").arg(&restored);
    let mut restore_seconds = Vec::new();
    for _ in 0..REPEATS {
        restore_seconds.push(time_command(&mut restore)?);
        std::fs::remove_dir_all(&restored)?;
    }
    Ok((backup_seconds, median(restore_seconds)))
}

/// A connection that puts `keys`.
struct Writer {
    client: Client,
    keys: Keys,
    /// With a fixed rate, latency counts from the time that a request was due, so it includes any
    /// backlog.
    schedule: Option<Interval>,
}

impl Requester for Writer {
    async fn ready(&mut self, due: Instant) -> Option<Instant> {
        match &mut self.schedule {
            Some(schedule) => Some(schedule.tick().await.into_std()),
            None => Some(due),
        }
    }

    async fn send_request(&mut self, _: usize, key: u32) -> Result<(), String> {
        self.client.write(self.keys, key as usize).await.map_err(|error| error.to_string())
    }
}
