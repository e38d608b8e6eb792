//! An operator's access to jobs.

use std::ops::Range;

use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryStreamExt};

use crate::backend::KeyRange;
use crate::queue::layout::{JobLocation, JobRow, JobState, QueueKeys, RELEASED_DUE_MS};
use crate::read::{continue_list, first_page};
use crate::{Code, Error, Result, Store, Table};

#[doc(hidden)]
impl Store {
    /// Lists the jobs in `state` as of one revision, in the order of their keys. The inner error is that
    /// of a value that is not a job.
    pub fn jobs(
        &self,
        queue: &str,
        state: JobState,
    ) -> BoxStream<'static, Result<(JobLocation, Result<JobRow>)>> {
        let store = self.clone();
        let queue = queue.to_owned();
        let Range { start, end } = QueueKeys(&queue).state_range(state);
        let all = KeyRange::prefix(QueueKeys(&queue).prefix());
        let request = first_page(all.starting_at(start).before(end));
        let rows = stream::once(async move {
            let page = store.backend()?.list(request.clone()).await?;
            Result::<_>::Ok(continue_list(store, request, page))
        });
        let jobs = rows.try_flatten().map(move |row| {
            let row = row?;
            let location = QueueKeys(&queue).parse(row.name.as_bytes()).ok_or_else(|| {
                let detail = format!("{:?} is not the key of a job. Delete it", row.name);
                Error::new(Code::UnexpectedValue, detail)
            })?;
            Ok((location, JobRow::decode(&row.value)))
        });
        jobs.boxed()
    }

    /// Makes a job due. A failed one gets all of its attempts back, and an interrupted one needs no spare
    /// voter. Returns false if there is no such job, or if it is running.
    pub async fn retry_job(&self, queue: &str, job: JobLocation) -> Result<bool> {
        if job.state == JobState::Running {
            return Ok(false);
        }
        let keys = QueueKeys(queue);
        self.transact(async |tx| {
            let Some(mut json) = tx.take_job(keys, job).await? else { return Ok(false) };
            // Only the worker decides that a row is invalid, because it may be a later version.
            let row = JobRow::decode(&json).ok();
            let due_ms = match row.as_ref().and_then(|row| row.failed_at_ms) {
                _ if job.state == JobState::Interrupted => RELEASED_DUE_MS,
                Some(failed_at_ms) => failed_at_ms,
                None => tx.cluster_clock().await?.clock_ms,
            };
            let mut target = JobLocation::waiting(due_ms, job.id);
            if job.state == JobState::Waiting {
                target.due_ms = due_ms.min(job.due_ms);
            }
            match row {
                Some(mut row) if job.state == JobState::Failed => {
                    row.attempts = 0;
                    row.interruptions = None;
                    row.error = None;
                    row.failed_at_ms = None;
                    json = row.encode()?;
                }
                Some(row) => _ = tx.move_job_key(keys, &row, job.id, Some(target)).await?,
                None => {}
            }
            tx.put_job(keys, target, json);
            Ok(true)
        })
        .await
    }

    /// Deletes a job, without stopping its handler. Returns false if there is no such job.
    pub async fn delete_job(&self, queue: &str, job: JobLocation) -> Result<bool> {
        let keys = QueueKeys(queue);
        // It has released its key already.
        if job.state == JobState::Failed {
            return self.delete(Table::<()>::new("").key(keys.job(job))).await;
        }
        self.transact(async |tx| {
            let Some(json) = tx.take_job(keys, job).await? else { return Ok(false) };
            if let Ok(row) = JobRow::decode(&json) {
                tx.move_job_key(keys, &row, job.id, None).await?;
            }
            Ok(true)
        })
        .await
    }
}
