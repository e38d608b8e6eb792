//! `chaos fault-sweep`: fails each file system call of a scenario in turn. See
//! [`hearthdb_testkit::fault_sweep`].

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Instant;

use anyhow::{Result, ensure};
use clap::ValueEnum;
use comfy_table::{Table, presets};
use futures_util::StreamExt;
use hearthdb_testkit::fault_sweep::{Case, Outcome, Stage, Sweep};
use hearthdb_testkit::seed;
use rand::seq::SliceRandom;

/// The sweep stops after this many failures, because each keeps its data.
const FAILURES_MAX: usize = 50;

/// Fail each file system call with ENOSPC, EMFILE and EIO, once and persistently, and check that no
/// acknowledged write is lost. Needs Linux.
#[derive(clap::Args)]
pub struct Arguments {
    /// Comma-separated stages of the scenario [default: all].
    #[arg(long, value_delimiter = ',')]
    stage: Vec<Stage>,
    /// Number of shards among which the stages are divided.
    #[arg(long, value_name = "N", default_value_t = 1)]
    shards: usize,
    /// Run only the stages of this shard, counted from 1.
    #[arg(long, value_name = "N", default_value_t = 1)]
    shard: usize,
    /// Run only the cases whose description contains this text.
    #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
    only: String,
    /// Maximum number of cases, chosen at random and evenly from each kind of call [default: all].
    #[arg(long, value_name = "N")]
    cases_max: Option<usize>,
    /// Number of concurrent cases. A case mostly waits for the node's timers.
    #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(u8).range(1..))]
    jobs: u8,
    /// Print each case with its outcome.
    #[arg(long)]
    verbose: bool,
    /// Print the cases without running them.
    #[arg(long)]
    list: bool,
}

pub async fn run(arguments: Arguments) -> Result<()> {
    let (started, jobs) = (Instant::now(), arguments.jobs.into());
    let stages = match arguments.stage.as_slice() {
        [] => Stage::value_variants(),
        stages => stages,
    };
    let (shard, shards) = (arguments.shard, arguments.shards);
    let shard_max = shards.min(stages.len());
    ensure!((1..=shard_max).contains(&shard), "--shard is {shard}; choose from 1 to {shard_max}");
    let stages = Vec::from_iter(stages.iter().copied().skip(shard - 1).step_by(shards));
    let sweep = Sweep::record(&stages, jobs).await?;
    let is_selected = |case: &&Case| case.to_string().contains(&arguments.only);
    let mut cases: Vec<&Case> = sweep.cases().iter().filter(is_selected).collect();
    if arguments.list {
        cases.iter().for_each(|case| println!("{case}"));
        return Ok(());
    }
    // This also mixes the stages that need CPU time with those that wait.
    cases.shuffle(&mut seed::rng(0));
    if let Some(cases_max) = arguments.cases_max {
        // A call that is repeated often must not crowd out one that is made once.
        let mut counts = BTreeMap::<_, usize>::new();
        cases.sort_by_cached_key(|case| {
            let count = counts.entry((case.stage, case.fault.call.signature.clone())).or_default();
            *count += 1;
            *count
        });
        cases.truncate(cases_max);
    }
    println!("running {} of {} cases", cases.len(), sweep.cases().len());

    let mut counts = BTreeMap::<Stage, [usize; 4]>::new();
    let (mut injected, mut failed) = (0, 0);
    let mut results = pin!(sweep.run(cases, jobs));
    while failed < FAILURES_MAX
        && let Some((case, result)) = results.next().await
    {
        match &result {
            Ok(outcome) if arguments.verbose => println!("{case}: {outcome:?}"),
            Ok(_) => {}
            Err(error) => println!("FAILED {case}\n{error:#}"),
        }
        let column = match result {
            Ok(Outcome::Tolerated) => 0,
            Ok(Outcome::Restarted) => 1,
            Ok(Outcome::NotReached) => 2,
            Err(_) => 3,
        };
        counts.entry(case.stage).or_default()[column] += 1;
        injected += usize::from(column < 2);
        failed += usize::from(column == 3);
    }
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table.set_header(["STAGE", "TOLERATED", "RESTARTED", "NOT REACHED", "FAILED"]);
    for (stage, counts) in &counts {
        let counts = counts.iter().map(usize::to_string);
        table.add_row(std::iter::once(format!("{stage:?}")).chain(counts));
    }
    println!("{table}\nfinished in {} s", started.elapsed().as_secs());
    ensure!(failed == 0, "{failed} cases failed. To repeat one, pass its description to --only");
    let not_reached: usize = counts.values().map(|counts| counts[2]).sum();
    ensure!(
        injected > not_reached,
        "only {injected} faults were injected, and {not_reached} calls were not reached"
    );
    println!("{injected} faults injected, {not_reached} calls not reached, in {stages:?}");
    Ok(())
}
