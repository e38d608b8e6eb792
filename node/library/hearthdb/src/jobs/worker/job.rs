//! The handle that a handler has to its job.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use hearthdb_store::queue::JobAttempt;
use hearthdb_store::queue::layout::{JobLocation, JobRow, QueueKeys};
use hearthdb_store::{Code, Error, Id, Result, Store, Transaction};

/// One attempt of a job, which the handler of [`App::worker`](crate::App::worker) receives.
#[derive(Debug)]
pub struct Job {
    pub(super) changes: Arc<JobAttempt>,
    pub(super) queue: &'static str,
    pub(super) id: Id,
    pub(super) attempt: u32,
    pub(super) scheduled_at_ms: Option<u64>,
}

impl Job {
    /// Returns the job's ID, which is the same in every attempt. Pass it to other services as an
    /// idempotency key.
    pub fn id(&self) -> Id {
        self.id
    }

    /// Returns the number of this attempt, from 1. An attempt that a shutdown cancels is not counted,
    /// and an operator's retry begins at 1 again.
    pub fn attempt(&self) -> u32 {
        self.attempt
    }

    /// Returns the slot of a [schedule](crate::App::schedule), or the time for which the job was
    /// [enqueued](crate::request::Enqueue::at). Other jobs have none.
    pub fn scheduled_at(&self) -> Option<SystemTime> {
        UNIX_EPOCH.checked_add(Duration::from_millis(self.scheduled_at_ms?))
    }

    /// Returns a store that acts as the application. Its writes stay if the attempt fails. The next one
    /// continues each call that has a [name](crate::request::List::once), also one in a spawned task, and
    /// repeats the other writes. They fail with [`Code::LockLost`] once this node's session has ended, as in a
    /// partition.
    pub fn store(&self) -> Store {
        self.changes.store()
    }

    /// Like [`Store::transact`], and completes the job in the same commit. Of all the attempts of a
    /// job, only one can commit this way.
    ///
    /// Call it last, and return its result. After the commit, the job never runs again, and an error
    /// of the handler is only logged.
    ///
    /// # Errors
    /// Also fails with [`Code::LockLost`] if this attempt, or this node's session, has ended.
    pub async fn transact<R, E, F>(self, body: F) -> Result<R, E>
    where
        F: AsyncFnOnce(&Transaction) -> Result<R, E> + Clone,
        E: From<Error>,
    {
        let Self { changes, queue, id, attempt, .. } = self;
        let store = changes.store();
        let transaction = store.transact(async move |tx| {
            take_claim(tx, QueueKeys(queue), id, attempt).await?;
            body(tx).await
        });
        transaction.await.inspect(|_| changes.succeed())
    }
}

async fn take_claim(tx: &Transaction, keys: QueueKeys<'_>, id: Id, attempt: u32) -> Result<()> {
    let json = tx.take_job(keys, JobLocation::running(id)).await?;
    match json.as_deref().map(JobRow::decode).transpose()? {
        Some(row) if row.attempts == attempt => {
            tx.move_job_key(keys, &row, id, None).await.map(drop)
        }
        _ => {
            let detail = "this attempt has ended, or its job was deleted. Nothing was changed. \
                Call Job::transact before the handler returns";
            Err(Error::new(Code::LockLost, detail))
        }
    }
}
