//! Power losses of three real nodes, round after round: does every node start by itself, and is everything there
//! that was acknowledged? Ends with 1 when not.
//!
//! Each cluster lives through one round of each moment, and then another begins. Over 60 rounds every moment meets
//! every fault, once on one node and once on all.

mod etcd;
mod report;

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use hearth_testing::fault_injection::{
    BUSY_CHECKPOINTS, Fault, INJECTIONS_MAX, Injection, Moment, Target, Trial,
};
use hearth_testing::power_loss::rules::{Loss, Names};
use hearth_testing::{Options, seed};

use self::report::Report;

/// Simulate power loss, and check that no acknowledged write is lost. Needs root and /dev/fuse.
#[derive(clap::Args)]
pub struct Arguments {
    /// Total number of faults to inject.
    #[arg(long, default_value_t = 60)]
    rounds: usize,
    /// Number of clusters in the plan to skip. Use with HEARTH_TEST_SEED to reproduce a failure.
    #[arg(long, default_value_t = 0)]
    skip_clusters: usize,
    /// Phases in which to inject faults [default: all].
    #[arg(long, value_enum, value_delimiter = ',')]
    moment: Vec<Moment>,
    /// Faults to inject [default: every kind].
    #[arg(long, value_enum, value_delimiter = ',')]
    fault: Vec<FaultName>,
    /// Durability rules for directory entries [default: alternate between both].
    #[arg(long, value_enum)]
    names: Option<Names>,
    /// Nodes that each fault affects [default: alternate between both].
    #[arg(long, value_enum)]
    nodes: Option<Target>,
    /// Continue with a new cluster after a failure.
    #[arg(long)]
    keep_going: bool,
    /// Test the etcd on PATH instead of Hearth, always under load, to validate the simulated disk.
    #[arg(long)]
    etcd: bool,
    /// Flags for every node. They replace the defaults, which make checkpoints frequent.
    #[arg(last = true)]
    flags: Vec<String>,
}

/// The faults by one word each.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum FaultName {
    /// Lose all unsynced data and directory entries.
    All,
    /// Lose random unsynced 4 KiB pages.
    Pages,
    /// Lose random unsynced 512-byte sectors.
    Sectors,
    /// Lose random unsynced directory entries.
    Names,
    /// Send SIGKILL without losing power.
    Kill,
}

impl From<FaultName> for Fault {
    fn from(name: FaultName) -> Self {
        match name {
            FaultName::All => Fault::Power(Loss::All),
            FaultName::Pages => Fault::Power(Loss::Pages),
            FaultName::Sectors => Fault::Power(Loss::Sectors),
            FaultName::Names => Fault::Power(Loss::Names),
            FaultName::Kill => Fault::Kill,
        }
    }
}

pub async fn run(mut arguments: Arguments) -> Result<()> {
    if arguments.fault.is_empty() {
        arguments.fault = FaultName::value_variants().to_vec();
        // etcd is only tried on what differs from a plain kill.
        arguments.fault.retain(|fault| !(arguments.etcd && matches!(fault, FaultName::Kill)));
    }
    if arguments.moment.is_empty() {
        arguments.moment = Moment::value_variants().to_vec();
    }
    if arguments.flags.is_empty() && !arguments.etcd {
        arguments.flags = BUSY_CHECKPOINTS.map(String::from).to_vec();
    }
    ensure!(arguments.moment.len() <= INJECTIONS_MAX, "at most {INJECTIONS_MAX} moments");
    let plan = Plan::new(&arguments);
    let mut report = Report::default();
    for cluster in arguments.skip_clusters.. {
        let left = arguments.rounds.saturating_sub(report.rounds);
        if left == 0 || (report.failures > 0 && !arguments.keep_going) {
            break;
        }
        let injections: Vec<Injection> = plan.injections(cluster).take(left).collect();
        if arguments.etcd {
            etcd::run_trial(cluster, plan.names(cluster), &arguments.flags, &injections, &mut report).await?;
        } else {
            run_trial(cluster, plan.names(cluster), &arguments.flags, &injections, &mut report).await?;
        }
    }
    println!("{}", report.table());
    println!("{} rounds, {} failed; seed {}", report.rounds, report.failures, seed::seed());
    ensure!(report.failures == 0, "{} of {} rounds failed", report.failures, report.rounds);
    Ok(())
}

/// Which cluster has which faults.
struct Plan {
    moments: Vec<Moment>,
    /// Every fault on one node and on all.
    faults: Vec<(Fault, Target)>,
    names: Vec<Names>,
}

impl Plan {
    fn new(arguments: &Arguments) -> Self {
        let targets = arguments.nodes.map_or(vec![Target::All, Target::One], |target| vec![target]);
        let faults = arguments.fault.iter().copied().map(Fault::from);
        Self {
            moments: arguments.moment.clone(),
            faults: faults.flat_map(|fault| targets.iter().map(move |target| (fault, *target))).collect(),
            names: arguments.names.map_or(vec![Names::Ext4, Names::Strict], |names| vec![names]),
        }
    }

    fn injections(&self, cluster: usize) -> impl Iterator<Item = Injection> {
        self.moments.iter().enumerate().map(move |(number, moment)| {
            let (fault, target) = self.faults[(cluster + number) % self.faults.len()];
            Injection { moment: *moment, fault, target }
        })
    }

    fn names(&self, cluster: usize) -> Names {
        // Not in step with the faults.
        self.names[(cluster + cluster / self.faults.len()) % self.names.len()]
    }
}

/// Takes a cluster through `injections`, up to the first that it does not survive.
async fn run_trial(
    cluster: usize,
    names: Names,
    flags: &[String],
    injections: &[Injection],
    report: &mut Report,
) -> Result<()> {
    let options = Options { flags: flags.to_vec(), power_loss: Some(names), ..Options::default() };
    let mut trial = Trial::new(options, seed::random(1000 + cluster as u64))?;
    for injection in injections {
        let begun = Instant::now();
        let survived = trial.inject(*injection).await;
        if let Err(error) = &survived {
            let kept = trial.keep().context("keep what is left of a failure")?;
            println!("{error:#}\nlogs, and what the last power loss left: {}", kept.display());
        }
        let failed = survived.is_err();
        report.add(cluster, names, *injection, begun, survived.ok());
        if failed {
            break;
        }
    }
    Ok(())
}
