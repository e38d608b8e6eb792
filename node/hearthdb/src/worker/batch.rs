//! One transaction that records the results of attempts, and claims further jobs.
//!
//! It reads only the rows that it moves, so it conflicts with an enqueue only if that has the same key.

use bytes::Bytes;
use hearthdb_store::queue::QueueOptions;
use hearthdb_store::queue::layout::{ERROR_BYTES_MAX, JobLocation, JobRow, JobState, QueueKeys};
use hearthdb_store::{Id, Result, Transaction};

use crate::singleton::Interruption;

/// A batch takes no further row at this size. With the largest value, it still fits a transaction.
const BATCH_BYTES_MAX: usize = 448 << 10;
/// An upper bound for the keys and the growth of one row.
const ROW_OVERHEAD_BYTES: usize = 2 * ERROR_BYTES_MAX + 768;
/// An upper bound for reading and writing the row of a job's key.
const KEY_OVERHEAD_BYTES: usize = 1280;
/// Maximum number of rows in a batch.
pub(super) const BATCH_ROWS_MAX: usize = BATCH_BYTES_MAX / ROW_OVERHEAD_BYTES;
/// An interrupted job with more attempts waits for its backoff, because it may be crashing one node
/// after another. The jitter also separates it from the jobs that ran beside it.
const RESUMED_ATTEMPTS_MAX: u32 = 1;
/// A job fails after this many crashes, even if it has attempts left.
const CRASHES_MAX: u32 = 3;
const CRASHED: &str = "its node crashed or was blocked during 3 attempts";
const INTERRUPTED: &str = "the worker's node crashed, or lost contact with the cluster";
/// Short enough that even a full store accepts it.
const NO_SPACE_FOR_ERROR: &str = "store full; see the log";

/// A change of the job at a location.
pub(super) type Step = (JobLocation, Action);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Action {
    /// Claims a job that is due.
    Start,
    /// Claims a job whose attempt has no task.
    Resume,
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
    /// The end of the previous worker.
    pub(super) interruption: Interruption,
    /// The cluster clock.
    pub(super) now_ms: u64,
    /// Whether the cluster is at [`EXTENDED_LEVEL`](hearthdb_store::queue::layout::EXTENDED_LEVEL).
    pub(super) is_extended: bool,
    pub(super) is_store_full: bool,
    pub(super) claims_max: usize,
}

/// The writes of one transaction, and what follows from them if it commits.
pub(super) struct Batch {
    options: BatchOptions,
    keys: QueueKeys<'static>,
    is_paused: bool,
    /// The number of leading steps that were taken.
    pub(super) steps: usize,
    /// The jobs to run.
    pub(super) claims: Vec<(Id, JobRow)>,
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
        let mut batch =
            Self { options, keys, is_paused, steps: 0, claims: Vec::new(), outcomes: Vec::new() };
        let mut bytes = 0;
        for (job, action) in steps {
            let is_claim = matches!(action, Action::Start | Action::Resume);
            if bytes >= BATCH_BYTES_MAX
                || (is_claim && batch.claims.len() == options.claims_max)
                || (is_paused && *action == Action::Start)
            {
                break;
            }
            let json = tx.take_job(keys, *job).await?;
            bytes += ROW_OVERHEAD_BYTES + json.as_ref().map_or(0, Bytes::len);
            bytes += job.id.job_key_hash().map_or(0, |_| KEY_OVERHEAD_BYTES);
            batch.steps += 1;
            match (json, action) {
                (Some(json), _) => batch.apply(tx, job.id, action, json).await?,
                // The step comes from a stale view.
                (None, _) if is_claim => {}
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
        id: Id,
        action: &Action,
        json: Bytes,
    ) -> Result<()> {
        let mut row = match JobRow::decode(&json) {
            Ok(row) => row,
            Err(error) => {
                self.record(id, Outcome::Failed, &error.to_string());
                tx.put_job(self.keys, JobLocation::failed(id), json);
                return Ok(());
            }
        };
        let worker = row.worker.take();
        match action {
            Action::Start => self.claim(tx, id, row)?,
            Action::Resume => self.resume(tx, id, row, worker).await?,
            // A batch with an unknown outcome has recorded this step, and a successor has the job now.
            _ if worker != Some(self.options.session) => {
                tx.put_job(self.keys, JobLocation::running(id), json);
            }
            Action::Complete => {
                tx.move_job_key(self.keys, &row, id, None).await?;
                self.outcomes.push((id, Outcome::Completed, None));
            }
            Action::Fail { error, at_ms } => self.fail(tx, id, row, error, *at_ms).await?,
            Action::Release => {
                row.attempts = row.attempts.saturating_sub(1);
                if row.attempts <= RESUMED_ATTEMPTS_MAX {
                    tx.put_job(self.keys, JobLocation::running(id), row.encode()?);
                } else {
                    self.requeue(tx, JobLocation::waiting(self.options.now_ms, id), row).await?;
                }
            }
        }
        Ok(())
    }

    fn claim(&mut self, tx: &Transaction, id: Id, mut row: JobRow) -> Result<()> {
        row.attempts = row.attempts.saturating_add(1);
        row.worker = Some(self.options.session);
        tx.put_job(self.keys, JobLocation::running(id), row.encode()?);
        self.claims.push((id, row));
        Ok(())
    }

    /// Continues a claimed job that has no task. `worker` has not recorded the end of its attempt.
    async fn resume(
        &mut self,
        tx: &Transaction,
        id: Id,
        mut row: JobRow,
        worker: Option<u64>,
    ) -> Result<()> {
        let BatchOptions { queue, session, interruption, now_ms, is_extended, .. } = self.options;
        if !tx.is_latest_job(self.keys, &row, id).await? {
            self.record(id, Outcome::Superseded, "the attempt was interrupted");
            return Ok(());
        }
        // Its own claim had an unknown outcome, so the handler never started. A shutdown of the whole
        // cluster leaves no quorum for a release. At a lower level, a crash may look like a shutdown.
        let is_refunded = worker == Some(session)
            || (worker.is_some() && interruption == Interruption::Shutdown && is_extended);
        if is_refunded {
            row.attempts = row.attempts.saturating_sub(1);
        } else if interruption == Interruption::Crash {
            row.crashes = Some(row.crashes.unwrap_or(0).saturating_add(1));
        }
        let may_resume = row.attempts < queue.attempts && row.attempts <= RESUMED_ATTEMPTS_MAX;
        if row.crashes >= Some(CRASHES_MAX) {
            self.fail(tx, id, row, CRASHED, now_ms).await
        } else if is_refunded || may_resume {
            self.outcomes.push((id, Outcome::Interrupted, None));
            if self.is_paused {
                // An operator may be waiting until no job is running.
                self.requeue(tx, JobLocation::waiting(now_ms, id), row).await.map(drop)
            } else {
                self.claim(tx, id, row)
            }
        } else {
            self.fail(tx, id, row, INTERRUPTED, now_ms).await
        }
    }

    async fn fail(
        &mut self,
        tx: &Transaction,
        id: Id,
        mut row: JobRow,
        error: &str,
        at_ms: u64,
    ) -> Result<()> {
        let BatchOptions { queue, is_extended, is_store_full, .. } = self.options;
        row.set_error(if is_store_full { NO_SPACE_FOR_ERROR } else { error });
        let target = if row.attempts < queue.attempts && row.crashes < Some(CRASHES_MAX) {
            // The previous release, to which the cluster may still return, knows no other state.
            let state = if is_extended { JobState::Retrying } else { JobState::Waiting };
            JobLocation { state, due_ms: at_ms.saturating_add(queue.backoff_ms(row.attempts)), id }
        } else {
            row.failed_at_ms = Some(at_ms);
            JobLocation::failed(id)
        };
        let outcome = match (self.requeue(tx, target, row).await?, target.state) {
            (false, _) => Outcome::Superseded,
            (true, JobState::Failed) => Outcome::Failed,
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
        let waits_at = target.state.has_due_time().then_some(target);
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
