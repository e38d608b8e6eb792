//! `hearth token`: manages API tokens.

use hearth_client::client::Client;

use crate::support::failure::Failure;
use crate::support::output::Output;

pub mod create;
mod info;
pub mod list;
pub mod revoke;

/// Subcommands of `hearth token`.
#[derive(Debug, clap::Subcommand)]
pub enum Token {
    /// Create a token and print it. It cannot be shown again
    Create(create::Create),
    /// List all tokens, without their secrets
    List(list::List),
    /// Revoke a token. All nodes reject it within a second
    Revoke(revoke::Revoke),
}

impl Token {
    /// Runs the command.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        match self {
            Self::Create(command) => command.run(client, output).await,
            Self::List(command) => command.run(client, output).await,
            Self::Revoke(command) => command.run(client, output).await,
        }
    }
}

#[cfg(test)]
mod tests;
