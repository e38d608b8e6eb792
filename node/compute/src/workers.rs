//! A thread pool with one bounded queue, for work that must not run on the async threads.
//!
//! `tokio::task::spawn_blocking` is unsuitable: its queue is unbounded, its threads have no state,
//! and a 25 µs job cost twice as much when measured on two cores.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;
use std::{io, thread};

use tokio::sync::oneshot;

use crate::locks::lock;

/// A job in the queue.
struct QueuedJob<S> {
    units: usize,
    pause_after: Duration,
    job: Job<S>,
}

/// A unit of work that captures its reply channel.
type Job<S> = Box<dyn FnOnce(&mut S) + Send>;

/// Worker threads, each with a state `S`, that take jobs from one FIFO queue.
///
/// Invariants:
/// - Queued jobs total at most `queue_max` caller-defined units, but an empty queue accepts any
///   job. Further jobs are rejected, not delayed.
/// - If there are several jobs per thread, a thread takes a batch of them.
/// - A job whose caller has been dropped is skipped.
/// - A panicking job terminates neither its thread nor the process. Its caller gets
///   [`JobError::Aborted`].
pub(super) struct Workers<S> {
    queue: Arc<Queue<S>>,
}

struct Queue<S> {
    /// A std mutex, held for a push or pop and never across an await or a job.
    state: Mutex<QueueState<S>>,
    /// Signalled for each job, and when the queue closes.
    changed: Condvar,
    queue_max: usize,
    /// Maximum number of jobs that a thread takes at once.
    batch_max: usize,
    threads: usize,
    /// Number of queued or running jobs, readable without the lock.
    unfinished_jobs: AtomicUsize,
}

struct QueueState<S> {
    jobs: VecDeque<QueuedJob<S>>,
    /// Total units of all queued jobs.
    units: usize,
    /// Set when the [`Workers`] are dropped, which makes the threads exit.
    closed: bool,
}

/// The reason why a job produced no result.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum JobError {
    /// The queue is full.
    QueueFull,
    /// The job panicked, or its thread exited before running it.
    Aborted,
}

impl<S: Send + 'static> Workers<S> {
    /// Starts one thread named `name` for each of `states`.
    pub(super) fn start(
        name: &str,
        queue_max: usize,
        batch_max: usize,
        states: Vec<S>,
    ) -> io::Result<Self> {
        let waiting = Mutex::new(QueueState { jobs: VecDeque::new(), units: 0, closed: false });
        // If a thread fails to spawn, dropping `workers` stops the threads that were already
        // started.
        let queue = Queue {
            state: waiting,
            changed: Condvar::new(),
            queue_max,
            batch_max,
            threads: states.len(),
            unfinished_jobs: AtomicUsize::new(0),
        };
        let workers = Self { queue: Arc::new(queue) };
        for state in states {
            let queue = workers.queue.clone();
            thread::Builder::new().name(name.to_owned()).spawn(move || queue.run_worker(state))?;
        }
        Ok(workers)
    }

    /// Returns whether no job is queued or running. Never blocks.
    pub(super) fn is_idle(&self) -> bool {
        self.queue.unfinished_jobs.load(Ordering::Relaxed) == 0
    }

    /// Runs `work` on a worker thread. It counts as `units` while queued. Dropping the future
    /// before the job starts cancels it.
    ///
    /// The thread sleeps for `pause_after` after finishing the batch that contains this job.
    pub(super) async fn run<R: Send + 'static>(
        &self,
        units: usize,
        pause_after: Duration,
        work: impl FnOnce(&mut S) -> R + Send + 'static,
    ) -> Result<R, JobError> {
        let (reply, result) = oneshot::channel();
        let job = move |state: &mut S| {
            if !reply.is_closed() {
                // If the caller has been dropped in the meantime, the result is discarded.
                let _ = reply.send(work(state));
            }
        };
        self.queue.push(QueuedJob { units, pause_after, job: Box::new(job) })?;
        result.await.map_err(|_| JobError::Aborted)
    }
}

impl<S> Drop for Workers<S> {
    fn drop(&mut self) {
        let mut state = lock(&self.queue.state);
        state.closed = true;
        state.jobs.clear();
        state.units = 0;
        self.queue.changed.notify_all();
    }
}

impl<S> Queue<S> {
    fn push(&self, job: QueuedJob<S>) -> Result<(), JobError> {
        let mut state = lock(&self.state);
        let total_units = state.units.saturating_add(job.units);
        if total_units > self.queue_max && !state.jobs.is_empty() {
            return Err(JobError::QueueFull);
        }
        state.units = total_units;
        state.jobs.push_back(job);
        self.unfinished_jobs.fetch_add(1, Ordering::Relaxed);
        drop(state);
        self.changed.notify_one();
        Ok(())
    }

    /// Moves this thread's share of the jobs, at least one, to `batch`. Returns false if the queue
    /// is closed.
    fn pop(&self, batch: &mut Vec<QueuedJob<S>>) -> bool {
        let mut state = lock(&self.state);
        loop {
            if state.closed {
                return false;
            }
            let share = state.jobs.len().div_ceil(self.threads).min(self.batch_max);
            for _ in 0..share {
                let Some(job) = state.jobs.pop_front() else {
                    break;
                };
                state.units -= job.units;
                batch.push(job);
            }
            if share > 0 {
                return true;
            }
            state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
    }

    fn run_worker(&self, mut state: S) {
        let mut batch = Vec::new();
        while self.pop(&mut batch) {
            let mut pause = Duration::ZERO;
            for QueuedJob { pause_after, job, .. } in batch.drain(..) {
                pause = pause.max(pause_after);
                // The panic hook has already reported a panic. The state may be partly updated, but
                // all state types in use remain valid.
                drop(catch_unwind(AssertUnwindSafe(|| job(&mut state))));
                self.unfinished_jobs.fetch_sub(1, Ordering::Relaxed);
            }
            if !pause.is_zero() {
                thread::sleep(pause);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn threads_keep_their_state() {
        let workers = Workers::start("test", 10, 4, vec![0]).unwrap();
        for expected in 1..=3 {
            let count = |state: &mut u32| {
                *state += 1;
                *state
            };
            assert_eq!(workers.run(1, Duration::ZERO, count).await, Ok(expected));
        }
    }

    #[tokio::test]
    async fn queue_is_bounded_and_skips_cancelled_jobs() {
        let workers = Arc::new(Workers::start("test", 1, 4, vec![()]).unwrap());
        let (release, held) = mpsc::channel::<()>();
        let (started, busy) = oneshot::channel();
        let first = tokio::spawn({
            let workers = workers.clone();
            async move {
                let hold = move |_: &mut ()| {
                    let _ = started.send(());
                    let _ = held.recv();
                };
                workers.run(1, Duration::ZERO, hold).await
            }
        });
        busy.await.unwrap();
        // The thread is blocked, so one job is queued and the next is rejected.
        let (ran, skipped) = mpsc::channel::<()>();
        let mut second = Box::pin(workers.run(1, Duration::ZERO, move |_| ran.send(()).unwrap()));
        assert!(second.as_mut().now_or_never().is_none());
        assert_eq!(workers.run(1, Duration::ZERO, |_| ()).await, Err(JobError::QueueFull));
        assert!(!workers.is_idle());
        drop(second);
        release.send(()).unwrap();
        assert_eq!(first.await.unwrap(), Ok(()));
        // The job was dropped without running: its sender is gone and nothing was sent.
        assert!(skipped.recv().is_err());
        assert_eq!(workers.run(1, Duration::ZERO, |_| ()).await, Ok(()));
    }

    #[tokio::test]
    async fn empty_queue_accepts_oversized_job() {
        let workers = Workers::start("test", 2, 4, vec![()]).unwrap();
        assert_eq!(workers.run(3, Duration::ZERO, |_| 7).await, Ok(7));
        let (release, held) = mpsc::channel::<()>();
        let mut first =
            Box::pin(workers.run(1, Duration::ZERO, move |_| held.recv().unwrap_or_default()));
        assert!(first.as_mut().now_or_never().is_none());
        while !lock(&workers.queue.state).jobs.is_empty() {
            tokio::task::yield_now().await;
        }
        let mut large = Box::pin(workers.run(3, Duration::ZERO, |_| 8));
        assert!(large.as_mut().now_or_never().is_none());
        assert_eq!(workers.run(1, Duration::ZERO, |_| ()).await, Err(JobError::QueueFull));
        release.send(()).unwrap();
        assert_eq!((first.await, large.await), (Ok(()), Ok(8)));
    }

    #[tokio::test]
    async fn worker_pauses_after_job() {
        const PAUSE: Duration = Duration::from_millis(50);
        let workers = Workers::start("test", 10, 4, vec![()]).unwrap();
        let started = std::time::Instant::now();
        assert_eq!(workers.run(1, PAUSE, |_| 1).await, Ok(1));
        // The pause delays the next job, not the result of this job.
        assert_eq!(workers.run(1, Duration::ZERO, |_| 2).await, Ok(2));
        assert!(started.elapsed() >= PAUSE);
    }

    #[tokio::test]
    async fn panic_fails_only_one_job() {
        let workers = Workers::start("test", 1, 4, vec![()]).unwrap();
        assert_eq!(
            workers.run(1, Duration::ZERO, |_| panic!("on purpose")).await,
            Err::<(), _>(JobError::Aborted)
        );
        assert_eq!(workers.run(1, Duration::ZERO, |_| 7).await, Ok(7));
    }
}
