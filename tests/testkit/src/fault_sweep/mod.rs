//! Fails each file system call of a scenario in turn, like SQLite's I/O error tests.
//!
//! The scenario consists of [`Stage`]s. Each starts from a saved data directory, so that a run need
//! not repeat the stages before its fault. [`Sweep::record`] runs every stage without a fault and
//! lists its calls. [`Sweep::run`] then repeats a stage for each [`Case`].
//!
//! A node may fail requests during a fault, and may exit with an error, which ends the fault and
//! restarts the node. Only sled may panic. The stage must then complete, and the node must be ready,
//! accept a write, write a checkpoint and return every acknowledged value, also after a restart.
//! A shortage of descriptors must not make a node exit.
//!
//! Known limitations: requires Linux. A failed call has no effect, so there are no short writes,
//! and `statfs` reports free space during ENOSPC, as under a quota.

mod injector;
mod run;
mod scenario;
mod seccomp;

use std::fmt;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use futures_util::{Stream, StreamExt, TryStreamExt, stream};

pub use self::injector::{Call, Fault, Signature};
use self::scenario::Scenario;
pub use self::scenario::Stage;

/// One run of the sweep.
#[derive(Clone, Debug)]
pub struct Case {
    /// The part of the scenario that runs.
    pub stage: Stage,
    /// The fault that is injected.
    pub fault: Fault,
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.stage, self.fault)
    }
}

/// The outcome of a case that passed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The process kept running, or the command succeeded.
    Tolerated,
    /// The process exited with an error and was started again.
    Restarted,
    /// The call did not occur. The number of periodic calls depends on timing.
    NotReached,
}

/// The scenario, and the faults that can be injected into it.
#[derive(Debug)]
pub struct Sweep {
    scenario: Arc<Scenario>,
    cases: Vec<Case>,
}

impl Sweep {
    /// Prepares the scenario, and records the calls of `stages`, running `jobs` of them at a time.
    ///
    /// # Errors
    /// A stage fails without a fault, or does not perform the operation that it exists to test.
    pub async fn record(stages: &[Stage], jobs: usize) -> Result<Self> {
        let scenario = Scenario::prepare().await.context("prepare the scenario")?;
        let scenario = Arc::new(scenario);
        let recordings = stream::iter(stages).map(async |&stage| {
            let recorded = run_on_thread(&scenario, stage, None).await;
            let (_, calls) = recorded.with_context(|| format!("{stage:?} without a fault"))?;
            let (operation, file) = stage.essential_call();
            let mut signatures = calls.iter().map(|call| &call.signature);
            ensure!(
                signatures.any(|call| call.operation == operation && call.file.contains(file)),
                "{stage:?} did not {operation} {file}: {calls:?}"
            );
            let calls = calls.iter().filter(|call| !call.is_repeated_poll());
            let faults = calls.flat_map(Fault::all);
            Ok(Vec::from_iter(faults.map(|fault| Case { stage, fault })))
        });
        let cases = recordings.buffered(jobs).try_concat().await?;
        Ok(Self { scenario, cases })
    }

    /// Returns a case for each recorded call and each way in which it can fail.
    pub fn cases(&self) -> &[Case] {
        &self.cases
    }

    /// Runs `cases`, `jobs` at a time, and yields each with its result. A failed case keeps its
    /// data and logs, and its error names their directory.
    pub fn run<'a>(
        &self,
        cases: impl IntoIterator<Item = &'a Case>,
        jobs: usize,
    ) -> impl Stream<Item = (&'a Case, Result<Outcome>)> {
        let runs = stream::iter(cases).map(async |case| {
            let result = run_on_thread(&self.scenario, case.stage, Some(case.fault.clone())).await;
            (case, result.map(|(outcome, _)| outcome))
        });
        runs.buffer_unordered(jobs)
    }
}

/// Runs a stage on its own thread, because copying files and reaping processes block.
async fn run_on_thread(
    scenario: &Arc<Scenario>,
    stage: Stage,
    fault: Option<Fault>,
) -> Result<(Outcome, Vec<Call>)> {
    let scenario = Arc::clone(scenario);
    let run = move || {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_all().build()?;
        runtime.block_on(scenario.run(stage, fault.as_ref()))
    };
    tokio::task::spawn_blocking(run).await?
}
