//! `chaos nemesis`: combined faults on a cluster under client load. See
//! [`hearthdb_testkit::nemesis`].

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use comfy_table::{Table, presets};
use hearthdb_testkit::data_files::FileType;
use hearthdb_testkit::nemesis::{CONTENDERS, FaultKind, FaultSet, Nemesis};
use hearthdb_testkit::{Options, seed};

/// Number of rounds before a new cluster is started.
const ROUNDS_PER_CLUSTER: u64 = 20;

/// Combine faults under load, and check linearizability.
#[derive(clap::Args)]
pub struct Arguments {
    /// The faults to combine.
    #[arg(long, value_enum, default_value_t = FaultSet::Composed)]
    faults: FaultSet,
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
    /// Run the example `ledger` instead of hearthd, and also check transactions, indexes, `Once` and queues.
    #[arg(long)]
    ledger: bool,
}

pub async fn run(arguments: Arguments) -> Result<()> {
    let (started, run_time) = (Instant::now(), Duration::from_secs(arguments.minutes * 60));
    let (mut cluster_number, mut operations) = (0, 0);
    let mut totals = std::collections::BTreeMap::<FaultKind, (usize, usize)>::new();
    let kinds = arguments.faults.kinds();
    let file_types = FileType::ALL.into_iter().filter(|_| kinds.contains(&FaultKind::BitRot));
    let mut flips: Vec<_> = file_types.map(|file_type| (file_type, 0)).collect();
    while started.elapsed() < run_time {
        let mut nemesis = Nemesis::start(
            arguments.faults,
            Options { ledger: arguments.ledger, ..Options::new(arguments.nodes.into()) },
            arguments.contenders,
            seed::rng(cluster_number),
        )
        .await?;
        for round in 0..ROUNDS_PER_CLUSTER {
            if started.elapsed() >= run_time {
                break;
            }
            match nemesis.run_round(Duration::from_secs(arguments.seconds)).await {
                Ok(summary) => println!("cluster {cluster_number}, round {round}: {summary}"),
                Err(error) => {
                    let data_dir = nemesis.preserve_data_dir().display().to_string();
                    return Err(error.context(format!(
                        "cluster {cluster_number}, round {round}; data and logs: {data_dir}"
                    )));
                }
            }
        }
        for (kind, counts) in nemesis.fault_counts() {
            let total = totals.entry(*kind).or_default();
            *total = (total.0 + counts.injected, total.1 + counts.effective);
        }
        for (file_type, total) in &mut flips {
            *total += nemesis.flip_counts().get(file_type).unwrap_or(&0);
        }
        operations += nemesis.operations();
        cluster_number += 1;
    }
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table.set_header(["FAULT", "INJECTED", "EFFECTIVE"]);
    for (kind, (injected, effective)) in &totals {
        table.add_row([kind.to_string(), injected.to_string(), effective.to_string()]);
    }
    for (file_type, count) in &flips {
        let name = format!("bit rot: {file_type:?}");
        table.add_row([name, count.to_string(), count.to_string()]);
    }
    println!(
        "{table}\n{operations} operations checked in {:.0} s: no violations",
        started.elapsed().as_secs_f64()
    );
    let unflipped = flips.iter().filter(|(_, count)| *count == 0);
    let ineffective: Vec<String> = kinds
        .iter()
        .filter(|kind| totals.get(kind).is_none_or(|counts| counts.1 == 0))
        .map(|kind| kind.to_string())
        .chain(unflipped.map(|(file_type, _)| format!("bit rot: {file_type:?}")))
        .collect();
    ensure!(
        ineffective.is_empty(),
        "these faults never took effect and remain untested: {}. Increase --minutes",
        ineffective.join(", ")
    );
    Ok(())
}
