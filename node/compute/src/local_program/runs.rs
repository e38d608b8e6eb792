//! Supervision of each run, from acquiring a run permit until the program is reaped, and the state
//! that runs share.

use std::io;
use std::os::unix::process::ExitStatusExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rustix::process::Pid;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{Instant, sleep_until};
use tracing::{debug, warn};

use crate::PRODUCER_NICENESS;
use crate::local_program::config::LocalProgramConfig;
use crate::local_program::error::LocalProgramError;
use crate::local_program::metrics::{Metrics, Outcome};
use crate::local_program::output::Output;
use crate::local_program::process::{Process, ProcessExit, SpawnedProcess};
use crate::pool::Pool;
use crate::workers::Workers;

/// Minimum retry delay suggested to a rejected caller. `Retry-After` has a resolution of one
/// second.
const RETRY_AFTER_MIN: Duration = Duration::from_secs(1);

/// Returns the niceness, relative to this process, of the program for the last of `requests`.
///
/// The first program on each core has the normal priority. Three levels halve the scheduling weight
/// (sched(7)), so each doubling of the programs adds only the weight of one, and the node keeps its
/// share. The limit leaves a program an eighth of the normal weight, in case the others only sleep.
pub(super) fn request_niceness(requests: usize, cores: usize) -> i32 {
    3 * requests.div_ceil(cores).max(1).ilog2().min(3).cast_signed()
}

/// State shared by requests and supervisor tasks.
pub(super) struct RunnerState {
    pub(super) config: LocalProgramConfig,
    pub(super) metrics: Metrics,
    /// Admission permits, covering both running and queued requests. A request that gets no permit
    /// is rejected.
    pub(super) admission_permits: Arc<Semaphore>,
    /// Permits to start a program, granted in FIFO order.
    pub(super) run_permits: Arc<Semaphore>,
    /// Moving average of recent run times, in milliseconds.
    pub(super) average_run_ms: AtomicU64,
    /// Threads that spawn programs.
    pub(super) spawners: Workers<()>,
    pub(super) cores: usize,
    /// Precomputed exit statuses.
    pub(super) pool: Pool<u8>,
}

/// A run permit and, for a request, its admission permit. Both are released when the program is
/// reaped.
pub(super) struct RunPermits {
    pub(super) _admission_permit: Option<OwnedSemaphorePermit>,
    pub(super) _run_permit: OwnedSemaphorePermit,
}

/// The reason for a run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RunPurpose {
    /// The run serves a waiting request.
    Request,
    /// The run fills the pool.
    Precompute,
}

/// The exit status and CPU time of a run.
pub(super) struct RunResult {
    pub(super) status: u8,
    pub(super) cpu_time: Duration,
}

/// The channel that receives the result of a run.
pub(super) type Reply = oneshot::Sender<Result<RunResult, LocalProgramError>>;

impl RunnerState {
    /// Starts the program and supervises it until it is reaped.
    pub(super) async fn supervise(
        self: Arc<Self>,
        permits: RunPermits,
        purpose: RunPurpose,
        mut reply: Reply,
    ) {
        let running = self.metrics.track_running();
        let start = Instant::now();
        let (process, mut output) = match self.start(purpose).await {
            Ok(started) => started,
            Err(error) => {
                self.metrics.record_outcome(Outcome::SpawnError);
                drop((running, permits));
                let _ = reply.send(Err(error));
                return;
            }
        };
        let id = process.id();
        let timeout = self.config.timeout;
        // Wait for the first event that ends the run. The program is then still alive or a zombie.
        let kill_reason = tokio::select! {
            // Poll in this order, so that a program that exits just in time reports its status.
            biased;
            // An error means that the runtime is shutting down, which reaping will report.
            _ = process.wait_for_exit() => None,
            () = reply.closed() => {
                let error = LocalProgramError::exit_status_lost("the request was cancelled");
                Some((Outcome::Cancelled, error))
            }
            bytes = output.read_until_limit() => {
                Some((Outcome::OutputLimit, LocalProgramError::OutputLimit { bytes }))
            }
            () = sleep_until(start + timeout) => {
                Some((Outcome::Timeout, LocalProgramError::Timeout { after: timeout }))
            }
        };
        let elapsed = start.elapsed();
        self.metrics.record_duration(elapsed);
        self.update_average(elapsed);
        let Some((outcome, error)) = kill_reason else {
            let result = self.interpret_exit(process.reap().await, id, output);
            // Release the permits before replying, so that an immediate follow-up request is not
            // rejected.
            drop((running, permits));
            let _ = reply.send(result);
            return;
        };
        self.metrics.record_outcome(outcome);
        process.kill();
        debug!(
            %error,
            process = id.as_raw_pid(),
            output = output.into_text(),
            "killed the local program"
        );
        // Reply before releasing the permits: the program may be slow to die, and counts against
        // the limit until then.
        let _ = reply.send(Err(error));
        if let Err(error) = process.reap().await {
            warn!(%error, process = id.as_raw_pid(), "cannot reap the local program");
        }
        drop((running, permits));
    }

    /// Acquires a run permit for precomputation, unless half of the permits are already in use.
    pub(super) fn try_acquire_precompute_permits(&self) -> Option<RunPermits> {
        if self.run_permits.available_permits() <= self.config.running_max / 2 {
            return None;
        }
        let run_permit = Arc::clone(&self.run_permits).try_acquire_owned().ok()?;
        Some(RunPermits { _admission_permit: None, _run_permit: run_permit })
    }

    /// Starts the program, on a thread that may block.
    async fn start(
        self: &Arc<Self>,
        purpose: RunPurpose,
    ) -> Result<(Process, Output), LocalProgramError> {
        let shared = self.clone();
        let niceness = match purpose {
            RunPurpose::Precompute => PRODUCER_NICENESS,
            RunPurpose::Request => {
                let permits = self.config.running_max + self.config.queue_max;
                request_niceness(permits - self.admission_permits.available_permits(), self.cores)
            }
        };
        let start = move |_: &mut ()| SpawnedProcess::start(&shared.config, niceness);
        // The queue is never full, because its capacity equals the number of run permits.
        let started = self
            .spawners
            .run(1, Duration::ZERO, start)
            .await
            .map_err(|_| LocalProgramError::exit_status_lost("the spawner thread exited"))?;
        started?.register(self.config.output_bytes_max).map_err(LocalProgramError::ExitStatusLost)
    }

    /// Converts the wait status of a program into the caller's result.
    fn interpret_exit(
        &self,
        exit: io::Result<ProcessExit>,
        id: Pid,
        output: Output,
    ) -> Result<RunResult, LocalProgramError> {
        let ProcessExit { status, cpu_time } = exit.map_err(|error| {
            self.metrics.record_outcome(Outcome::ExitStatusLost);
            LocalProgramError::ExitStatusLost(error)
        })?;
        // An exit code has eight bits. A program without an exit code was terminated by a signal.
        if let Some(status) = status.code().and_then(|code| u8::try_from(code).ok()) {
            self.metrics.record_outcome(Outcome::Ok);
            return Ok(RunResult { status, cpu_time });
        }
        self.metrics.record_outcome(Outcome::Signal);
        let signal = status.signal().unwrap_or_default();
        debug!(
            signal,
            process = id.as_raw_pid(),
            output = output.into_text(),
            "the local program was terminated by a signal"
        );
        Err(LocalProgramError::Signal { signal })
    }

    /// Updates the moving average, giving the new sample a weight of one eighth.
    fn update_average(&self, elapsed: Duration) {
        let elapsed_ms = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX / 8);
        let old_ms = self.average_run_ms.load(Ordering::Relaxed);
        // Concurrent updates may overwrite each other, which is acceptable for an estimate.
        self.average_run_ms.store(old_ms - old_ms / 8 + elapsed_ms / 8, Ordering::Relaxed);
    }

    /// Estimates the time until the currently queued requests have been served.
    pub(super) fn retry_after(&self) -> Duration {
        let rounds = self.config.queue_max / self.config.running_max + 1;
        let average_run_time = Duration::from_millis(self.average_run_ms.load(Ordering::Relaxed));
        let drain_time = average_run_time.saturating_mul(u32::try_from(rounds).unwrap_or(u32::MAX));
        drain_time.min(self.config.timeout).max(RETRY_AFTER_MIN)
    }
}
