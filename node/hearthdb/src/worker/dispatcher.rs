//! The loop of the node that holds a queue's lock, or has just handed it over.
//!
//! It compares the keys in this node's view with its tasks, and commits the difference. The view may
//! be stale, because a batch reads each row again. A batch that fails, even with an unknown outcome,
//! therefore needs no recovery.

use std::collections::HashMap;
use std::iter::successors;
use std::sync::{Arc, Once, Weak};
use std::time::Duration;

use axum::BoxError;
use hearthdb_raft::{KeyRange, RaftStore, State, WatchOutcome};
use hearthdb_server::request::node_state::NodeState;
use hearthdb_store::queue::QueueOptions;
use hearthdb_store::queue::layout::{EXTENDED_LEVEL, JobLocation, JobRow, JobState, QueueKeys};
use hearthdb_store::{Code, Error, Id, Result, Store};
use tokio::sync::{Notify, watch};
use tokio::task::{self, JoinError, JoinSet};
use tokio::time::{Instant, sleep, timeout};
use tracing::Instrument;

use crate::leader_clock::LeaderClock;
use crate::singleton::{Interruption, JobStart, PollTracker, worker_lock, worker_lock_prefix};
use crate::worker::Worker;
use crate::worker::batch::{Action, Batch, BatchOptions, Outcome, Step};
use crate::worker::job::Job;
use crate::worker::plan::{POLL_INTERVAL, Planner, WAIT_MAX};

/// The delay after a failed batch. It doubles while batches keep failing.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(25);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(2);

/// A running handler.
struct Attempt {
    job: Id,
    started: Instant,
    /// The cluster clock at `started`.
    started_ms: u64,
}

impl Attempt {
    /// Returns the cluster clock, without any time that a test has skipped during the attempt. A test
    /// that has seen a handler fail can thus skip the backoff before the failure is recorded.
    fn now_ms(&self) -> u64 {
        let elapsed_ms = self.started.elapsed().as_millis().try_into().unwrap_or(u64::MAX);
        self.started_ms.saturating_add(elapsed_ms)
    }
}

/// Dropping the dispatcher cancels its handlers.
pub(super) struct Dispatcher<'a> {
    worker: &'a Worker,
    queue: QueueOptions,
    raft: &'a RaftStore,
    node: Weak<NodeState>,
    /// Fenced by the worker's own lock.
    store: Store,
    session: u64,
    interruption: Interruption,
    hand_over: Arc<Notify>,
    leader_clock: LeaderClock,
    tracker: PollTracker,
    tasks: JoinSet<Result<(), String>>,
    running: HashMap<task::Id, Attempt>,
    /// The results that are not recorded yet. They precede all claims, which bounds their number.
    ended: Vec<Step>,
    retry_delay: Duration,
    invalid_key_warning: Once,
}

impl<'a> Dispatcher<'a> {
    pub(super) fn new(
        worker: &'a Worker,
        raft: &'a RaftStore,
        node: Weak<NodeState>,
        start: JobStart,
    ) -> Self {
        let JobStart { store, session, interruption, hand_over, tracker } = start;
        Self {
            worker,
            queue: worker.declaration.queue,
            raft,
            node,
            store,
            session,
            interruption,
            hand_over,
            leader_clock: LeaderClock::default(),
            tracker,
            tasks: JoinSet::new(),
            running: HashMap::new(),
            ended: Vec::new(),
            retry_delay: RETRY_DELAY_MIN,
            invalid_key_warning: Once::new(),
        }
    }

    /// Runs jobs until `stopped` becomes true. Fails if another node must take over.
    pub(super) async fn run(mut self, mut stopped: watch::Receiver<bool>) -> Result<()> {
        while !*stopped.borrow() {
            let shift_ms = self.raft.clock_shift().as_ms();
            let wall_ms = self.wall_ms().await.map(|wall_ms| wall_ms + shift_ms);
            self.collect_results();
            let (view, _) = self.raft.local_view().map_err(cannot_read)?;
            let revision = view.revision();
            let (claims, wait) = self.plan(&view, wall_ms);
            drop(view);
            let steps = [self.ended.clone(), claims].concat();
            if !steps.is_empty() {
                self.commit(&steps).await?;
                continue;
            }
            let changed = timeout(wait, changed_since(self.raft, self.queue.name, revision));
            tokio::select! {
                biased;
                Ok(()) = stopped.changed() => break,
                Some(result) = self.tasks.join_next_with_id() => self.end(result),
                _ = changed, if self.free_slots() > 0 => {}
                () = self.raft.clock_shift().wait_until_above(shift_ms) => {}
            }
        }
        // A worker of the previous release would run the claimed jobs again at once.
        if !self.tasks.is_empty() && self.is_extended() {
            self.hand_over.notify_one();
        }
        if let Ok(drained) = timeout(self.worker.drain_timeout(), self.drain()).await {
            return drained;
        }
        self.tasks.abort_all();
        self.drain().await
    }

    /// Waits for all tasks, and records their results.
    async fn drain(&mut self) -> Result<()> {
        loop {
            self.collect_results();
            if !self.ended.is_empty() {
                self.commit(&self.ended.clone()).await?;
            } else if let Some(result) = self.tasks.join_next_with_id().await {
                self.end(result);
            } else {
                return Ok(());
            }
        }
    }

    fn free_slots(&self) -> usize {
        self.worker.declaration.concurrency - self.tasks.len()
    }

    fn is_extended(&self) -> bool {
        self.raft.unchecked_view().feature_level() >= EXTENDED_LEVEL
    }

    /// Reads the leader's wall clock, if a job waits for it.
    async fn wall_ms(&mut self) -> Option<u64> {
        let scheduled = QueueKeys(self.queue.name).state_prefix(JobState::Scheduled);
        let is_needed = self.raft.unchecked_view().scan_prefix(scheduled).next().is_some();
        if is_needed { self.leader_clock.now_ms(self.raft).await } else { None }
    }

    /// Returns the next claims and, if there are none, the time until there may be one.
    fn plan(&self, view: &State, wall_ms: Option<u64>) -> (Vec<Step>, Duration) {
        if self.free_slots() == 0 {
            return (Vec::new(), WAIT_MAX);
        }
        let keys = QueueKeys(self.queue.name);
        if self.node.upgrade().is_some_and(|node| node.jobs.has_suspect()) {
            return (Vec::new(), POLL_INTERVAL);
        }
        let own_lock = worker_lock(self.queue.name, self.session);
        let has_predecessor = view
            .lock_names(&worker_lock_prefix(self.queue.name), None)
            .any(|lock| lock != own_lock && view.job_holding(lock).is_some());
        let planner = Planner {
            view,
            keys,
            now_ms: self.raft.now_ms(),
            wall_ms,
            has_predecessor,
            invalid_key_warning: &self.invalid_key_warning,
        };
        let running = self.running.values().map(|attempt| attempt.job);
        let own = running.chain(self.ended.iter().map(|(job, _)| job.id));
        planner.claims(own, self.free_slots())
    }

    /// Commits a batch of `steps`, which begin with `self.ended`, or else pauses.
    async fn commit(&mut self, steps: &[Step]) -> Result<()> {
        let queue = self.queue;
        let write = |is_store_full| {
            let options = BatchOptions {
                queue,
                session: self.session,
                interruption: self.interruption,
                now_ms: self.raft.now_ms(),
                is_extended: self.is_extended(),
                is_store_full,
                claims_max: self.free_slots(),
            };
            self.store.transact(async move |tx| Batch::write(tx, steps, options).await)
        };
        let written = match write(false).await {
            Err(error) if error.code() == Code::StorageFull => write(true).await,
            written => written,
        };
        match written {
            Ok(batch) => {
                self.retry_delay = RETRY_DELAY_MIN;
                self.ended.drain(..batch.steps.min(self.ended.len()));
                for (id, outcome, error) in batch.outcomes {
                    self.report(id, outcome, error);
                }
                batch.claims.into_iter().for_each(|(id, row)| self.start(id, row));
            }
            Err(error) if error.code() == Code::LockLost => return Err(error),
            Err(error) => {
                tracing::warn!(queue = queue.name, %error, "cannot update the queue; retrying");
                sleep(self.retry_delay).await;
                self.retry_delay = (2 * self.retry_delay).min(RETRY_DELAY_MAX);
            }
        }
        Ok(())
    }

    fn start(&mut self, id: Id, row: JobRow) {
        let JobRow { attempts: attempt, scheduled_at_ms, payload, .. } = row;
        let QueueOptions { name: queue, timeout: time_max, .. } = self.queue;
        let job = Job { store: self.store.clone(), queue, id, attempt, scheduled_at_ms };
        let handler = Arc::clone(&self.worker.declaration.handler);
        let run = async move {
            // This is retried too, because a later version of the application may decode it.
            let work = handler(job, payload.get())
                .map_err(|error| format!("cannot decode the payload: {error}"))?;
            drop(payload);
            match timeout(time_max, work).await {
                Ok(result) => result.map_err(|error| describe(&error)),
                Err(_) => Err(format!("the attempt exceeded the queue's timeout of {time_max:?}")),
            }
        };
        // At this level, the span's fields are on the handler's lines whatever the log level.
        let span = tracing::error_span!(target: "hearth", "job", queue, job = %id, attempt);
        let attempt = Attempt { job: id, started: Instant::now(), started_ms: self.raft.now_ms() };
        let task = self.tasks.spawn(self.tracker.clone().track(run.instrument(span)));
        self.running.insert(task.id(), attempt);
    }

    fn collect_results(&mut self) {
        while let Some(result) = self.tasks.try_join_next_with_id() {
            self.end(result);
        }
    }

    fn end(&mut self, result: Result<(task::Id, Result<(), String>), JoinError>) {
        let task = result.as_ref().map_or_else(JoinError::id, |(task, _)| *task);
        let Some(attempt) = self.running.remove(&task) else { return };
        let at_ms = attempt.now_ms();
        let action = match result {
            Ok((_, Ok(()))) => Action::Complete,
            Ok((_, Err(error))) => Action::Fail { error, at_ms },
            Err(error) if error.is_cancelled() => Action::Release,
            Err(panic) => Action::Fail { error: panic.to_string(), at_ms },
        };
        self.ended.push((JobLocation::running(attempt.job), action));
    }

    fn report(&self, job: Id, outcome: Outcome, error: Option<String>) {
        let queue = self.queue.name;
        self.worker.outcomes.with_label_values(&[queue, outcome.label()]).inc();
        match outcome {
            Outcome::Completed if error.is_none() => {}
            Outcome::Completed => {
                tracing::error!(queue, %job, error, "a handler failed after it completed its job");
            }
            Outcome::Retried => {
                tracing::warn!(queue, %job, error, "an attempt failed; the job will run again");
            }
            Outcome::Interrupted => tracing::info!(queue, %job, "an interrupted job runs again"),
            Outcome::Superseded => {
                tracing::warn!(queue, %job, error, "an attempt failed; its job was replaced or cancelled");
            }
            Outcome::Failed => {
                tracing::error!(queue, %job, error, "a job failed. Retry it with hearth queue retry");
            }
        }
    }
}

/// Waits until a row of `queue` may have changed. A lasting watch would fall behind while all slots
/// are taken, and then read the history from disk.
async fn changed_since(raft: &RaftStore, queue: &str, revision: u64) {
    let range = KeyRange::prefix(QueueKeys(queue).prefix());
    if let Ok(mut watcher) = raft.watch_local(range, Some(revision)).await {
        watcher.outlive_outages();
        if watcher.changed().await == WatchOutcome::Events {
            return;
        }
    }
    // The history is compacted or unreadable. The next view has the changes, or reports the cause.
    sleep(RETRY_DELAY_MAX).await;
}

fn cannot_read(cause: impl Into<BoxError>) -> Error {
    Error::new(Code::Internal, "this node cannot read the queue").with_cause(cause)
}

/// Returns the text of `error`, and of the causes that it does not quote.
fn describe(error: &BoxError) -> String {
    let causes = successors(error.source(), |cause| cause.source()).map(ToString::to_string);
    causes.fold(error.to_string(), |text, cause| {
        if text.contains(&cause) { text } else { format!("{text}: {cause}") }
    })
}
