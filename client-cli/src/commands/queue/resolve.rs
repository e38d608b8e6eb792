//! `hearth queue retry` and `hearth queue delete`

use futures_util::{StreamExt, TryStreamExt, future, stream};
use hearth_client::client::Client;
use hearthdb_store::queue::layout::{JobLocation, JobState, QueueKeys};
use hearthdb_store::{Id, Store, Table};
use serde_json::json;

use crate::support::confirm::confirm;
use crate::support::failure::Failure;
use crate::support::output::Output;
use crate::support::text::format_count;

/// Maximum number of jobs that are changed concurrently.
const CONCURRENCY_MAX: usize = 16;
/// Number of IDs that are listed at once.
pub(super) const PAGE_IDS: usize = 128;

/// Jobs of one queue.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Each job is changed on its own, so an interrupted --all can be repeated.\n\
        With -o json: {\"retried\"} or {\"deleted\"}, the number of jobs."
)]
#[command(group(clap::ArgGroup::new("which").required(true).args(["id", "all"])))]
pub struct Selection {
    /// Name of the queue
    #[arg(value_parser = super::parse_name)]
    pub queue: String,
    /// ID of the job, as shown by `hearth queue jobs`
    pub id: Option<Id>,
    /// Select all jobs in the state
    #[arg(long)]
    pub all: bool,
    /// State of the jobs. A running one can only be deleted, which does not stop its handler
    #[arg(long, default_value = "failed", value_parser = super::state_parser())]
    pub state: JobState,
    /// Skip the confirmation of --all
    #[arg(long)]
    pub yes: bool,
}

#[derive(Clone, Copy)]
pub(super) enum Action {
    Retry,
    Delete,
}

impl Action {
    /// Returns whether there was such a job.
    async fn apply(self, store: &Store, queue: &str, job: JobLocation) -> Result<bool, Failure> {
        Ok(match self {
            Self::Retry => store.retry_job(queue, job).await?,
            Self::Delete => store.delete_job(queue, job).await?,
        })
    }
}

impl Selection {
    pub(super) async fn run(
        self,
        action: Action,
        client: &Client,
        output: &mut Output<'_>,
    ) -> Result<(), Failure> {
        let store = client.store();
        let queue = &self.queue;
        let state = self.state.name();
        let (verb, participle) = match action {
            Action::Retry if self.state == JobState::Running => {
                let reason = "a running job cannot be retried. Wait for its attempt to end";
                return Err(Failure::Failed(reason.to_owned()));
            }
            Action::Retry => ("Retry", "retried"),
            Action::Delete => ("Delete", "deleted"),
        };
        let mut done = 0;
        if let Some(id) = self.id {
            if let Some(job) = self.find(&store, id).await? {
                done = action.apply(&store, queue, job).await?.into();
            }
            if done == 0 {
                return Err(Failure::Failed(format!(
                    "queue {queue} has no {state} job {id}. See `hearth queue jobs {queue}`, and \
                     pass its --state"
                )));
            }
        } else {
            let count = store.list(self.table()).count().await?;
            if count == 0 {
                super::ensure_exists(&client.cluster().await?, queue)?;
                output.note(&format!("queue {queue} has no {state} jobs. --state selects others"));
            } else {
                if !self.yes {
                    let jobs = format_count(count, &format!("{state} job"));
                    confirm(&format!("{verb} {jobs} of {queue}?"))?;
                }
                let result = self.apply_to_all(action, &store, &mut done).await;
                result.inspect_err(|_| {
                    output.note(&format!("{participle} at least {done} of {count}"))
                })?;
            }
        }
        let line = format!("{participle} {}", format_count(done, "job"));
        output.json_or_line(&json!({ participle: done }), &line)
    }

    /// Returns where the job is, if it is in the selected state.
    async fn find(&self, store: &Store, id: Id) -> Result<Option<JobLocation>, Failure> {
        if !self.state.has_due_time() {
            return Ok(Some(JobLocation { state: self.state, due_ms: 0, id }));
        }
        let jobs = store.jobs(&self.queue, self.state).map_ok(|(job, _)| job);
        Ok(jobs.try_filter(|job| future::ready(job.id == id)).try_next().await?)
    }

    /// Counts the changed jobs in `done`. Ends at the job that was last at the start, because a retried
    /// job may come back.
    async fn apply_to_all(
        &self,
        action: Action,
        store: &Store,
        done: &mut u64,
    ) -> Result<(), Failure> {
        let table = self.table();
        // Not one snapshot, because a store that is short of space soon compacts it.
        let mut names = store.list(&table).limit(PAGE_IDS).names().await?;
        let mut last = None;
        if names.len() == PAGE_IDS {
            last = store.list(&table).reverse().limit(1).names().await?.pop();
        }
        loop {
            let next = names.get(PAGE_IDS - 1).cloned();
            let changes = stream::iter(names).map(|name| async move {
                let job = JobLocation::parse(&format!("{}/{name}", self.state.name()));
                let job = job.ok_or_else(|| {
                    Failure::Failed(format!(
                        "{}{name} is not the key of a job. Delete it",
                        self.table()
                    ))
                })?;
                action.apply(store, &self.queue, job).await
            });
            let mut changes = changes.buffer_unordered(CONCURRENCY_MAX);
            while let Some(existed) = changes.next().await {
                *done += u64::from(existed?);
            }
            let Some(after) = next else { return Ok(()) };
            names = store.list(&table).after(after).limit(PAGE_IDS).names().await?;
            names.retain(|name| Some(name) <= last.as_ref());
        }
    }

    fn table(&self) -> Table<()> {
        Table::<()>::new("").within(QueueKeys(&self.queue).state_prefix(self.state).as_str())
    }
}
