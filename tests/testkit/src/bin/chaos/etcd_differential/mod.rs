//! `chaos etcd-differential`: sends the same random requests to etcd and to Hearth's etcd API, and
//! requires equal responses, errors and watch events.
//!
//! A run consists of independent rounds, several at a time. Each round starts an empty etcd and an
//! empty Hearth cluster, and has one request in flight, so its seed determines every response.
//! Round `n` uses the seed of the run plus `n`. [`normalise`] lists what is not compared.

mod generate;
mod normalise;
mod request;
mod round;
mod watch;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Result, ensure};
use futures_util::{StreamExt, stream};
use hearthdb_testkit::seed;

use self::round::{Counts, Round};

/// Number of operations per round, which bounds the time to reproduce a mismatch.
const ROUND_OPERATIONS: u64 = 20_000;

/// Send random requests to etcd and to Hearth's etcd API, and compare the responses.
#[derive(clap::Args)]
pub struct Arguments {
    /// etcd executable, version 3.5.16 or a later 3.5.
    #[arg(long, value_name = "PATH")]
    etcd: PathBuf,
    /// Number of requests to compare.
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    operations: u64,
    /// Seed of the first round [default: HEARTH_TEST_SEED, or a random one].
    #[arg(long)]
    seed: Option<u64>,
    /// Number of Hearth nodes. Each request goes to a random one.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=7))]
    nodes: u8,
    /// Number of rounds that run at the same time.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(1..))]
    concurrency: u8,
    /// Stop after this many mismatches. Each mismatch ends its round.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    mismatches_max: u32,
}

pub async fn run(arguments: Arguments) -> Result<()> {
    let (started, nodes) = (Instant::now(), arguments.nodes);
    let first_seed = arguments.seed.unwrap_or_else(seed::seed);
    let run_round = async |number: u64| {
        let seed = first_seed.wrapping_add(number);
        let operations = ROUND_OPERATIONS.min(arguments.operations - number * ROUND_OPERATIONS);
        let mut round = Round::start(&arguments.etcd, nodes.into(), seed).await?;
        let result = round.run(operations).await;
        anyhow::Ok((seed, round.counts, result))
    };
    let mut rounds = stream::iter(0..arguments.operations.div_ceil(ROUND_OPERATIONS))
        .map(&run_round)
        .buffer_unordered(arguments.concurrency.into());

    let (mut total, mut mismatches) = (Counts::default(), 0);
    while mismatches < arguments.mismatches_max
        && let Some(round) = rounds.next().await
    {
        let (seed, counts, result) = round?;
        if let Err(error) = result {
            mismatches += 1;
            let number = counts.operations;
            println!(
                "mismatch with seed {seed} at operation {number}: {error:#}\n\
                 reproduce with: --seed {seed} --operations {number} --nodes {nodes}\n"
            );
        }
        total.add(counts);
        let seconds = started.elapsed().as_secs();
        eprintln!("{} operations after {seconds} s", total.operations);
    }
    print_outcomes(&total.outcomes);
    ensure!(mismatches == 0, "{mismatches} rounds ended in a mismatch");
    println!(
        "{} operations and {} watch events are equal, with seed {first_seed}, in {} s",
        total.operations,
        total.events,
        started.elapsed().as_secs()
    );
    Ok(())
}

fn print_outcomes(outcomes: &BTreeMap<(&'static str, String), u64>) {
    for ((kind, outcome), count) in outcomes {
        println!("{count:>8}  {kind:<18}  {outcome}");
    }
}
