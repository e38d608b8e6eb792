//! An operator's access to the jobs that have no attempts left.

use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};

use crate::backend::KeyRange;
use crate::name::decode_name;
use crate::queue::layout::{JobRow, QueueKeys};
use crate::read::{continue_list, first_page};
use crate::{Id, Result, Store, Table};

#[doc(hidden)]
impl Store {
    /// Lists the failed jobs as of one revision, in the order of their IDs. The inner error is that
    /// of a row that is not a job.
    pub fn failed_jobs(&self, queue: &str) -> BoxStream<'static, Result<(Id, Result<JobRow>)>> {
        let (store, prefix) = (self.clone(), QueueKeys(queue).failed_prefix());
        let (prefix_bytes, request) = (prefix.len(), first_page(KeyRange::prefix(prefix)));
        let rows = stream::once(async move {
            let page = store.backend()?.list(request.clone()).await?;
            Result::<_>::Ok(continue_list(store, request, page))
        });
        let jobs = rows.try_flatten().map(move |row| {
            row.and_then(|it| Ok((decode_name(&it.name, prefix_bytes)?, JobRow::decode(&it.value))))
        });
        jobs.boxed()
    }

    /// Makes a failed job due, with all of its attempts. Returns false if there is no such job.
    pub async fn retry_failed_job(&self, queue: &str, id: Id) -> Result<bool> {
        let keys = QueueKeys(queue);
        self.transact(async |tx| {
            let Some(mut json) = tx.take_job(keys.failed(id)).await? else { return Ok(false) };
            let mut due_ms = tx.now_ms();
            // Only the worker decides that a row is invalid, because it may be a later version.
            if let Ok(mut row) = JobRow::decode(&json) {
                // This machine's clock may be far ahead of the cluster's.
                due_ms = row.failed_at_ms.unwrap_or(due_ms);
                (row.attempts, row.error, row.failed_at_ms) = (0, None, None);
                row.crashes = None;
                json = row.encode()?;
            }
            tx.put_job(keys.waiting(due_ms, id), json);
            Ok(true)
        })
        .await
    }

    /// Deletes a failed job. Returns false if there is no such job.
    pub async fn delete_failed_job(&self, queue: &str, id: Id) -> Result<bool> {
        self.delete(Table::<()>::new("").key(QueueKeys(queue).failed(id))).await
    }
}
