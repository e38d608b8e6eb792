//! `/local_program`: runs a fixed executable and returns its exit status and, for a run with input,
//! its output.
//!
//! A request waits in the [`queue`] for a [`Turn`], or is refused. A dedicated task then supervises the
//! program until it exits, times out or exceeds an output limit. The task owns the program, so a
//! request that is dropped neither leaks nor interrupts it.
//!
//! Invariants:
//! - The program, arguments and environment are fixed. No shell or search path is involved, and a
//!   request's data goes only to standard input.
//! - At most `running_max` programs exist, including zombies and programs being killed. Processes left
//!   in a program's group are killed with it, and reaped by `App::main` if they are reparented to this
//!   process.
//! - The process group is killed and the program reaped before its permit is released.
//! - The response waits for leftover processes only while they hold the pipe of its output.
//! - Precomputed runs have a lower priority, and start only while over half of the permits are free.
//!
//! Known limitations: a program that moves to another process group or session escapes the kill. If
//! this process is killed by SIGKILL, running programs continue until they exit. Requires Linux 5.3
//! or later (`pidfd_open`).

pub mod buffers;
pub mod config;
pub mod error;
mod error_output;
mod metrics;
mod pipes;
mod precompute;
mod process;
mod queue;
mod runs;

use std::num::NonZero;
use std::sync::Arc;

use anyhow::Context;
use hearthdb_monitoring::log_throttle::LogThrottle;
use prometheus::Registry;
use tokio::sync::watch;
use tracing::warn;

use crate::local_program::buffers::{Buffer, BufferBudget};
use crate::local_program::config::LocalProgramConfig;
use crate::local_program::error::LocalProgramError;
use crate::local_program::error_output::ErrorLog;
use crate::local_program::metrics::{Metrics, Outcome};
use crate::local_program::queue::{RunPermit, RunQueue};
pub use crate::local_program::runs::RunResult;
use crate::local_program::runs::{Run, RunnerState};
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
            queue: RunQueue::new(&config),
            buffers: BufferBudget::new(config.buffer_bytes_max),
            error_log: ErrorLog::new(),
            warnings: LogThrottle::default(),
            stop: watch::Sender::new(false),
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

    /// Returns an exit status from the pool, if there is one. Each status is returned only once.
    pub fn take_precomputed(&self) -> Option<ComputeResult<u8>> {
        self.shared.pool.take()
    }

    /// Returns an empty buffer for the input of a run.
    pub fn input_buffer(&self) -> Buffer {
        self.shared.buffers.input()
    }

    /// Returns a turn if a run can start at once.
    pub fn try_turn(&self) -> Option<Turn> {
        self.shared.queue.try_acquire().map(|permit| Turn { shared: self.shared.clone(), permit })
    }

    /// Waits in the queue. Dropping the future leaves it.
    ///
    /// # Errors
    /// Fails with [`LocalProgramError::Overloaded`] or [`LocalProgramError::Stopping`].
    pub async fn wait_for_turn(&self) -> Result<Turn, LocalProgramError> {
        let shared = self.shared.clone();
        let waiting = shared.metrics.track_queued();
        let permit = shared.queue.acquire().await;
        waiting.mark_dequeued();
        let permit =
            permit.inspect_err(|error| shared.metrics.record_outcome(Outcome::of_error(error)))?;
        Ok(Turn { shared, permit })
    }

    /// Starts no further run, terminates those in progress, and waits until they have ended.
    pub async fn shut_down(&self) {
        self.shared.queue.close();
        self.shared.stop.send_replace(true);
        self.shared.stop.closed().await;
    }
}

/// The right to start one run.
pub struct Turn {
    shared: Arc<RunnerState>,
    permit: RunPermit,
}

impl Turn {
    /// Runs the program, and logs its standard error under `request_id`. The run continues if the future
    /// is dropped. Requires a Tokio runtime with I/O and time enabled.
    ///
    /// # Errors
    /// See [`LocalProgramError`].
    pub async fn run(
        self,
        request_id: String,
        input: Option<Buffer>,
    ) -> Result<RunResult, LocalProgramError> {
        let Self { shared, permit } = self;
        let run = Run { permit, request_id: Some(request_id), input };
        let task = tokio::spawn(shared.clone().supervise(run));
        let result =
            task.await.map_err(|error| LocalProgramError::ExitStatusLost(error.into()))??;
        shared.pool.record_live_result();
        Ok(result)
    }
}

#[cfg(test)]
mod tests;
