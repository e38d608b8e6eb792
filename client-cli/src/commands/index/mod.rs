//! `hearth index`: lists and drops indexes.

use hearth_client::client::Client;

use crate::support::failure::Failure;
use crate::support::output::Output;

pub mod drop;
pub mod list;

/// Subcommands of `hearth index`.
#[derive(Debug, clap::Subcommand)]
pub enum Index {
    /// List the indexes, with their state and progress
    List(list::List),
    /// Remove an index, and keep its rows
    Drop(drop::DropIndex),
}

impl Index {
    /// Runs the command.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        match self {
            Self::List(command) => command.run(client, output).await,
            Self::Drop(command) => command.run(client, output).await,
        }
    }
}
