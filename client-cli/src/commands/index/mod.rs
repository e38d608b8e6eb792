//! `hearth index`: lists, creates and drops indexes.

use hearth_client::client::Client;

use crate::support::failure::Failure;
use crate::support::output::Output;

pub mod create;
pub mod drop;
pub mod list;
pub(super) mod wait;

/// Subcommands of `hearth index`.
#[derive(Debug, clap::Subcommand)]
pub enum Index {
    /// List the indexes, with their state and progress
    List(list::List),
    /// Build an index on fields of a table
    Create(create::Create),
    /// Remove an index, and keep its rows
    Drop(drop::DropIndex),
}

impl Index {
    /// Runs the command.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        match self {
            Self::List(command) => command.run(client, output).await,
            Self::Create(command) => command.run(client, output).await,
            Self::Drop(command) => command.run(client, output).await,
        }
    }
}
