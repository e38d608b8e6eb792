//! One transaction that records the results of attempts, and claims further jobs.
//!
//! It reads only the rows that it moves, so it conflicts with an enqueue only if that has the same key.

use bytes::Bytes;
use hearthdb_store::queue::QueueOptions;
use hearthdb_store::queue::layout::{
    ERROR_BYTES_MAX, JobLocation, JobRow, JobState, QueueKeys, RELEASED_DUE_MS,
};
use hearthdb_store::{Id, Result, Transaction};

/// A batch takes no further row at this size. With the largest value, it still fits a transaction.
const BATCH_BYTES_MAX: usize = 448 << 10;
/// An upper bound for the keys and the growth of one row.
const ROW_OVERHEAD_BYTES: usize = 2 * ERROR_BYTES_MAX + 768;
/// An upper bound for reading and writing the row of a job's key.
const KEY_OVERHEAD_BYTES: usize = 1280;
/// Maximum number of rows in a batch.
pub(super) const BATCH_ROWS_MAX: usize = BATCH_BYTES_MAX / ROW_OVERHEAD_BYTES;
/// A job fails at this number of interruptions, even if it has attempts left.
const INTERRUPTIONS_MAX: u32 = 3;
/// Short enough that even a full store accepts it.
const NO_SPACE_FOR_ERROR: &str = "store full; see the log";

/// A change of the job at a location.
pub(super) type Step = (JobLocation, Action);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Action {
    /// Claims a job.
    Start,
    /// Ends an attempt that `worker` has claimed, and does not run.
    Recover { worker: Option<u64>, is_interrupted: bool },
    /// Records that the handler has succeeded.
    Complete,
    /// Records the handler's error, and its time on the cluster clock.
    Fail { error: String, at_ms: u64 },
    /// Undoes the count of an attempt that a shutdown has cancelled. No backoff follows.
    Release,
}

/// The end of an attempt.
#[derive(Clone, Copy)]
pub(super) enum Outcome {
    Completed,
    Retried,
    Interrupted,
    Failed,
    /// It did not succeed, but its job was replaced or cancelled meanwhile.
    Superseded,
}

impl Outcome {
    pub(super) const ALL: [Self; 5] =
        [Self::Completed, Self::Retried, Self::Interrupted, Self::Failed, Self::Superseded];

    pub(super) fn label(self) -> &'static str {
        match self {
            Self::Completed => "completed",
            Self::Retried => "retried",
            Self::Interrupted => "interrupted",
            Self::Failed => "failed",
            Self::Superseded => "superseded",
        }
    }
}

/// The circumstances of a batch.
#[derive(Clone, Copy)]
pub(super) struct BatchOptions {
    pub(super) queue: QueueOptions,
    /// The session of this worker.
    pub(super) session: u64,
    /// The cluster clock.
    pub(super) now_ms: u64,
    pub(super) is_store_full: bool,
}

/// The writes of one transaction, and what follows from them if it commits.
pub(super) struct Batch {
    options: BatchOptions,
    keys: QueueKeys<'static>,
    /// The number of leading steps that were taken.
    pub(super) steps: usize,
    /// The jobs to run, by the locations that they had.
    pub(super) claims: Vec<(JobLocation, JobRow)>,
    /// The attempts that have ended, with their errors.
    pub(super) outcomes: Vec<(Id, Outcome, Option<String>)>,
}

impl Batch {
    /// Takes as many of `steps` as fit.
    pub(super) async fn write(
        tx: &Transaction,
        steps: &[Step],
        options: BatchOptions,
    ) -> Result<Self> {
        let keys = QueueKeys(options.queue.name);
        let is_paused = tx.is_queue_paused(keys).await?;
        let mut batch = Self { options, keys, steps: 0, claims: Vec::new(), outcomes: Vec::new() };
        let mut bytes = 0;
        for (job, action) in steps {
            if bytes >= BATCH_BYTES_MAX || (is_paused && *action == Action::Start) {
                break;
            }
            let json = tx.take_job(keys, *job).await?;
            bytes += ROW_OVERHEAD_BYTES + json.as_ref().map_or(0, Bytes::len);
            bytes += job.id.job_key_hash().map_or(0, |_| KEY_OVERHEAD_BYTES);
            batch.steps += 1;
            match (json, action) {
                (Some(json), _) => batch.apply(tx, *job, action, json).await?,
                // The step comes from a stale view.
                (None, Action::Start | Action::Recover { .. }) => {}
                // `Job::transact` has committed.
                (None, Action::Fail { error, .. }) => {
                    batch.record(job.id, Outcome::Completed, error)
                }
                (None, _) => batch.outcomes.push((job.id, Outcome::Completed, None)),
            }
        }
        Ok(batch)
    }

    /// Puts a row that was taken under its next key.
    async fn apply(
        &mut self,
        tx: &Transaction,
        job: JobLocation,
        action: &Action,
        json: Bytes,
    ) -> Result<()> {
        let id = job.id;
        let mut row = match JobRow::decode(&json) {
            Ok(row) => row,
            Err(error) => {
                self.record(id, Outcome::Failed, &error.to_string());
                tx.put_job(self.keys, JobLocation::failed(id), json);
                return Ok(());
            }
        };
        let worker = row.worker.take();
        let expected_worker = match action {
            Action::Recover { worker, .. } => *worker,
            _ => Some(self.options.session),
        };
        match action {
            Action::Start => {
                row.attempts = row.attempts.saturating_add(1);
                row.worker = expected_worker;
                tx.put_job(self.keys, JobLocation::running(id), row.encode()?);
                self.claims.push((job, row));
            }
            // A batch with an unknown outcome has taken this step, and the job was claimed again.
            _ if worker != expected_worker => tx.put_job(self.keys, job, json),
            Action::Complete => {
                tx.move_job_key(self.keys, &row, id, None).await?;
                self.outcomes.push((id, Outcome::Completed, None));
            }
            Action::Fail { error, at_ms } => {
                let retry = self.after_backoff(id, &row, *at_ms);
                self.fail(tx, retry, row, error, *at_ms).await?;
            }
            Action::Recover { is_interrupted: true, .. } => {
                let now_ms = self.options.now_ms;
                let interruptions = row.interruptions.unwrap_or(0).saturating_add(1);
                row.interruptions = Some(interruptions);
                let error = format!(
                    "interruption {interruptions}: its node died, lost contact \
                     with the cluster, or was blocked beyond the timeout"
                );
                let retry = self.interrupted(id, &row);
                let retry = retry.unwrap_or_else(|| self.after_backoff(id, &row, now_ms));
                self.fail(tx, retry, row, &error, now_ms).await?;
            }
            Action::Release | Action::Recover { .. } => {
                row.attempts = row.attempts.saturating_sub(worker.is_some().into());
                // It keeps its place at the front of the queue.
                let target =
                    self.interrupted(id, &row).unwrap_or(JobLocation::waiting(RELEASED_DUE_MS, id));
                self.requeue(tx, target, row).await?;
            }
        }
        Ok(())
    }

    /// Returns where a job waits for the turn of its queue, if it has been interrupted.
    fn interrupted(&self, id: Id, row: &JobRow) -> Option<JobLocation> {
        let interruptions = row.interruptions?;
        Some(JobLocation::interrupted(interruptions, id))
    }

    fn after_backoff(&self, id: Id, row: &JobRow, at_ms: u64) -> JobLocation {
        let due_ms = at_ms.saturating_add(self.options.queue.backoff_ms(row.attempts));
        JobLocation { state: JobState::Retrying, due_ms, id }
    }

    /// Records an unsuccessful attempt, and puts the job at `retry` unless that was its last.
    async fn fail(
        &mut self,
        tx: &Transaction,
        retry: JobLocation,
        mut row: JobRow,
        error: &str,
        at_ms: u64,
    ) -> Result<()> {
        let BatchOptions { queue, is_store_full, .. } = self.options;
        let id = retry.id;
        row.set_error(if is_store_full { NO_SPACE_FOR_ERROR } else { error });
        let target = if row.attempts < queue.attempts && row.interruptions < Some(INTERRUPTIONS_MAX)
        {
            retry
        } else {
            row.failed_at_ms = Some(at_ms);
            JobLocation::failed(id)
        };
        let outcome = match (self.requeue(tx, target, row).await?, target.state) {
            (false, _) => Outcome::Superseded,
            (true, JobState::Failed) => Outcome::Failed,
            (true, JobState::Interrupted) => Outcome::Interrupted,
            (true, _) => Outcome::Retried,
        };
        self.record(id, outcome, error);
        Ok(())
    }

    /// Puts a job at `target`. Returns false instead if it was replaced or cancelled.
    async fn requeue(
        &self,
        tx: &Transaction,
        target: JobLocation,
        mut row: JobRow,
    ) -> Result<bool> {
        let waits_at = target.state.is_pending().then_some(target);
        let is_latest = tx.move_job_key(self.keys, &row, target.id, waits_at).await?;
        if waits_at.is_none() && row.key.is_some() {
            row.former_key = row.key.take();
        }
        if is_latest {
            tx.put_job(self.keys, target, row.encode()?);
        }
        Ok(is_latest)
    }

    fn record(&mut self, id: Id, outcome: Outcome, error: &str) {
        self.outcomes.push((id, outcome, Some(error.to_owned())));
    }
}
