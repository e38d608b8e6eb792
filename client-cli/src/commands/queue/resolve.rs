//! `hearth queue retry` and `hearth queue delete`

use futures_util::{StreamExt, stream};
use hearth_client::client::Client;
use hearthdb_store::queue::layout::QueueKeys;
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

/// Failed jobs of one queue.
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
    /// ID of the job, as shown by `hearth queue failed`
    pub id: Option<Id>,
    /// Select all failed jobs of the queue
    #[arg(long)]
    pub all: bool,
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
    /// Returns whether there was such a failed job.
    async fn apply(self, store: &Store, queue: &str, id: Id) -> hearthdb_store::Result<bool> {
        match self {
            Self::Retry => store.retry_failed_job(queue, id).await,
            Self::Delete => store.delete_failed_job(queue, id).await,
        }
    }

    /// Counts the changed jobs in `done`. Visits each ID once, even if its job fails again.
    async fn apply_to_all(self, store: &Store, queue: &str, done: &mut u64) -> Result<(), Failure> {
        let table = failed_table(queue);
        // Not one snapshot, because a store that is short of space soon compacts it.
        let mut ids = store.list(&table).limit(PAGE_IDS).names().await?;
        loop {
            let next = ids.get(PAGE_IDS - 1).cloned();
            let changes = stream::iter(ids)
                .map(|id| async move { self.apply(store, queue, id.parse()?).await });
            let mut changes = changes.buffer_unordered(CONCURRENCY_MAX);
            while let Some(existed) = changes.next().await {
                *done += u64::from(existed?);
            }
            let Some(after) = next else { return Ok(()) };
            ids = store.list(&table).after(after).limit(PAGE_IDS).names().await?;
        }
    }
}

impl Selection {
    pub(super) async fn run(
        self,
        action: Action,
        client: &Client,
        output: &mut Output<'_>,
    ) -> Result<(), Failure> {
        let (store, queue, mut done) = (client.store(), &self.queue, 0);
        let (verb, participle) = match action {
            Action::Retry => ("Retry", "retried"),
            Action::Delete => ("Delete", "deleted"),
        };
        if let Some(id) = self.id {
            if !action.apply(&store, queue, id).await? {
                return Err(Failure::Failed(format!(
                    "queue {queue} has no failed job {id}. See `hearth queue failed {queue}`"
                )));
            }
            done = 1;
        } else {
            let count = store.list(failed_table(queue)).count().await?;
            if count == 0 {
                super::ensure_exists(client, queue).await?;
            } else {
                if !self.yes {
                    confirm(&format!("{verb} {} of {queue}?", format_count(count, "failed job")))?;
                }
                let result = action.apply_to_all(&store, queue, &mut done).await;
                result.inspect_err(|_| {
                    output.note(&format!("{participle} at least {done} of {count}"))
                })?;
            }
        }
        let line = format!("{participle} {}", format_count(done, "job"));
        output.json_or_line(&json!({ participle: done }), &line)
    }
}

fn failed_table(queue: &str) -> Table<()> {
    Table::<()>::new("").within(QueueKeys(queue).failed_prefix().as_str())
}
