//! `bench storage`: measures the cost of holding a lot of data, next to etcd or an earlier build.
//!
//! ```text
//! bench storage --before old/hearthd
//! bench storage --only recovery --rounds 3
//! tests/testkit/limits bench storage --only reboot
//! ```
//!
//! Known limitation: all nodes and the load generator share this machine's CPUs and disk.

mod reboot;
mod recovery;
mod small_keys;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::{ValueEnum, value_parser};
use hearthdb_testkit::{Options, binary, cli, process};

use crate::output::{self, median};
use crate::setup::{self, ServerArguments};
use crate::versus::client::Api;
use crate::versus::target::{System, TargetCluster};

/// Number of connections used to load data.
const FILL_CONNECTIONS: usize = 64;
/// Number of times that a restart or a restore is repeated on the same data.
const REPEATS: usize = 3;

/// Measure memory, restart, catch-up and restore with a lot of data.
#[derive(clap::Args)]
pub struct Arguments {
    /// Scenarios to run, in order.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "recovery,small-keys")]
    only: Vec<Scenario>,
    /// Number of clusters per system. The tables show medians.
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Data size in `recovery`, in MiB.
    #[arg(long, default_value_t = 512, value_parser = value_parser!(u32).range(4..=4096))]
    data_mib: u32,
    /// Puts per second while a follower catches up.
    #[arg(long, default_value_t = 1000, value_parser = value_parser!(u32).range(1..=1_000_000))]
    rate: u32,
    /// Number of keys in `small-keys`.
    #[arg(long, default_value_t = 1_000_000, value_parser = value_parser!(u32).range(1000..))]
    keys: u32,
    /// etcd 3.5 or later, as a path or a name on PATH. etcdctl and etcdutl must be next to it.
    #[arg(long, value_name = "PATH", default_value = "etcd")]
    etcd: PathBuf,
    /// Do not measure etcd.
    #[arg(long)]
    skip_etcd: bool,
    /// Baseline hearthd executable for `small-keys`.
    #[arg(long, value_name = "PATH")]
    before: Option<PathBuf>,
    #[command(flatten)]
    servers: ServerArguments,
}

impl Arguments {
    /// Returns the current build, and etcd unless it is skipped.
    fn systems(&self) -> Result<Vec<(System, &Path)>> {
        let etcd = (!self.skip_etcd).then_some((System::Etcd, self.etcd.as_path()));
        Ok([(System::Hearth, binary::hearthd()?)].into_iter().chain(etcd).collect())
    }
}

#[derive(Clone, Copy, ValueEnum)]
enum Scenario {
    /// The first list and backup with an empty page cache. Requires tests/testkit/limits.
    Reboot,
    /// Catch-up, restart, memory and restore with 4 KiB values, next to etcd.
    Recovery,
    /// Restart and memory with many 256-byte values, next to --before.
    SmallKeys,
}

pub async fn run(arguments: Arguments) -> Result<()> {
    setup::print_machine()?;
    for scenario in &arguments.only {
        match scenario {
            Scenario::Reboot => reboot::run(&arguments).await?,
            Scenario::Recovery => recovery::run(&arguments).await?,
            Scenario::SmallKeys => small_keys::run(&arguments).await?,
        }
    }
    Ok(())
}

/// Runs `measure` on new clusters of each of `systems` in alternation, and prints the medians. Only
/// one cluster runs at a time. A second system serves as the reference for the first.
async fn compare<const N: usize>(
    systems: &[(System, &Path)],
    api: Api,
    options: Options,
    rounds: u32,
    quantities: [&str; N],
    measure: impl AsyncFn(&mut TargetCluster, &Path) -> Result<[f64; N]>,
) -> Result<()> {
    let mut results = vec![Vec::new(); systems.len()];
    for _ in 0..rounds {
        for (&(system, program), results) in systems.iter().zip(&mut results) {
            let directory = tempfile::TempDir::with_prefix("hearth-storage-")?;
            let mut target =
                TargetCluster::start(system, api, program, directory.path(), options.clone())
                    .await
                    .with_context(|| format!("cannot start {}", program.display()))?;
            let measured = measure(&mut target, directory.path()).await;
            let measured = measured.with_context(|| target.log_tails())?;
            eprintln!("{system}, {}: {measured:.2?}", target.version);
            results.push(measured);
        }
    }
    let mut header = vec![String::new()];
    header.extend(systems.iter().map(|(system, _)| system.to_string()));
    header.push("ratio".to_owned());
    let mut table = output::table(1, header);
    for (i, name) in quantities.iter().enumerate() {
        let medians: Vec<f64> = results.iter().map(|rounds| output::medians(rounds)[i]).collect();
        let mut row = vec![name.to_string()];
        row.extend(medians.iter().map(|median| format!("{median:.2}")));
        if let [hearth, reference] = medians[..] {
            row.push(format!("{:.2}", hearth / reference));
        }
        table.add_row(row);
    }
    println!("{table}");
    Ok(())
}

/// Kills and restarts `node` repeatedly. Returns the median time until it serves linearizable
/// reads, in seconds, and its median anonymous memory a second later, in MiB.
async fn measure_restarts(target: &mut TargetCluster, node: usize) -> Result<(f64, f64)> {
    let (mut seconds, mut memory_mib) = (Vec::new(), Vec::new());
    for _ in 0..REPEATS {
        target.kill(node)?;
        seconds.push(target.restart(node).await?.as_secs_f64());
        tokio::time::sleep(Duration::from_secs(1)).await;
        memory_mib.push(target.process(node)?.anonymous_bytes()? as f64 / f64::from(1 << 20));
    }
    Ok((median(seconds), median(memory_mib)))
}

/// Returns the command that saves a backup from `node` to `file`.
fn save_command(
    arguments: &Arguments,
    target: &TargetCluster,
    node: usize,
    file: &Path,
) -> Result<Command> {
    let mut save = match target.hearth() {
        Some(cluster) => cli::command(&[cluster.node(node).http.into()], &["backup", "save"])?,
        None => {
            let endpoints = format!("--endpoints={}", target.address(node));
            command(&arguments.etcd.with_file_name("etcdctl"), &[&endpoints, "snapshot", "save"])
        }
    };
    save.arg(file);
    Ok(save)
}

/// Returns the command `program ARGUMENTS`.
fn command(program: &Path, arguments: &[&str]) -> Command {
    let mut command = process::command(program, &[]);
    command.args(arguments);
    command
}

/// Runs a command that must succeed, and returns its duration in seconds.
fn time_command(command: &mut Command) -> Result<f64> {
    let started = Instant::now();
    let output =
        command.output().with_context(|| format!("run {}", command.get_program().display()))?;
    ensure!(
        output.status.success(),
        "{} failed with {}: {}",
        command.get_program().display(),
        output.status,
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(started.elapsed().as_secs_f64())
}
