//! `/local_program`: runs one fixed executable and answers its exit status.
//!
//! A caller takes a place (or is refused), waits for its turn, and then a task of its own watches the
//! program for its whole life: until it exits, its time is up, it floods its output, or the caller has gone
//! away. The task, not the caller, owns the program, so that a dropped future leaves nothing behind.
//!
//! Invariants:
//! - No shell, no search path, nothing from a request: the same program, arguments and environment always.
//! - At most `running_max` programs exist, those that are being killed and zombies included; at most
//!   `waiting_max` callers wait. What a program leaves behind in its group is killed with it, and waited for by
//!   [`crate::orphans`] where that falls to this process.
//! - The program's process group is killed and the program reaped before its place is given away.
//! - An answer does not wait for what the program left behind, even when that holds its output open.
//! - Programs that run ahead of callers are nicer, and at least half of the turns are left to callers.
//!
//! Known shortcomings: a program that moves to another process group or session escapes the kill; and when
//! this process is killed by SIGKILL, running programs go on until they end by themselves. Linux only, 5.3
//! or later (`pidfd_open`).

mod ahead;
pub mod config;
pub mod error;
mod metrics;
mod output;
mod process;
mod runs;

use std::num::NonZero;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use prometheus::Registry;
use tokio::sync::{Semaphore, oneshot};
use tracing::warn;

use crate::compute::local_program::config::LocalProgramConfig;
use crate::compute::local_program::error::{LocalProgramError, LocalProgramSetupError};
use crate::compute::local_program::metrics::{Metrics, Outcome};
use crate::compute::local_program::runs::{Exit, Purpose, Shared, Slot};
use crate::compute::pool::{Answer, ComputeMetrics, Pool, Source};
use crate::compute::workers::Workers;
use crate::compute::{NICENESS, PRODUCER_NICENESS};

/// How many threads start programs: for half of its time a start waits for the new process.
const STARTERS_PER_CORE: usize = 2;

/// Runs the configured program for callers; clones share the limits.
#[derive(Clone)]
pub struct LocalProgram {
    shared: Arc<Shared>,
    /// Held by the clones only: when it is gone, nothing runs ahead any more.
    _owner: Arc<()>,
}

impl LocalProgram {
    /// Checks the configuration and registers the metrics `hearth_local_program_…`. Whether the program exists is seen at
    /// each run.
    ///
    /// With a pool it has to be called within a Tokio runtime, where the producer runs until the last clone
    /// is dropped.
    ///
    /// # Errors
    /// See [`LocalProgramSetupError`].
    pub fn new(
        config: LocalProgramConfig,
        registry: &Registry,
        metrics: &ComputeMetrics,
    ) -> Result<Self, LocalProgramSetupError> {
        config.check()?;
        // Descriptors inherited from a supervisor may lack close-on-exec.
        if let Err(error) = crate::sys::mark_close_on_exec() {
            warn!(%error, "cannot keep inherited descriptors from local programs");
        }
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        let starters = config.running_max.min(STARTERS_PER_CORE * cores);
        let start_ahead =
            |ahead_max| Workers::start("program-ahead", PRODUCER_NICENESS, ahead_max, 1, vec![()]);
        let ahead_max = config.ahead_max();
        let shared = Shared {
            metrics: Metrics::new(registry)?,
            places: Arc::new(Semaphore::new(config.running_max + config.waiting_max)),
            turns: Arc::new(Semaphore::new(config.running_max)),
            recent_ms: AtomicU64::new(0),
            starters: Workers::start("local-program", NICENESS, config.running_max, 1, vec![(); starters])?,
            starter_ahead: (ahead_max > 0).then(|| start_ahead(ahead_max)).transpose()?,
            pool: Pool::new(config.pool, metrics.endpoint("local_program")),
            config,
        };
        let (shared, owner) = (Arc::new(shared), Arc::new(()));
        if ahead_max > 0 {
            tokio::spawn(ahead::produce(shared.clone(), Arc::downgrade(&owner)));
        }
        Ok(Self { shared, _owner: owner })
    }

    /// The exit status of a run that nobody else gets: from the pool, or of a run now.
    ///
    /// Refused at once when all places are taken, else waits for a turn. Dropping the future gives the place
    /// back, and kills the program if it runs. Needs a Tokio runtime with I/O and time.
    ///
    /// # Errors
    /// See [`LocalProgramError`].
    pub async fn run(&self) -> Result<Answer<u8>, LocalProgramError> {
        let shared = &self.shared;
        if let Some(value) = shared.pool.take() {
            return Ok(Answer { value, source: Source::Pool });
        }
        let value = self.run_now().await?.status;
        shared.pool.count_live();
        Ok(Answer { value, source: Source::Live })
    }

    async fn run_now(&self) -> Result<Exit, LocalProgramError> {
        let shared = &self.shared;
        let Ok(place) = shared.places.clone().try_acquire_owned() else {
            shared.metrics.count(Outcome::Overloaded);
            return Err(LocalProgramError::Overloaded { retry_after: shared.retry_after() });
        };
        let waiting = shared.metrics.waiting();
        let turn = shared.turns.clone().acquire_owned().await;
        waiting.served();
        let Ok(turn) = turn else { return Err(LocalProgramError::lost("the queue is closed")) };
        let (answer, answered) = oneshot::channel();
        let slot = Slot { _place: Some(place), _turn: turn };
        tokio::spawn(shared.clone().watch(slot, Purpose::Call, answer));
        answered.await.unwrap_or_else(|_| Err(LocalProgramError::lost("the node is stopping")))
    }
}

#[cfg(test)]
mod tests;
