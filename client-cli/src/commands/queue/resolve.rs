//! `hearth queue retry` and `hearth queue delete`

use futures_util::{StreamExt, TryStreamExt, future, stream};
use hearth_client::client::Client;
use hearthdb_store::queue::layout::{JobLocation, JobState, QueueKeys};
use hearthdb_store::{Id, List, Store, Table};
use indicatif::ProgressBar;
use serde_json::json;

use crate::support::confirm::confirm;
use crate::support::failure::Failure;
use crate::support::next_command::next_command;
use crate::support::output::Output;
use crate::support::progress::progress_bar;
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
    /// State of the jobs. By default, `delete` selects failed jobs, and `retry` also interrupted ones. A
    /// running job can only be deleted, which does not stop its handler
    #[arg(long, value_parser = super::state_parser())]
    pub state: Option<JobState>,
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
        let states = match (self.state, action) {
            (Some(state), _) => vec![state],
            (None, Action::Retry) => vec![JobState::Failed, JobState::Interrupted],
            (None, Action::Delete) => vec![JobState::Failed],
        };
        let state = Vec::from_iter(states.iter().map(|state| state.name())).join(" or ");
        let (verb, participle) = match action {
            Action::Retry if self.state == Some(JobState::Running) => {
                let reason = "a running job cannot be retried. Wait for its attempt to end";
                return Err(Failure::Failed(reason.to_owned()));
            }
            Action::Retry => ("Retry", "retried"),
            Action::Delete => ("Delete", "deleted"),
        };
        let mut done = 0;
        if let Some(id) = self.id {
            for state in states {
                if done == 0
                    && let Some(job) = self.find(&store, state, id).await?
                {
                    done = action.apply(&store, queue, job).await?.into();
                }
            }
            if done == 0 {
                return Err(Failure::Failed(format!(
                    "queue {queue} has no {state} job {id}. See `{}`, and pass its --state",
                    next_command("hearth queue jobs", &[queue], "")
                )));
            }
        } else {
            let mut counts = Vec::new();
            for state in states {
                counts.push((state, self.list(&store, state).count().await?));
            }
            counts.retain(|(_, count)| *count > 0);
            let count: u64 = counts.iter().map(|(_, count)| count).sum();
            if count == 0 {
                super::ensure_exists(&client.cluster().await?, queue)?;
                output.note(&format!("queue {queue} has no {state} jobs. --state selects others"));
            } else {
                if !self.yes {
                    let jobs = counts.iter().map(|(state, count)| {
                        format_count(*count, &format!("{} job", state.name()))
                    });
                    confirm(&format!("{verb} {} of {queue}?", Vec::from_iter(jobs).join(" and ")))?;
                }
                let bar = progress_bar(count, "jobs");
                for (state, _) in counts {
                    let result = self.apply_to_all(action, &store, state, &bar).await;
                    done = bar.position();
                    result.inspect_err(|_| {
                        bar.finish_and_clear();
                        output.note(&format!("{participle} at least {done} of {count}"))
                    })?;
                }
            }
        }
        let line = format!("{participle} {}", format_count(done, "job"));
        output.json_or_line(&json!({ participle: done }), &line)
    }

    /// Returns where the job is, if it is in `state`.
    async fn find(
        &self,
        store: &Store,
        state: JobState,
        id: Id,
    ) -> Result<Option<JobLocation>, Failure> {
        if !state.is_pending() {
            return Ok(Some(JobLocation { state, due_ms: 0, id }));
        }
        let jobs = store.jobs(&self.queue, state).map_ok(|(job, _)| job);
        Ok(jobs.try_filter(|job| future::ready(job.id == id)).try_next().await?)
    }

    /// Counts the changed jobs in `done`. Ends at the job that was last at the start, because a retried
    /// job may come back.
    async fn apply_to_all(
        &self,
        action: Action,
        store: &Store,
        state: JobState,
        done: &ProgressBar,
    ) -> Result<(), Failure> {
        let keys = QueueKeys(&self.queue);
        // Not one snapshot, because a store that is short of space soon compacts it.
        let mut names = self.list(store, state).limit(PAGE_IDS).names().await?;
        let mut last = None;
        if names.len() == PAGE_IDS {
            last = self.list(store, state).reverse().limit(1).names().await?.pop();
        }
        loop {
            let next = names.get(PAGE_IDS - 1).cloned();
            let changes = stream::iter(names).map(|name| async move {
                let job = JobLocation::parse(&name).ok_or_else(|| {
                    Failure::Failed(format!(
                        "{}{name} is not the key of a job. Delete it",
                        keys.prefix()
                    ))
                })?;
                action.apply(store, &self.queue, job).await
            });
            let mut changes = changes.buffer_unordered(CONCURRENCY_MAX);
            while let Some(existed) = changes.next().await {
                done.inc(existed?.into());
            }
            let Some(after) = next else { return Ok(()) };
            names = self.list(store, state).after(after).limit(PAGE_IDS).names().await?;
            names.retain(|name| Some(name) <= last.as_ref());
        }
    }

    /// Lists the jobs in `state`, by their locations.
    fn list(&self, store: &Store, state: JobState) -> List<(), String, Store> {
        let prefix = QueueKeys(&self.queue).prefix();
        let keys = QueueKeys(&self.queue).state_range(state);
        let names = &keys.start[prefix.len()..]..&keys.end[prefix.len()..];
        store.list(Table::<()>::new("").within(prefix.as_str())).range(names)
    }
}
