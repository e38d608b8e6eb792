//! Runs the program while the node is idle and pools the exit statuses for future requests.
//!
//! A run starts when the pool lacks more results than there are runs in flight, and the pause that
//! limits CPU use has elapsed. A failed run adds nothing to the pool and delays the next attempt.
//! Clients see the error from their own runs.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use tracing::debug;

use crate::PRODUCER_POLL_INTERVAL;
use crate::local_program::error::LocalProgramError;
use crate::local_program::queue::RunPermit;
use crate::local_program::runs::{Run, RunnerState};

/// Assumed CPU time of a run until the first run has been measured.
const INITIAL_CPU_ESTIMATE: Duration = Duration::from_millis(2);

/// CPU time needed to spawn a program, which is not included in the program's own usage.
const SPAWN_CPU_TIME: Duration = Duration::from_micros(100);

/// Delay before the next run after a failure.
const FAILURE_PAUSE: Duration = Duration::from_secs(1);

/// Keeps the pool full until all owners are dropped, then kills the runs in flight.
pub(super) async fn produce(shared: Arc<RunnerState>, owners: Weak<()>) {
    let mut in_flight = JoinSet::new();
    let mut next_start = Instant::now();
    let mut cpu_time = INITIAL_CPU_ESTIMATE;
    while owners.strong_count() > 0 {
        while let Some(result) = in_flight.try_join_next() {
            match result {
                Ok(Ok(measured)) => cpu_time = measured + SPAWN_CPU_TIME,
                Ok(Err(error)) => {
                    debug!(%error, "failed to precompute a local program result");
                    next_start = Instant::now() + FAILURE_PAUSE;
                }
                // Ignore a task that was aborted or panicked.
                Err(_) => {}
            }
        }
        let due = shared.pool.refill_count() > in_flight.len()
            && in_flight.len() < shared.config.precompute_runs_max();
        let now = Instant::now();
        if due && now >= next_start {
            let is_idle = shared.queue.running() < shared.config.running_max.div_ceil(2);
            match is_idle.then(|| shared.queue.try_acquire()).flatten() {
                Some(permit) => {
                    in_flight.spawn(run(shared.clone(), permit));
                    next_start = now + cpu_time + shared.pool.config().pause_after(cpu_time);
                }
                None => next_start = now + PRODUCER_POLL_INTERVAL,
            }
        }
        let next = if due { next_start } else { Instant::now() + PRODUCER_POLL_INTERVAL };
        // Wake at least once per tick to handle finished runs and expired results.
        sleep_until(next.min(Instant::now() + PRODUCER_POLL_INTERVAL)).await;
    }
}

/// Runs the program once and adds its exit status to the pool. Returns the CPU time it used.
async fn run(shared: Arc<RunnerState>, permit: RunPermit) -> Result<Duration, LocalProgramError> {
    let result =
        Arc::clone(&shared).supervise(Run { permit, request_id: None, input: None }).await?;
    shared.pool.fill([result.status]);
    Ok(result.cpu_time)
}
