//! `hearth queue`: shows an application's queues, and retries or deletes their failed jobs.

use hearth_client::client::Client;
use hearthdb_store::queue::layout::{NAME_BYTES_MAX, is_valid_name};

use crate::support::failure::Failure;
use crate::support::output::Output;

pub mod failed;
pub mod list;
pub mod resolve;

/// Subcommands of `hearth queue`.
#[derive(Debug, clap::Subcommand)]
pub enum Queue {
    /// List the queues, with their nodes and numbers of jobs
    List(list::List),
    /// List the jobs that have no attempts left, with their errors
    Failed(failed::Failed),
    /// Run failed jobs again, with all of their attempts
    #[command(override_usage = "hearth queue retry [OPTIONS] <QUEUE> <ID | --all>")]
    Retry(resolve::Selection),
    /// Delete failed jobs
    #[command(override_usage = "hearth queue delete [OPTIONS] <QUEUE> <ID | --all>")]
    Delete(resolve::Selection),
}

impl Queue {
    /// Runs the command.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        match self {
            Self::List(command) => command.run(client, output).await,
            Self::Failed(command) => command.run(client, output).await,
            Self::Retry(jobs) => jobs.run(resolve::Action::Retry, client, output).await,
            Self::Delete(jobs) => jobs.run(resolve::Action::Delete, client, output).await,
        }
    }
}

fn parse_name(text: &str) -> Result<String, String> {
    let expected = || format!("expected 1 to {NAME_BYTES_MAX} ASCII letters, digits, -, _ and .");
    is_valid_name(text).then(|| text.to_owned()).ok_or_else(expected)
}

/// Distinguishes a mistyped name from a queue without failed jobs.
async fn ensure_exists(client: &Client, queue: &str) -> Result<(), Failure> {
    if client.cluster().await?.queues.iter().any(|it| it.name == queue) {
        return Ok(());
    }
    Err(Failure::Failed(format!(
        "queue {queue} has no worker and no jobs. See `hearth queue list`"
    )))
}

#[cfg(test)]
mod tests;
