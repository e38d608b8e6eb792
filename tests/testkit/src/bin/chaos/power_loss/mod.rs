//! `chaos power-loss`: repeatedly cuts the power of three real nodes, and checks that every node
//! restarts unaided and that no acknowledged write is lost. Exits with 1 otherwise.
//!
//! Each cluster runs one round per phase and is then replaced. Over 80 rounds, every phase is
//! combined with every fault, once on one node and once on all nodes.

mod report;

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use hearthdb_testkit::fault_injection::{
    FREQUENT_CHECKPOINT_FLAGS, Fault, FaultTarget, INJECTIONS_MAX, Injection, Phase, Trial,
};
use hearthdb_testkit::power_loss::rules::{DirectorySemantics, Loss};
use hearthdb_testkit::{Options, seed};

use self::report::Report;

/// Simulate power loss, and check that no acknowledged write is lost. Needs root and /dev/fuse.
#[derive(clap::Args)]
pub struct Arguments {
    /// Total number of faults to inject.
    #[arg(long, default_value_t = 80)]
    rounds: usize,
    /// Number of clusters in the plan to skip. Use with HEARTH_TEST_SEED to reproduce a failure.
    #[arg(long, default_value_t = 0)]
    skip_clusters: usize,
    /// Phases in which to inject faults [default: all].
    #[arg(long, value_enum, value_delimiter = ',')]
    phase: Vec<Phase>,
    /// Faults to inject [default: every kind].
    #[arg(long, value_enum, value_delimiter = ',')]
    fault: Vec<FaultName>,
    /// Durability rules for directory entries [default: alternate between both].
    #[arg(long, value_enum)]
    dirent_rules: Option<DirectorySemantics>,
    /// Nodes that each fault affects [default: alternate between both].
    #[arg(long, value_enum)]
    nodes: Option<FaultTarget>,
    /// Run the example `ledger` instead of hearthd, and also check transactions, indexes, `Once` and queues.
    #[arg(long)]
    ledger: bool,
    /// Continue with a new cluster after a failure.
    #[arg(long)]
    keep_going: bool,
    /// Flags for every node. They replace the defaults, which make checkpoints frequent.
    #[arg(last = true)]
    flags: Vec<String>,
}

/// Command-line names of the faults.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum FaultName {
    /// Lose all unsynced data and directory entries.
    All,
    /// Lose random unsynced 4 KiB pages.
    Pages,
    /// Lose random unsynced 512-byte sectors.
    Sectors,
    /// Lose random unsynced directory entries.
    Dirents,
    /// Send SIGKILL without losing power.
    Kill,
}

impl From<FaultName> for Fault {
    fn from(name: FaultName) -> Self {
        match name {
            FaultName::All => Fault::Power(Loss::All),
            FaultName::Pages => Fault::Power(Loss::Pages),
            FaultName::Sectors => Fault::Power(Loss::Sectors),
            FaultName::Dirents => Fault::Power(Loss::Dirents),
            FaultName::Kill => Fault::Kill,
        }
    }
}

pub async fn run(mut arguments: Arguments) -> Result<()> {
    if arguments.fault.is_empty() {
        arguments.fault = FaultName::value_variants().to_vec();
    }
    if arguments.phase.is_empty() {
        arguments.phase = Phase::value_variants().to_vec();
    }
    if arguments.flags.is_empty() {
        arguments.flags = FREQUENT_CHECKPOINT_FLAGS.map(String::from).to_vec();
    }
    ensure!(
        arguments.phase.len() <= INJECTIONS_MAX,
        "--phase accepts at most {INJECTIONS_MAX} phases"
    );
    let plan = Plan::new(&arguments);
    let mut report = Report::default();
    for cluster in arguments.skip_clusters.. {
        let remaining = arguments.rounds.saturating_sub(report.rounds);
        if remaining == 0 || (report.failures > 0 && !arguments.keep_going) {
            break;
        }
        let injections: Vec<Injection> = plan.injections(cluster).take(remaining).collect();
        let semantics = plan.semantics(cluster);
        run_trial(cluster, semantics, &arguments, &injections, &mut report).await?;
    }
    println!("{}\n{}", report.table(), report.step_table());
    println!("{} rounds, {} failed; seed {}", report.rounds, report.failures, seed::seed());
    ensure!(report.failures == 0, "{} of {} rounds failed", report.failures, report.rounds);
    Ok(())
}

/// The assignment of faults to clusters.
struct Plan {
    phases: Vec<Phase>,
    /// Every combination of fault and target.
    faults: Vec<(Fault, FaultTarget)>,
    semantics: Vec<DirectorySemantics>,
}

impl Plan {
    fn new(arguments: &Arguments) -> Self {
        let targets =
            arguments.nodes.map_or(vec![FaultTarget::All, FaultTarget::One], |target| vec![target]);
        let faults = arguments.fault.iter().copied().map(Fault::from);
        Self {
            phases: arguments.phase.clone(),
            faults: faults
                .flat_map(|fault| targets.iter().map(move |target| (fault, *target)))
                .collect(),
            semantics: arguments
                .dirent_rules
                .map_or(vec![DirectorySemantics::Ext4, DirectorySemantics::Strict], |semantics| {
                    vec![semantics]
                }),
        }
    }

    fn injections(&self, cluster: usize) -> impl Iterator<Item = Injection> {
        self.phases.iter().enumerate().map(move |(number, phase)| {
            let (fault, target) = self.faults[(cluster + number) % self.faults.len()];
            Injection { phase: *phase, fault, target }
        })
    }

    fn semantics(&self, cluster: usize) -> DirectorySemantics {
        // Offset the cycle so that each fault is combined with each set of rules.
        self.semantics[(cluster + cluster / self.faults.len()) % self.semantics.len()]
    }
}

/// Applies `injections` to a new cluster and stops at the first failure.
async fn run_trial(
    cluster: usize,
    semantics: DirectorySemantics,
    arguments: &Arguments,
    injections: &[Injection],
    report: &mut Report,
) -> Result<()> {
    let options = Options {
        power_loss: Some(semantics),
        ledger: arguments.ledger,
        ..Options::default().flags(&arguments.flags)
    };
    let mut trial = Trial::new(options, seed::rng(1000 + cluster as u64))?;
    for injection in injections {
        let started = Instant::now();
        let preserved_writes = trial.inject(*injection).await;
        if let Err(error) = &preserved_writes {
            let data_dir =
                trial.preserve_data_dir().context("preserve the data of the failed cluster")?;
            println!(
                "{error:#}\nlogs and disk contents after the last power loss: {}",
                data_dir.display()
            );
        }
        if let Some(step) = trial.interrupted_step() {
            report.record_step(injection.phase, step);
        }
        let failed = preserved_writes.is_err();
        report.record_round(cluster, semantics, *injection, started, preserved_writes.ok());
        if failed {
            break;
        }
    }
    Ok(())
}
