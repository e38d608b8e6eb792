//! `hearth queue pause` and `hearth queue resume`

use hearth_client::client::Client;
use hearthdb_model::keys::QUEUES_PAUSED_KEY;
use hearthdb_store::queue::layout::QueueKeys;
use hearthdb_store::{Key, Table};
use serde::de::IgnoredAny;
use serde_json::json;

use crate::support::failure::Failure;
use crate::support::next_command::next_command;
use crate::support::output::Output;

/// One queue, or all.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Running jobs finish, and new ones can be enqueued. --all is a switch of its \
        own, so a queue that was paused by name stays paused after `resume --all`. After a restore, \
        `resume --all` also starts the singletons.\n\
        With -o json: {\"paused\"}."
)]
#[command(group(clap::ArgGroup::new("which").required(true).args(["queue", "all"])))]
pub struct Queues {
    /// Name of the queue
    #[arg(value_parser = super::parse_name)]
    pub queue: Option<String>,
    /// Select all queues, including future ones
    #[arg(long)]
    pub all: bool,
}

impl Queues {
    pub(super) async fn pause(
        self,
        client: &Client,
        output: &mut Output<'_>,
    ) -> Result<(), Failure> {
        let cluster = client.cluster().await?;
        self.queue.iter().try_for_each(|queue| super::ensure_exists(&cluster, queue))?;
        // The value that a restore has written also holds back the singletons, and must stay.
        if !self.all || !has_key(client, QUEUES_PAUSED_KEY).await? {
            client.store().put(self.key(), &()).await?;
        }
        output.json_or_line(&json!({"paused": true}), &format!("paused {}", self.subject()))
    }

    pub(super) async fn resume(
        self,
        client: &Client,
        output: &mut Output<'_>,
    ) -> Result<(), Failure> {
        let store = client.store();
        let cluster = client.cluster().await?;
        if let Some(queue) = &self.queue {
            super::ensure_exists(&cluster, queue)?;
            store.delete(self.key()).await?;
            if has_key(client, QUEUES_PAUSED_KEY).await? {
                return Err(Failure::Failed(format!(
                    "queue {queue} stays paused, because all queues are. Pause the others by name, \
                     and run `{}`",
                    next_command("hearth queue resume", &[], "--all")
                )));
            }
        } else {
            store.delete(self.key()).await?;
            for queue in cluster.queues.iter().filter(|queue| queue.paused) {
                if has_key(client, &QueueKeys(&queue.name).paused()).await? {
                    output.note(&format!(
                        "{} stays paused. Run `{}`",
                        queue.name,
                        next_command("hearth queue resume", &[&queue.name], "")
                    ));
                }
            }
        }
        output.json_or_line(&json!({"paused": false}), &format!("resumed {}", self.subject()))
    }

    fn key(&self) -> Key<()> {
        let own = self.queue.as_deref().map(|queue| QueueKeys(queue).paused());
        Table::<()>::new("").key(own.as_deref().unwrap_or(QUEUES_PAUSED_KEY))
    }

    fn subject(&self) -> &str {
        self.queue.as_deref().unwrap_or("all queues")
    }
}

async fn has_key(client: &Client, key: &str) -> Result<bool, Failure> {
    Ok(client.store().get(Table::<IgnoredAny>::new("").key(key)).await?.is_some())
}
