//! The loop of the node that holds a queue's lock.
//!
//! It compares the keys in this node's view with its tasks, and commits the difference. The view may
//! be stale, because a batch reads each row again. A batch that fails, even with an unknown outcome,
//! therefore needs no recovery.

use std::collections::{HashMap, HashSet};
use std::iter::successors;
use std::sync::{Arc, Once, Weak};
use std::time::Duration;

use axum::BoxError;
use hearthdb_raft::{KeyRange, RaftStore, State, WatchOutcome};
use hearthdb_server::request::node_state::NodeState;
use hearthdb_store::queue::QueueOptions;
use hearthdb_store::queue::layout::{JobRow, QueueKeys};
use hearthdb_store::{Code, Error, Id, Result, Store};
use tokio::sync::watch;
use tokio::task::{self, JoinError, JoinSet};
use tokio::time::{sleep, timeout};

use crate::singleton::{JobStart, PollTracker};
use crate::worker::Worker;
use crate::worker::batch::{BATCH_ROWS_MAX, Batch, Outcome, Step};
use crate::worker::job::Job;

/// The delay after a failed batch. It doubles while batches keep failing.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(25);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(2);
const SUSPECT_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum time to wait, because the cluster clock may be corrected meanwhile.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// Dropping the dispatcher cancels its handlers.
pub(super) struct Dispatcher<'a> {
    worker: &'a Worker,
    queue: QueueOptions,
    raft: &'a RaftStore,
    node: Weak<NodeState>,
    /// Fenced by the queue's lock.
    store: Store,
    is_after_crash: bool,
    tracker: PollTracker,
    tasks: JoinSet<Result<(), String>>,
    /// The job and the attempt of each task.
    running: HashMap<task::Id, (Id, u32)>,
    /// The results that are not recorded yet. They precede all claims, which bounds their number.
    ended: Vec<(Id, Step)>,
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
        let JobStart { store, is_after_crash, tracker } = start;
        Self {
            worker,
            queue: worker.declaration.queue,
            raft,
            node,
            store,
            is_after_crash,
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
            self.collect_results();
            let (view, _) = self.raft.local_view().map_err(cannot_read)?;
            let (revision, (steps, wait)) = (view.revision(), self.plan(&view));
            drop(view);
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
            }
        }
        if let Ok(drained) = timeout(self.worker.drain_timeout, self.drain()).await {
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

    /// Returns the next steps and, if there are none, the time until a job is due.
    fn plan(&self, view: &State) -> (Vec<(Id, Step)>, Duration) {
        let (keys, mut steps) = (QueueKeys(self.queue.name), self.ended.clone());
        if self.free_slots() == 0 {
            return (steps, WAIT_MAX);
        }
        if self.node.upgrade().is_some_and(|node| node.jobs.has_suspect()) {
            return (steps, SUSPECT_CHECK_INTERVAL);
        }
        let running = self.running.values().map(|(id, _)| *id);
        let mut known: HashSet<_> = running.chain(steps.iter().map(|(id, _)| *id)).collect();
        let claimed = view.range(&KeyRange::prefix(keys.running_prefix()));
        let claimed =
            claimed.filter_map(|(key, _)| self.warn_if_none(key, keys.parse_running(key)));
        let interrupted = claimed.filter(|id| known.insert(*id));
        let resume = Step::Resume { is_after_crash: self.is_after_crash };
        steps.extend(interrupted.take(BATCH_ROWS_MAX).map(|id| (id, resume.clone())));

        let now_ms = self.raft.now_ms();
        let waiting = view.range(&KeyRange::prefix(keys.waiting_prefix()));
        let waiting =
            waiting.filter_map(|(key, _)| self.warn_if_none(key, keys.parse_waiting(key)));
        let unclaimed = waiting.filter(|(_, id)| known.insert(*id));
        for (due_ms, id) in unclaimed.take(self.free_slots().min(BATCH_ROWS_MAX)) {
            if due_ms > now_ms {
                return (steps, Duration::from_millis(due_ms - now_ms).min(WAIT_MAX));
            }
            steps.push((id, Step::Start { due_ms }));
        }
        (steps, WAIT_MAX)
    }

    fn warn_if_none<T>(&self, key: &[u8], parsed: Option<T>) -> Option<T> {
        if parsed.is_none() {
            self.invalid_key_warning.call_once(|| {
                let key = key.escape_ascii();
                tracing::warn!(%key, "this key in a queue is not that of a job. Delete it");
            });
        }
        parsed
    }

    /// Commits a batch of `steps`, which begin with `self.ended`, or else pauses.
    async fn commit(&mut self, steps: &[(Id, Step)]) -> Result<()> {
        let (store, queue, slots) = (&self.store, self.queue, self.free_slots());
        let write = |is_store_full| {
            store.transact(async move |tx| {
                Batch::new(queue, is_store_full).write(tx, steps, slots).await
            })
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

    fn start(&mut self, id: Id, JobRow { attempts: attempt, payload, .. }: JobRow) {
        let job = Job { store: self.store.clone(), queue: self.queue.name, id, attempt };
        let (handler, time_max) =
            (Arc::clone(&self.worker.declaration.handler), self.queue.timeout);
        let task = self.tasks.spawn(self.tracker.clone().track(async move {
            // This is retried too, because a later version of the application may decode it.
            let work = handler(job, payload.get())
                .map_err(|error| format!("cannot decode the payload: {error}"))?;
            drop(payload);
            match timeout(time_max, work).await {
                Ok(result) => result.map_err(|error| describe(&error)),
                Err(_) => Err(format!("the attempt exceeded the queue's timeout of {time_max:?}")),
            }
        }));
        self.running.insert(task.id(), (id, attempt));
    }

    fn collect_results(&mut self) {
        while let Some(result) = self.tasks.try_join_next_with_id() {
            self.end(result);
        }
    }

    fn end(&mut self, result: Result<(task::Id, Result<(), String>), JoinError>) {
        let task = result.as_ref().map_or_else(JoinError::id, |(task, _)| *task);
        self.ended.extend(self.running.remove(&task).map(|(id, attempt)| match result {
            Ok((_, Ok(()))) => (id, Step::Complete),
            Ok((_, Err(error))) => (id, Step::Fail(error)),
            Err(error) if error.is_cancelled() => (id, Step::Release { attempt }),
            Err(panic) => (id, Step::Fail(panic.to_string())),
        }));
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
