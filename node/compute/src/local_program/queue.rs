//! The queue of requests that wait for a run, in order of arrival.
//!
//! A request waits for at most `queue_wait_max`. It is refused sooner if the recent run times show
//! that its turn would come later, so that its client can use another node.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout};

use crate::local_program::config::LocalProgramConfig;
use crate::local_program::error::LocalProgramError;
use crate::locks::lock;

/// Interval at which a waiting request estimates its turn again.
const ESTIMATE_INTERVAL: Duration = Duration::from_millis(250);

/// Minimum retry delay suggested to a refused caller. `Retry-After` has a resolution of one second.
const RETRY_AFTER_MIN: Duration = Duration::from_secs(1);

/// Permission to start one program. It is held until the program has been reaped.
pub(super) type RunPermit = OwnedSemaphorePermit;

/// Invariant: at most `running_max` permits exist, and at most `queue_max` requests wait.
pub(super) struct RunQueue {
    running_max: usize,
    queue_max: usize,
    wait_max: Duration,
    permits: Arc<Semaphore>,
    /// The arrival numbers of the waiting requests.
    waiting: Mutex<BTreeSet<u64>>,
    /// Moving average of recent run times, in microseconds. 0 before the first run has ended.
    average_run_us: AtomicU64,
}

/// A request's entry in the queue, which it leaves on drop.
struct QueueEntry<'a> {
    queue: &'a RunQueue,
    number: u64,
}

impl RunQueue {
    pub(super) fn new(config: &LocalProgramConfig) -> Self {
        Self {
            running_max: config.running_max,
            queue_max: config.queue_max,
            wait_max: config.queue_wait_max,
            permits: Arc::new(Semaphore::new(config.running_max)),
            waiting: Mutex::default(),
            average_run_us: AtomicU64::new(0),
        }
    }

    /// Returns a permit if one is free, in which case no request is waiting.
    pub(super) fn try_acquire(&self) -> Option<RunPermit> {
        Arc::clone(&self.permits).try_acquire_owned().ok()
    }

    /// Waits for a permit. Dropping the future leaves the queue.
    ///
    /// # Errors
    /// Fails if the queue is full or closed, or the permit would come too late.
    pub(super) async fn acquire(&self) -> Result<RunPermit, LocalProgramError> {
        let entry = self.enter()?;
        let arrived = Instant::now();
        let mut permit = pin!(Arc::clone(&self.permits).acquire_owned());
        while arrived.elapsed() + entry.expected_wait() < self.wait_max {
            if let Ok(permit) = timeout(ESTIMATE_INTERVAL, &mut permit).await {
                return permit.map_err(|_| LocalProgramError::Stopping);
            }
        }
        Err(self.overloaded())
    }

    fn enter(&self) -> Result<QueueEntry<'_>, LocalProgramError> {
        let mut waiting = lock(&self.waiting);
        if waiting.len() >= self.queue_max {
            return Err(self.overloaded());
        }
        let number = waiting.last().map_or(0, |last| last + 1);
        waiting.insert(number);
        Ok(QueueEntry { queue: self, number })
    }

    /// Refuses the waiting requests and all later ones.
    pub(super) fn close(&self) {
        self.permits.close();
    }

    /// Returns the number of permits in use.
    pub(super) fn running(&self) -> usize {
        self.running_max - self.permits.available_permits()
    }

    /// Adds a run to the moving average, with a weight of one eighth.
    pub(super) fn record_run(&self, elapsed: Duration) {
        let sample_us = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX);
        self.average_run_us.update(Ordering::Relaxed, Ordering::Relaxed, |old_us| match old_us {
            0 => sample_us,
            _ => old_us - old_us / 8 + sample_us / 8,
        });
    }

    fn average_run_time(&self) -> Duration {
        Duration::from_micros(self.average_run_us.load(Ordering::Relaxed))
    }

    fn overloaded(&self) -> LocalProgramError {
        let retry_after = self.average_run_time().min(self.wait_max).max(RETRY_AFTER_MIN);
        LocalProgramError::Overloaded { running_max: self.running_max, retry_after }
    }
}

impl QueueEntry<'_> {
    /// Returns the run time of the requests ahead. The runs in progress may end at any moment, so they
    /// count as nothing.
    fn expected_wait(&self) -> Duration {
        let ahead = lock(&self.queue.waiting).range(..self.number).count();
        let rounds = u32::try_from(ahead / self.queue.running_max).unwrap_or(u32::MAX);
        self.queue.average_run_time().saturating_mul(rounds).min(self.queue.wait_max)
    }
}

impl Drop for QueueEntry<'_> {
    fn drop(&mut self) {
        lock(&self.queue.waiting).remove(&self.number);
    }
}
