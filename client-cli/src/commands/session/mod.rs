//! `hearth session`: lists and closes client sessions.

use hearth_client::client::Client;

use crate::support::failure::Failure;
use crate::support::output::Output;

pub mod close;
pub mod list;

/// Subcommands of `hearth session`.
#[derive(Debug, clap::Subcommand)]
pub enum Session {
    /// List all sessions, with the locks that they hold or wait for
    List(list::List),
    /// Close a session, deleting its keys and releasing its locks
    Close(close::Close),
}

impl Session {
    /// Runs the command.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        match self {
            Self::List(command) => command.run(client, output).await,
            Self::Close(command) => command.run(client, output).await,
        }
    }
}

#[cfg(test)]
mod tests;
