//! The handle that a handler has to its job.

use hearthdb_store::queue::layout::{JobRow, QueueKeys};
use hearthdb_store::{Code, Error, Id, Result, Store, Transaction};

/// One attempt of a job, which the handler of [`App::worker`](crate::App::worker) receives.
#[derive(Debug)]
pub struct Job {
    pub(super) store: Store,
    pub(super) queue: &'static str,
    pub(super) id: Id,
    pub(super) attempt: u32,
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

    /// Returns a store that acts as the application. Its writes stay if the attempt fails, so the next
    /// one repeats them. They fail with [`Code::LockLost`] once another node has taken over the queue.
    pub fn store(&self) -> Store {
        self.store.clone()
    }

    /// Like [`Store::transact`], and completes the job in the same commit. Of all the attempts of a
    /// job, only one can commit this way.
    ///
    /// Call it last, and return its result. After the commit, the job never runs again, and an error
    /// of the handler is only logged.
    ///
    /// # Errors
    /// Also fails with [`Code::LockLost`] if this attempt has ended, or another node has taken over.
    pub async fn transact<R, E, F>(self, body: F) -> Result<R, E>
    where
        F: AsyncFnOnce(&Transaction) -> Result<R, E> + Clone,
        E: From<Error>,
    {
        let (key, attempt) = (QueueKeys(self.queue).running(self.id), self.attempt);
        let transaction = self.store.transact(async move |tx| {
            take_claim(tx, key, attempt).await?;
            body(tx).await
        });
        transaction.await
    }
}

async fn take_claim(tx: &Transaction, key: String, attempt: u32) -> Result<()> {
    match tx.take_job(key).await? {
        Some(json) if JobRow::decode(&json)?.attempts == attempt => Ok(()),
        _ => {
            let detail = "this attempt has ended, or its job was deleted. Nothing was changed. \
                Call Job::transact before the handler returns";
            Err(Error::new(Code::LockLost, detail))
        }
    }
}
