//! Supervision of each run, from its start until the program is reaped, and the state that runs share.

use std::future::pending;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use hearthdb_monitoring::log_throttle::LogThrottle;
use rustix::process::{Pid, Signal};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::{debug, warn};

use crate::PRODUCER_NICENESS;
use crate::local_program::buffers::{Buffer, BufferBudget};
use crate::local_program::config::LocalProgramConfig;
use crate::local_program::error::LocalProgramError;
use crate::local_program::error_output::{ErrorLog, ErrorOutput};
use crate::local_program::metrics::{Metrics, Outcome, RunningGuard};
use crate::local_program::pipes::{self, Pipes};
use crate::local_program::process::{Process, ProcessExit, SpawnedProcess};
use crate::local_program::queue::{RunPermit, RunQueue};
use crate::pool::Pool;
use crate::workers::Workers;

/// Time between SIGTERM and SIGKILL.
pub(super) const TERMINATION_GRACE: Duration = Duration::from_secs(2);

/// Age at which a run's processes are marked as the first to be killed if memory runs out. A younger
/// run has taken little memory, and a short program would pay much of its cost for the marking. Marking
/// at the start would also miss a child that is forked at once, and could hit a process that still
/// shares the node's memory, which the kernel would kill together with it.
const OOM_MARK_DELAY: Duration = Duration::from_millis(10);

/// Returns the niceness, relative to this process, of the program that is the last of `running`.
///
/// The first program on each core has the normal priority. Three levels halve the scheduling weight
/// (sched(7)), so each doubling of the programs adds only the weight of one, and the node keeps its
/// share. The limit leaves a program an eighth of the normal weight, in case the others only sleep.
pub(super) fn request_niceness(running: usize, cores: usize) -> i32 {
    3 * running.div_ceil(cores).max(1).ilog2().min(3).cast_signed()
}

/// State shared by requests and supervisor tasks.
pub(super) struct RunnerState {
    pub(super) config: LocalProgramConfig,
    pub(super) metrics: Metrics,
    pub(super) queue: RunQueue,
    pub(super) buffers: Arc<BufferBudget>,
    pub(super) error_log: ErrorLog,
    pub(super) warnings: LogThrottle,
    /// Becomes true when the runs must end. Each run holds a receiver until its program is reaped.
    pub(super) stop: watch::Sender<bool>,
    /// Threads that spawn programs.
    pub(super) spawners: Workers<()>,
    pub(super) cores: usize,
    /// Precomputed exit statuses.
    pub(super) pool: Pool<u8>,
}

/// A run that is about to start.
pub(super) struct Run {
    pub(super) permit: RunPermit,
    /// `None` for a run that fills the pool.
    pub(super) request_id: Option<String>,
    /// `None` if the program gets no input, and its output is discarded.
    pub(super) input: Option<Buffer>,
}

/// The result of a program that has exited.
#[derive(Debug)]
pub struct RunResult {
    /// The exit status.
    pub status: u8,
    /// The standard output, if the run had input.
    pub output: Option<Buffer>,
    pub(super) cpu_time: Duration,
}

impl RunnerState {
    /// Starts the program and supervises it until it has ended. Dropping the future kills it.
    pub(super) async fn supervise(
        self: Arc<Self>,
        run: Run,
    ) -> Result<RunResult, LocalProgramError> {
        let Run { permit, request_id, input } = run;
        let stop = self.stop.subscribe();
        let running = self.metrics.track_running();
        let niceness = match request_id {
            Some(_) => request_niceness(self.metrics.running(), self.cores),
            None => PRODUCER_NICENESS,
        };
        let started = self.start(niceness, input.is_some()).await;
        let (process, mut errors, pipes) =
            started.inspect_err(|_| self.metrics.record_outcome(Outcome::SpawnError))?;
        let result = match self.wait(&process, &mut errors, pipes.zip(input), stop.clone()).await {
            Ok(output) => interpret_exit(process.reap().await, output),
            Err(error) => {
                // The program may be slow to die, and counts against the limit until then.
                tokio::spawn(reap(process, (permit, running, stop.clone())));
                Err(error)
            }
        };
        self.metrics
            .record_outcome(result.as_ref().map_or_else(Outcome::of_error, |_| Outcome::Ok));
        let ending = result.as_ref().map(|result| result.status);
        self.error_log.log(request_id.as_deref(), ending, &errors.into_text());
        result
    }

    /// Starts the program, on a thread that may block.
    async fn start(
        self: &Arc<Self>,
        niceness: i32,
        has_input: bool,
    ) -> Result<(Process, ErrorOutput, Option<Pipes>), LocalProgramError> {
        let shared = self.clone();
        let start = move |_: &mut ()| SpawnedProcess::start(&shared.config, niceness, has_input);
        // The queue is never full, because its capacity equals the number of run permits.
        let started = self
            .spawners
            .run(1, Duration::ZERO, start)
            .await
            .map_err(|_| LocalProgramError::exit_status_lost("the spawner thread exited"))?;
        started?.register().map_err(LocalProgramError::ExitStatusLost)
    }

    /// Waits until the program has exited, and returns its output if it had input.
    ///
    /// # Errors
    /// Returns the reason for which the program has been terminated instead.
    async fn wait(
        self: &Arc<Self>,
        process: &Process,
        errors: &mut ErrorOutput,
        exchange: Option<(Pipes, Buffer)>,
        mut stop: watch::Receiver<bool>,
    ) -> Result<Option<Buffer>, LocalProgramError> {
        let start = Instant::now();
        let (stdin, mut stdout) =
            exchange.map(|(pipes, input)| ((pipes.stdin, input), pipes.stdout)).unzip();
        // Both pipes stay open until the program has ended, so that it never takes a part of its input
        // for the whole.
        let mut writing = pin!(async {
            let Some((stdin, input)) = stdin else { return Ok(()) };
            pipes::write_input(stdin, input).await.map_err(LocalProgramError::ExitStatusLost)
        });
        let exit = async {
            let output = match &mut stdout {
                Some(stdout) => {
                    let bytes_max = self.config.body_bytes_max;
                    Some(pipes::read_output(stdout, self.buffers.output(), bytes_max).await?)
                }
                None => None,
            };
            process.wait_for_exit().await.map_err(LocalProgramError::ExitStatusLost)?;
            Ok(output)
        };
        let result = tokio::select! {
            // Poll in this order, so that a program that exits just in time reports its status.
            biased;
            result = exit => result,
            Err(error) = &mut writing => Err(error),
            Err(error) = errors.read_to_end() => Err(error),
            () = sleep_until(start + self.config.timeout) => {
                Err(LocalProgramError::Timeout { after: self.config.timeout })
            }
            _ = stop.wait_for(|must_stop| *must_stop) => Err(LocalProgramError::Interrupted),
            never = self.mark_for_oom_kill(process.id()) => never,
        };
        self.metrics.record_duration(start.elapsed());
        self.queue.record_run(start.elapsed());
        if result.is_err() {
            terminate(process, errors).await;
        }
        result
    }

    /// Makes the kernel kill the processes of `group` before the node, if memory runs out.
    async fn mark_for_oom_kill(self: &Arc<Self>, group: Pid) -> ! {
        sleep(OOM_MARK_DELAY).await;
        let shared = self.clone();
        tokio::task::spawn_blocking(move || {
            if let Err(error) = hearthdb_sys::mark_group_for_oom_kill(group)
                && shared.warnings.should_log("oom_score_adj")
            {
                warn!(
                    %error,
                    "cannot raise the oom_score_adj of the local program, so the kernel may kill the \
                     node instead of it when memory runs out. Mount /proc writable"
                );
            }
        });
        pending().await
    }
}

/// Sends SIGTERM to the program's group, and SIGKILL once the group has ended or had its time.
async fn terminate(process: &Process, errors: &mut ErrorOutput) {
    process.signal(Signal::TERM);
    // A shell exits at once, while its children clean up. They hold the pipe until they have exited.
    let ending = async { tokio::join!(process.wait_for_exit(), errors.read_to_end()) };
    if timeout(TERMINATION_GRACE, ending).await.is_err() {
        debug!(process = process.id().as_raw_pid(), "the local program has outlasted SIGTERM");
    }
    process.signal(Signal::KILL);
}

/// Reaps a program that has been killed, and then releases `_guards`.
async fn reap(process: Process, _guards: (RunPermit, RunningGuard, watch::Receiver<bool>)) {
    let id = process.id();
    if let Err(error) = process.reap().await {
        warn!(%error, process = id.as_raw_pid(), "cannot reap the local program");
    }
}

/// Converts the wait status of a program into the caller's result.
fn interpret_exit(
    exit: io::Result<ProcessExit>,
    output: Option<Buffer>,
) -> Result<RunResult, LocalProgramError> {
    let ProcessExit { status, cpu_time } = exit.map_err(LocalProgramError::ExitStatusLost)?;
    // An exit code has eight bits. A program without an exit code was terminated by a signal.
    match status.code().and_then(|code| u8::try_from(code).ok()) {
        Some(status) => Ok(RunResult { status, output, cpu_time }),
        None => Err(LocalProgramError::Signal { signal: status.signal().unwrap_or_default() }),
    }
}
