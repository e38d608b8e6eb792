//! `bench space`: measures the disk usage of the state while the same keys are overwritten
//! repeatedly.
//!
//! Runs closed-loop overwrites against one node, with far more frequent checkpoints than the
//! default. Prints the disk usage of `state/` relative to the live data, along with the elapsed
//! time and the number of checkpoints. A sled directory takes at least half a megabyte, so the
//! ratio is meaningless below a few MiB of data.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use hearth_testing::load::Load;

use crate::output::mib;
use crate::requests::{self, Operation};
use crate::setup::{self, ServerArguments};

/// Number of writer connections.
const CONNECTIONS: usize = 64;
/// Interval between disk usage samples.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// Unit of a file's allocated blocks, in bytes, see stat(2).
const BLOCK_BYTES: u64 = 512;

/// Measure disk usage while the same keys are overwritten repeatedly.
#[derive(clap::Args)]
pub struct Arguments {
    /// Number of keys.
    #[arg(
        long,
        default_value_t = 50_000,
        value_parser = clap::value_parser!(u32).range(1000..=99_999_999)
    )]
    keys: u32,
    /// Value size in bytes.
    #[arg(long, default_value_t = 256)]
    value_bytes: usize,
    /// Run time in seconds.
    #[arg(long, default_value_t = 120, value_parser = clap::value_parser!(u64).range(10..))]
    seconds: u64,
    /// Number of log entries between checkpoints.
    #[arg(long, default_value_t = 25_000)]
    checkpoint_entries: u64,
    #[command(flatten)]
    servers: ServerArguments,
}

pub async fn run(arguments: Arguments) -> Result<()> {
    let entries = format!(
        "--storage-checkpoint-entries={}",
        arguments.checkpoint_entries
    );
    let cluster = arguments.servers.start(1, &[&entries]).await?;
    setup::print_machine()?;
    let node = cluster.node(0);
    let Arguments {
        keys, value_bytes, ..
    } = arguments;
    requests::put_keys(&[node.http], CONNECTIONS, 0..keys, value_bytes).await?;

    let writers = requests::connect(&[node.http], CONNECTIONS, Operation::Put, value_bytes).await?;
    let (mut writes, mut overwrites) = (Load::start(writers, keys), 0);
    let state = node.data_dir.join("state");
    println!(
        "\n{:>7} {:>11} {:>11} {:>9} {:>9} {:>7}",
        "seconds", "overwrites", "checkpoints", "state MiB", "live MiB", "ratio"
    );
    let (started, steps) = (Instant::now(), 12);
    let step = Duration::from_secs(arguments.seconds) / steps;
    let mut peak_ratio: f64 = 0.0;
    for number in 1..=steps {
        let (mut peak_bytes, step_end) = (0, started + step * number);
        while Instant::now() < step_end {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
            peak_bytes = peak_bytes.max(disk_bytes(&state)?);
        }
        let live = node.client.metric("hearth_store_bytes").await?;
        let checkpoints = node
            .client
            .metric("hearth_store_checkpoint_duration_seconds_count")
            .await?;
        let (seconds, ratio) = (
            started.elapsed().as_secs_f64(),
            peak_bytes as f64 / live as f64,
        );
        overwrites += writes.take_window().results.successes();
        println!(
            "{seconds:>7.0} {overwrites:>11} {checkpoints:>11} {:>9.1} {:>9.1} {ratio:>7.2}",
            mib(peak_bytes),
            mib(live)
        );
        peak_ratio = peak_ratio.max(ratio);
    }
    let final_ratio =
        disk_bytes(&state)? as f64 / node.client.metric("hearth_store_bytes").await? as f64;
    println!(
        "peak disk usage including the journal: {peak_ratio:.2} times the live data; final: \
         {final_ratio:.2}; target: below 3.00"
    );
    Ok(())
}

/// Returns the total disk usage of the files under `dir`, in bytes.
fn disk_bytes(dir: &Path) -> Result<u64> {
    let mut bytes = 0;
    for entry in std::fs::read_dir(dir).with_context(|| format!("read {}", dir.display()))? {
        let entry = entry?;
        let path = entry.path();
        // The running node may delete a file during the scan.
        match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => bytes += disk_bytes(&path).unwrap_or(0),
            Ok(metadata) => bytes += metadata.blocks() * BLOCK_BYTES,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => return Err(error).with_context(|| format!("stat {}", path.display())),
        }
    }
    Ok(bytes)
}
