//! `chaos nemesis`: faults of all kinds at once on a cluster that clients use, see [`hearth_testing::storm`].

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use comfy_table::{Table, presets};
use hearth_testing::seed;
use hearth_testing::storm::{CONTENDERS, Kind, Storm};

/// Rounds on the same cluster.
const ROUNDS_PER_CLUSTER: u64 = 20;

/// Combine process, network and disk faults under load, and check linearizability.
/// Needs root and /dev/fuse.
#[derive(clap::Args)]
pub struct Arguments {
    /// Total run time in minutes.
    #[arg(long, default_value_t = 10)]
    minutes: u64,
    /// Seconds of fault injection between consistency checks.
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(5..=600))]
    seconds: u64,
    /// Number of nodes.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(3..=7))]
    nodes: u8,
    /// Number of clients contending for a lock. The same number contend for a semaphore.
    #[arg(long, default_value_t = CONTENDERS)]
    contenders: usize,
}

pub async fn run(arguments: Arguments) -> Result<()> {
    let (began, all) = (Instant::now(), Duration::from_secs(arguments.minutes * 60));
    let (mut clusters, mut operations) = (0, 0);
    let mut seen = std::collections::BTreeMap::<Kind, (usize, usize)>::new();
    while began.elapsed() < all {
        let mut storm =
            Storm::start(arguments.nodes.into(), arguments.contenders, seed::random(clusters)).await?;
        for round in 0..ROUNDS_PER_CLUSTER {
            if began.elapsed() >= all {
                break;
            }
            match storm.round(Duration::from_secs(arguments.seconds)).await {
                Ok(proven) => println!("cluster {clusters}, round {round}: {proven}"),
                Err(error) => {
                    let kept = storm.keep().display().to_string();
                    return Err(
                        error.context(format!("cluster {clusters}, round {round}; data and logs: {kept}"))
                    );
                }
            }
        }
        for (kind, times) in storm.seen() {
            let all = seen.entry(*kind).or_default();
            *all = (all.0 + times.came, all.1 + times.bit);
        }
        operations += storm.operations();
        clusters += 1;
    }
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table.set_header(["FAULT", "TIMES", "BIT"]);
    for (kind, (came, bit)) in &seen {
        table.add_row([kind.to_string(), came.to_string(), bit.to_string()]);
    }
    println!(
        "{table}\n{operations} operations judged in {:.0} s: nothing was wrong",
        began.elapsed().as_secs_f64()
    );
    let never: Vec<String> = Kind::ALL
        .into_iter()
        .filter(|kind| seen.get(kind).is_none_or(|times| times.1 == 0))
        .map(|kind| kind.to_string())
        .collect();
    ensure!(
        never.is_empty(),
        "these never bit, and nothing is proven of them: {}; take longer",
        never.join(", ")
    );
    Ok(())
}
