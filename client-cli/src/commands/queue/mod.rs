//! `hearth queue`: shows and pauses an application's queues, and lists, retries or deletes their jobs.

use clap::builder::{PossibleValuesParser, TypedValueParser};
use hearth_client::client::Client;
use hearth_client::cluster::ClusterStatus;
use hearthdb_store::queue::layout::{JobState, NAME_BYTES_MAX, is_valid_name};

use crate::support::failure::Failure;
use crate::support::output::Output;

pub mod jobs;
pub mod list;
pub mod pause;
pub mod resolve;

/// Subcommands of `hearth queue`.
#[derive(Debug, clap::Subcommand)]
pub enum Queue {
    /// List the queues, with their nodes and numbers of jobs
    List(list::List),
    /// List the jobs of a queue, with their states and errors
    Jobs {
        #[command(flatten)]
        #[allow(missing_docs, reason = "a comment would replace the help of the command")]
        listing: jobs::Listing,
        /// List only the jobs in this state
        #[arg(long, value_parser = state_parser())]
        state: Option<JobState>,
    },
    /// List the jobs that have no attempts left, with their errors
    Failed(jobs::Listing),
    /// Run jobs now. Failed ones get all of their attempts back, and interrupted ones stop waiting
    #[command(override_usage = "hearth queue retry [OPTIONS] <QUEUE> <ID | --all>")]
    Retry(resolve::Selection),
    /// Delete jobs
    #[command(override_usage = "hearth queue delete [OPTIONS] <QUEUE> <ID | --all>")]
    Delete(resolve::Selection),
    /// Start no further jobs
    #[command(override_usage = "hearth queue pause [OPTIONS] <QUEUE | --all>")]
    Pause(pause::Queues),
    /// Start jobs again
    #[command(override_usage = "hearth queue resume [OPTIONS] <QUEUE | --all>")]
    Resume(pause::Queues),
}

impl Queue {
    /// Runs the command.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        match self {
            Self::List(command) => command.run(client, output).await,
            Self::Jobs { listing, state } => listing.run(state, client, output).await,
            Self::Failed(listing) => listing.run(Some(JobState::Failed), client, output).await,
            Self::Pause(queues) => queues.pause(client, output).await,
            Self::Resume(queues) => queues.resume(client, output).await,
            Self::Retry(jobs) => jobs.run(resolve::Action::Retry, client, output).await,
            Self::Delete(jobs) => jobs.run(resolve::Action::Delete, client, output).await,
        }
    }
}

fn parse_name(text: &str) -> Result<String, String> {
    let expected = || format!("expected 1 to {NAME_BYTES_MAX} ASCII letters, digits, -, _ and .");
    is_valid_name(text).then(|| text.to_owned()).ok_or_else(expected)
}

fn state_parser() -> impl TypedValueParser<Value = JobState> {
    PossibleValuesParser::new(JobState::ALL.map(JobState::name))
        .try_map(|name| JobState::parse(&name).ok_or("unknown state"))
}

/// Distinguishes a mistyped name from a queue without such jobs.
fn ensure_exists(cluster: &ClusterStatus, queue: &str) -> Result<(), Failure> {
    if cluster.queues.iter().any(|status| status.name == queue) {
        return Ok(());
    }
    Err(Failure::Failed(format!(
        "queue {queue} has no worker and no jobs. See `hearth queue list`"
    )))
}

#[cfg(test)]
mod tests;
