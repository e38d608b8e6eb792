//! `/local_program`: runs a fixed executable and returns its exit status.
//!
//! A request takes an admission permit (or is rejected) and waits for a run permit. A dedicated
//! task then supervises the program until it exits, times out or exceeds the output limit, or the
//! request is cancelled. The task owns the program, so dropping the request's future leaks nothing.
//!
//! Invariants:
//! - The program, arguments and environment are fixed. No shell, search path or request data is
//!   involved.
//! - At most `running_max` programs exist, including zombies and programs being killed, and at most
//!   `queue_max` requests are queued. Processes left in a program's group are killed with it, and
//!   reaped by `App::main` if they are reparented to this process.
//! - The process group is killed and the program reaped before its permits are released.
//! - The response does not wait for leftover processes, even if they hold the output pipe open.
//! - Precomputed runs have a lower priority, and leave at least half of the run permits to
//!   requests.
//!
//! Known limitations: a program that moves to another process group or session escapes the kill. If
//! this process is killed by SIGKILL, running programs continue until they exit. Requires Linux 5.3
//! or later (`pidfd_open`).

pub mod config;
pub mod error;
mod metrics;
mod output;
mod precompute;
mod process;
mod runs;

use std::num::NonZero;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use anyhow::Context;
use prometheus::Registry;
use tokio::sync::{Semaphore, oneshot};
use tracing::warn;

use crate::local_program::config::LocalProgramConfig;
use crate::local_program::error::LocalProgramError;
use crate::local_program::metrics::{Metrics, Outcome};
use crate::local_program::runs::{RunPermits, RunPurpose, RunResult, RunnerState};
use crate::pool::{ComputeMetrics, ComputeResult, Pool};
use crate::workers::Workers;

/// Number of spawner threads per core. A spawn spends half of its time waiting for the new process.
const SPAWNERS_PER_CORE: usize = 2;

/// Runs the configured program on request. Clones share the limits.
#[derive(Clone)]
pub struct LocalProgram {
    shared: Arc<RunnerState>,
    /// Held only by clones of this handle. Precomputation stops when the last clone is dropped.
    _owner: Arc<()>,
}

impl LocalProgram {
    /// Registers the `hearth_local_program_…` metrics and starts the spawner threads. The program's
    /// existence is checked on each run.
    ///
    /// If a pool is configured, this must be called within a Tokio runtime, where the producer runs
    /// until the last clone is dropped.
    ///
    /// # Errors
    /// Fails if the metrics are already registered, or the threads cannot be started.
    pub fn new(
        config: LocalProgramConfig,
        registry: &Registry,
        metrics: &ComputeMetrics,
    ) -> anyhow::Result<Self> {
        // Descriptors inherited from a supervisor may lack close-on-exec.
        if let Err(error) = hearthdb_sys::mark_close_on_exec() {
            warn!(
                %error,
                "cannot set close-on-exec on inherited file descriptors; local programs may \
                 inherit them"
            );
        }
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        let spawner_count = config.running_max.min(SPAWNERS_PER_CORE * cores);
        let spawners =
            Workers::start("local-program", config.running_max, 1, vec![(); spawner_count]);
        let precompute_limit = config.precompute_runs_max();
        let shared = RunnerState {
            metrics: Metrics::new(registry).context("cannot register the local program metrics")?,
            admission_permits: Arc::new(Semaphore::new(config.running_max + config.queue_max)),
            run_permits: Arc::new(Semaphore::new(config.running_max)),
            average_run_ms: AtomicU64::new(0),
            spawners: spawners.context("cannot start the spawner threads")?,
            cores,
            pool: Pool::new(config.pool, metrics.endpoint("local_program")),
            config,
        };
        let (shared, owner) = (Arc::new(shared), Arc::new(()));
        if precompute_limit > 0 {
            let input = (shared.clone(), Arc::downgrade(&owner));
            let start = |(shared, owners)| precompute::produce(shared, owners);
            tokio::spawn(metrics.supervisor.restarting("local program producer", input, start));
        }
        Ok(Self { shared, _owner: owner })
    }

    /// Returns an exit status from the pool or from a new run. Each status is returned only once.
    ///
    /// Fails immediately if the queue is full, and otherwise waits for a run permit. Dropping the
    /// future releases the permits and kills the program if it is running. Requires a Tokio runtime
    /// with I/O and time enabled.
    ///
    /// # Errors
    /// See [`LocalProgramError`].
    pub async fn run(&self) -> Result<ComputeResult<u8>, LocalProgramError> {
        let shared = &self.shared;
        if let Some(result) = shared.pool.take() {
            return Ok(result);
        }
        let value = self.run_now().await?.status;
        shared.pool.record_live_result();
        Ok(ComputeResult::live(value))
    }

    async fn run_now(&self) -> Result<RunResult, LocalProgramError> {
        let shared = &self.shared;
        let Ok(admission) = shared.admission_permits.clone().try_acquire_owned() else {
            shared.metrics.record_outcome(Outcome::Overloaded);
            return Err(LocalProgramError::Overloaded { retry_after: shared.retry_after() });
        };
        let waiting = shared.metrics.track_queued();
        let run_permit = shared.run_permits.clone().acquire_owned().await;
        waiting.mark_dequeued();
        let Ok(run_permit) = run_permit else {
            return Err(LocalProgramError::exit_status_lost("the queue is closed"));
        };
        let (reply, response) = oneshot::channel();
        let permits = RunPermits { _admission_permit: Some(admission), _run_permit: run_permit };
        tokio::spawn(shared.clone().supervise(permits, RunPurpose::Request, reply));
        response.await.unwrap_or_else(|_| {
            Err(LocalProgramError::exit_status_lost("the node is shutting down"))
        })
    }
}

#[cfg(test)]
mod tests;
