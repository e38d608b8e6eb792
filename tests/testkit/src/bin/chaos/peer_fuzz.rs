//! `chaos peer-fuzz`: sends mutated and generated peer frames to a live cluster. See
//! [`hearthdb_testkit::peer_fuzz`].

use anyhow::Result;
use hearthdb_testkit::{peer_fuzz, seed};

/// Send malformed frames to the peer ports, and check that the cluster stays healthy.
#[derive(clap::Args)]
pub struct Arguments {
    /// Number of frames to send.
    #[arg(long, default_value_t = 1_000_000)]
    frames: u64,
    /// Seed for generating frames [default: HEARTH_TEST_SEED, or random].
    #[arg(long)]
    seed: Option<u64>,
}

pub async fn run(arguments: Arguments) -> Result<()> {
    let seed = arguments.seed.unwrap_or_else(seed::seed);
    println!("seed {seed}");
    let report = peer_fuzz::run(arguments.frames, seed).await?;
    println!(
        "{} frames on {} connections, {:.0} per second; {} responses; peak memory of a node: {} \
         MiB",
        report.frames,
        report.connections,
        report.frames as f64 / report.elapsed.as_secs_f64(),
        report.responses,
        report.resident_peak_bytes >> 20,
    );
    println!("passed: all nodes are running, accept writes and have the same data");
    Ok(())
}
