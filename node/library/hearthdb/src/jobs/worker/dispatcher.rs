//! The loop of the node that holds a queue's lock, or has just handed it over.
//!
//! It compares the keys in this node's view with its tasks, and commits the difference. The view may
//! be stale, because a batch reads each row again. A batch that fails, even with an unknown outcome,
//! therefore needs no recovery.

use std::collections::{HashMap, HashSet};
use std::iter::successors;
use std::sync::Arc;
use std::time::Duration;

use axum::BoxError;
use hearthdb_raft::RaftStore;
use hearthdb_server::status::application_health::Progress;
use hearthdb_server::status::jobs::state_range;
use hearthdb_server::transactions::local_store::LocalStore;
use hearthdb_state::command::key::KeyRange;
use hearthdb_state::state::contents::State;
use hearthdb_state::watch::watcher::WatchOutcome;
use hearthdb_store::queue::layout::{JobLocation, JobRow, JobState, QueueKeys, RELEASED_DUE_MS};
use hearthdb_store::queue::{JobAttempt, JobOptions, QueueOptions};
use hearthdb_store::{Code, Error, Id, Result, Store};
use prometheus::IntCounterVec;
use tokio::sync::watch;
use tokio::task::{self, JoinError, JoinSet};
use tokio::time::{Instant, sleep, timeout};
use tracing::Instrument;

use crate::jobs::leader_clock::LeaderClock;
use crate::jobs::members::can_lose_this_node;
use crate::jobs::tenure::{RECORDS, Tenure};
use crate::jobs::worker::batch::{Action, Batch, BatchOptions, Outcome, Step};
use crate::jobs::worker::job::Job;
use crate::jobs::worker::plan::{Planner, WAIT_MAX};
use crate::jobs::worker::turn::Turn;
use crate::jobs::worker::{Worker, drain_timeout};
use crate::jobs::{JobHost, POLL_INTERVAL, SPARE_WAIT_MS_MAX, StopSignal, watchdog};

/// The delay after a failed batch. It doubles while batches keep failing.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(25);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(2);

/// A running handler.
struct Attempt {
    /// The location from which the job was claimed.
    job: JobLocation,
    /// Set if the job was interrupted.
    _turn: Option<Turn>,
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
pub(super) struct Dispatcher {
    worker: Worker,
    attempts: IntCounterVec,
    drain_timeout: Duration,
    raft: Arc<RaftStore>,
    /// Fenced by the worker's own lock.
    store: Store,
    session: u64,
    /// The session of the previous holder, if that was shut down.
    stopped_session: Option<u64>,
    stop: StopSignal,
    turn: watch::Receiver<Option<Turn>>,
    progress: Progress,
    leader_clock: LeaderClock,
    tasks: JoinSet<Result<(), String>>,
    running: HashMap<task::Id, Attempt>,
    /// The results that are not recorded yet. They precede all claims, which bounds their number.
    ended: Vec<Step>,
    /// The workers that the claimed rows without a task name, by the job and the row's revision.
    claimants: HashMap<(Id, u64), Option<u64>>,
    /// Until this time on the cluster clock, jobs start only if this node is spare.
    spare_wait_end_ms: u64,
    retry_delay: Duration,
}

impl Dispatcher {
    pub(super) fn new(
        worker: Worker,
        host: &JobHost,
        tenure: &Tenure,
        store: Store,
        turn: watch::Receiver<Option<Turn>>,
    ) -> Self {
        Self {
            worker,
            attempts: host.node.hosted.jobs.attempts.clone(),
            drain_timeout: drain_timeout(host),
            raft: Arc::clone(&host.raft),
            store,
            session: tenure.session.id,
            stopped_session: tenure.stopped_session,
            stop: host.stop.clone(),
            turn,
            progress: host.node.hosted.health.progress.clone(),
            leader_clock: LeaderClock::default(),
            tasks: JoinSet::new(),
            running: HashMap::new(),
            ended: Vec::new(),
            claimants: HashMap::new(),
            spare_wait_end_ms: 0,
            retry_delay: RETRY_DELAY_MIN,
        }
    }

    /// Starts jobs until the queue is `handed_over`, and then lets them end. Fails if another node must
    /// take over.
    pub(super) async fn run(mut self, mut handed_over: watch::Receiver<bool>) -> Result<()> {
        while !*handed_over.borrow() && !self.stop.is_set() {
            let shift_ms = self.raft.clock_shift().as_ms();
            let wall_ms = self.wall_ms().await.map(|wall_ms| wall_ms + shift_ms);
            self.collect_results();
            let (view, _) = self.raft.local_view().map_err(cannot_read)?;
            let revision = view.revision();
            let turn = self.turn.borrow().clone();
            let (planned, wait) = self.plan(&view, wall_ms, turn.is_some()).await;
            drop(view);
            let steps = [self.ended.clone(), planned].concat();
            if !steps.is_empty() {
                self.commit(&steps, turn).await?;
                continue;
            }
            drop(turn);
            let raft = Arc::clone(&self.raft);
            let changed = timeout(wait, changed_since(&raft, self.worker.queue.name, revision));
            tokio::select! {
                biased;
                Ok(()) = handed_over.changed() => break,
                Some(result) = self.tasks.join_next_with_id() => self.end(result),
                _ = changed, if self.free_slots() > 0 => {}
                () = raft.clock_shift().wait_until_above(shift_ms) => {}
            }
        }
        let stop = self.stop.clone();
        let drain_timeout = self.drain_timeout;
        tokio::select! {
            drained = self.drain() => return drained,
            () = async { stop.wait().await; sleep(drain_timeout).await } => {}
        }
        self.tasks.abort_all();
        self.drain().await
    }

    /// Waits for all tasks, and records their results.
    async fn drain(&mut self) -> Result<()> {
        loop {
            self.collect_results();
            if !self.ended.is_empty() {
                self.commit(&self.ended.clone(), None).await?;
            } else if let Some(result) = self.tasks.join_next_with_id().await {
                self.end(result);
            } else {
                return Ok(());
            }
        }
    }

    fn free_slots(&self) -> usize {
        self.worker.concurrency - self.tasks.len()
    }

    /// Reads the leader's wall clock, if a job waits for it.
    async fn wall_ms(&mut self) -> Option<u64> {
        let scheduled = state_range(self.worker.keys(), JobState::Scheduled);
        let is_needed = self.raft.unchecked_view().ok()?.range(&scheduled).next().is_some();
        if is_needed { self.leader_clock.now_ms(&self.raft).await } else { None }
    }

    /// Returns the next steps and, if there are none, the time until there may be one.
    async fn plan(
        &mut self,
        view: &State,
        wall_ms: Option<u64>,
        has_turn: bool,
    ) -> (Vec<Step>, Duration) {
        if self.free_slots() == 0 {
            return (Vec::new(), WAIT_MAX);
        }
        let running = self.running.values().map(|attempt| attempt.job.id);
        let mut taken = HashSet::from_iter(running.chain(self.ended.iter().map(|(job, _)| job.id)));
        let own_jobs = taken.len();
        let mut steps = self.find_orphans(view, &mut taken).await;
        let now_ms = self.raft.now_ms();
        if now_ms < self.spare_wait_end_ms
            && steps.is_empty()
            && can_lose_this_node(&self.raft).await
        {
            self.spare_wait_end_ms = 0;
        }
        // Meanwhile, only the jobs that an operator has released are due.
        let awaits_spare = now_ms < self.spare_wait_end_ms;
        let jobs_elsewhere = taken.len() - own_jobs - steps.len();
        let interruptions = self.running.values().map(|attempt| attempt.job.interruptions());
        let planner = Planner {
            view,
            keys: self.worker.keys(),
            now_ms: if awaits_spare { RELEASED_DUE_MS } else { now_ms },
            wall_ms: wall_ms.filter(|_| !awaits_spare),
            interruptions_running: has_turn.then(|| interruptions.max().unwrap_or(0)),
        };
        let (claims, wait) =
            planner.claims(taken, self.free_slots().saturating_sub(jobs_elsewhere));
        steps.extend(claims);
        // The watch does not show the end of another worker's session, or the return of a voter.
        (steps, if jobs_elsewhere > 0 || awaits_spare { wait.min(POLL_INTERVAL) } else { wait })
    }

    /// Adds all claimed jobs to `taken`, and returns the steps for those that no worker runs.
    async fn find_orphans(&mut self, view: &State, taken: &mut HashSet<Id>) -> Vec<Step> {
        let keys = self.worker.keys();
        let rows = view.range(&state_range(keys, JobState::Running));
        let rows = rows.filter_map(|record| {
            let job = keys.parse(record.key()).filter(|job| taken.insert(job.id))?;
            Some((job, record.revision, view.pin_record(record)))
        });
        let rows = Vec::from_iter(rows);
        let known = std::mem::take(&mut self.claimants);
        let mut steps = Vec::new();
        for (job, revision, record) in rows {
            let worker = match known.get(&(job.id, revision)) {
                Some(worker) => *worker,
                // The batch reads the row again, and reports an error.
                None => match self.raft.read_value(&record).await {
                    Ok(json) => JobRow::decode(&json).ok().and_then(|row| row.worker),
                    Err(_) => None,
                },
            };
            self.claimants.insert((job.id, revision), worker);
            // Release 0.6.0 removes the worker of an attempt that it cancels. A claim of this worker without
            // a task had an unknown outcome, so its handler never started.
            let other = worker.filter(|session| *session != self.session);
            let lock = other.map(|session| keys.worker_lock(session));
            if lock.as_ref().is_some_and(|lock| view.job_holding(lock).is_some()) {
                continue;
            }
            let is_interrupted = other != self.stopped_session
                && lock.is_some_and(|lock| view.get(RECORDS.key(lock).as_str()).is_none());
            if is_interrupted {
                self.spare_wait_end_ms = self.raft.now_ms() + SPARE_WAIT_MS_MAX;
            }
            steps.push((job, Action::Recover { worker, is_interrupted }));
        }
        steps
    }

    /// Commits a batch of `steps`, which begin with `self.ended`, or else pauses.
    async fn commit(&mut self, steps: &[Step], turn: Option<Turn>) -> Result<()> {
        let queue = self.worker.queue;
        let write = |is_store_full| {
            let now_ms = self.raft.now_ms();
            let options = BatchOptions { queue, session: self.session, now_ms, is_store_full };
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
                for (job, row) in batch.claims {
                    self.start(job, row, turn.as_ref());
                }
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

    fn start(&mut self, location: JobLocation, row: JobRow, turn: Option<&Turn>) {
        let turn = turn.filter(|_| location.state == JobState::Interrupted).cloned();
        let id = location.id;
        let options = JobOptions {
            store: self.store.clone(),
            queue: self.worker.queue,
            id,
            is_application_store: LocalStore::is_application_store_beside,
        };
        let changes = JobAttempt::new(options, &row);
        let JobRow { attempts: attempt, scheduled_at_ms, payload, .. } = row;
        let QueueOptions { name: queue, timeout: time_max, .. } = self.worker.queue;
        let job = Job { changes: Arc::clone(&changes), queue, id, attempt, scheduled_at_ms };
        let handler = Arc::clone(&self.worker.handler);
        let run = async move {
            // This is retried too, because a later version of the application may decode it.
            let work = handler(job, payload.get())
                .map_err(|error| format!("cannot decode the payload: {error}"))?;
            drop(payload);
            match timeout(time_max, changes.run(work)).await {
                Ok(result) => result.map_err(|error| describe(&error)),
                Err(_) => Err(format!("the attempt exceeded the queue's timeout of {time_max:?}")),
            }
        };
        // At this level, the span's fields are on the handler's lines whatever the log level.
        let span = tracing::error_span!(target: "hearth", "job", queue, job = %id, attempt);
        let started_ms = self.raft.now_ms();
        let attempt = Attempt { job: location, _turn: turn, started: Instant::now(), started_ms };
        let task = self.tasks.spawn(watchdog::observe(self.progress.clone(), run.instrument(span)));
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
        self.ended.push((JobLocation::running(attempt.job.id), action));
    }

    fn report(&self, job: Id, outcome: Outcome, error: Option<String>) {
        let queue = self.worker.queue.name;
        self.attempts.with_label_values(&[queue, outcome.label()]).inc();
        match outcome {
            Outcome::Completed if error.is_none() => {}
            Outcome::Completed => {
                tracing::error!(queue, %job, error, "a handler failed after it completed its job");
            }
            Outcome::Retried => {
                tracing::warn!(queue, %job, error, "an attempt failed; the job will run again");
            }
            Outcome::Interrupted => {
                tracing::warn!(queue, %job, error, "a job was interrupted. See hearth status");
            }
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
