//! One transaction that records the results of attempts, and claims further jobs.
//!
//! It reads only the rows that it moves, so it does not conflict with an enqueue.

use bytes::Bytes;
use hearthdb_store::queue::QueueOptions;
use hearthdb_store::queue::layout::{ERROR_BYTES_MAX, JobRow, QueueKeys};
use hearthdb_store::{Id, Result, Transaction};

/// A batch takes no further row at this size. With the largest value, it still fits a transaction.
const BATCH_BYTES_MAX: usize = 448 << 10;
/// An upper bound for the keys and the growth of one row.
const ROW_OVERHEAD_BYTES: usize = 2 * ERROR_BYTES_MAX + 768;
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

/// A change of one job.
#[derive(Clone)]
pub(super) enum Step {
    /// Claims a waiting job.
    Start { due_ms: u64 },
    /// Claims a job whose attempt has no task.
    Resume { is_after_crash: bool },
    /// Records that the handler has succeeded.
    Complete,
    /// Records the handler's error.
    Fail(String),
    /// Undoes the count of an attempt that a shutdown has cancelled. No backoff follows.
    Release { attempt: u32 },
}

/// The end of an attempt.
#[derive(Clone, Copy)]
pub(super) enum Outcome {
    Completed,
    Retried,
    Interrupted,
    Failed,
}

impl Outcome {
    pub(super) const ALL: [Self; 4] =
        [Self::Completed, Self::Retried, Self::Interrupted, Self::Failed];

    pub(super) fn label(self) -> &'static str {
        match self {
            Self::Completed => "completed",
            Self::Retried => "retried",
            Self::Interrupted => "interrupted",
            Self::Failed => "failed",
        }
    }
}

/// The writes of one transaction, and what follows from them if it commits.
pub(super) struct Batch {
    queue: QueueOptions,
    is_store_full: bool,
    /// The number of leading steps that were taken.
    pub(super) steps: usize,
    /// The jobs to run.
    pub(super) claims: Vec<(Id, JobRow)>,
    /// The attempts that have ended, with their errors.
    pub(super) outcomes: Vec<(Id, Outcome, Option<String>)>,
}

impl Batch {
    pub(super) fn new(queue: QueueOptions, is_store_full: bool) -> Self {
        Self { queue, is_store_full, steps: 0, claims: Vec::new(), outcomes: Vec::new() }
    }

    /// Takes as many of `steps` as fit.
    pub(super) async fn write(
        mut self,
        tx: &Transaction,
        steps: &[(Id, Step)],
        claims_max: usize,
    ) -> Result<Self> {
        let mut bytes = 0;
        for (id, step) in steps {
            let is_claim = matches!(step, Step::Start { .. } | Step::Resume { .. });
            if bytes >= BATCH_BYTES_MAX || (is_claim && self.claims.len() == claims_max) {
                break;
            }
            let key = match step {
                Step::Start { due_ms } => self.keys().waiting(*due_ms, *id),
                _ => self.keys().running(*id),
            };
            let json = tx.take_job(key).await?;
            bytes += ROW_OVERHEAD_BYTES + json.as_ref().map_or(0, Bytes::len);
            self.steps += 1;
            match (json, step) {
                (Some(json), _) => self.apply(tx, *id, step, json)?,
                // The step comes from a stale view.
                (None, _) if is_claim => {}
                // `Job::transact` has committed.
                (None, Step::Fail(error)) => self.record(*id, Outcome::Completed, error),
                (None, _) => self.outcomes.push((*id, Outcome::Completed, None)),
            }
        }
        Ok(self)
    }

    /// Puts a row that was taken under its next key.
    fn apply(&mut self, tx: &Transaction, id: Id, step: &Step, json: Bytes) -> Result<()> {
        let (keys, attempts_max) = (self.keys(), self.queue.attempts);
        match (step, JobRow::decode(&json)) {
            (Step::Complete, _) => self.outcomes.push((id, Outcome::Completed, None)),
            (_, Err(error)) => {
                self.record(id, Outcome::Failed, &error.to_string());
                tx.put_job(keys.failed(id), json);
            }
            (Step::Start { .. }, Ok(row)) => self.claim(tx, id, row)?,
            (Step::Resume { is_after_crash }, Ok(mut row)) => {
                if *is_after_crash {
                    row.crashes = Some(row.crashes.unwrap_or(0).saturating_add(1));
                }
                if row.crashes >= Some(CRASHES_MAX) {
                    self.fail(tx, id, row, CRASHED)?;
                } else if row.attempts < attempts_max && row.attempts <= RESUMED_ATTEMPTS_MAX {
                    self.outcomes.push((id, Outcome::Interrupted, None));
                    self.claim(tx, id, row)?;
                } else {
                    self.fail(tx, id, row, INTERRUPTED)?;
                }
            }
            (Step::Fail(error), Ok(row)) => self.fail(tx, id, row, error)?,
            (Step::Release { attempt }, Ok(mut row)) => {
                row.attempts = attempt - 1;
                let key = if row.attempts <= RESUMED_ATTEMPTS_MAX {
                    keys.running(id)
                } else {
                    keys.waiting(tx.now_ms(), id)
                };
                tx.put_job(key, row.encode()?);
            }
        }
        Ok(())
    }

    fn claim(&mut self, tx: &Transaction, id: Id, mut row: JobRow) -> Result<()> {
        row.attempts = row.attempts.saturating_add(1);
        tx.put_job(self.keys().running(id), row.encode()?);
        self.claims.push((id, row));
        Ok(())
    }

    fn fail(&mut self, tx: &Transaction, id: Id, mut row: JobRow, error: &str) -> Result<()> {
        row.set_error(if self.is_store_full { NO_SPACE_FOR_ERROR } else { error });
        if row.attempts < self.queue.attempts && row.crashes < Some(CRASHES_MAX) {
            let due_ms = tx.now_ms().saturating_add(self.queue.backoff_ms(row.attempts));
            tx.put_job(self.keys().waiting(due_ms, id), row.encode()?);
            self.record(id, Outcome::Retried, error);
        } else {
            row.failed_at_ms = Some(tx.now_ms());
            tx.put_job(self.keys().failed(id), row.encode()?);
            self.record(id, Outcome::Failed, error);
        }
        Ok(())
    }

    fn record(&mut self, id: Id, outcome: Outcome, error: &str) {
        self.outcomes.push((id, outcome, Some(error.to_owned())));
    }

    fn keys(&self) -> QueueKeys<'static> {
        QueueKeys(self.queue.name)
    }
}
