//! `hearth kv`: keys and values.

use hearth_client::client::Client;

use crate::support::failure::Failure;
use crate::support::output::Output;

pub mod changes;
pub mod compact;
pub mod delete;
pub mod export;
mod format;
pub mod get;
pub mod history;
pub mod hold;
pub mod import;
pub mod list;
pub mod put;
pub mod revert;
pub mod txn;
pub mod watch;

/// Subcommands of `hearth kv`.
#[derive(Debug, clap::Subcommand)]
pub enum Kv {
    /// Print the value of a key, or write it to a file
    Get(get::Get),
    /// Set a key to a value
    Put(put::Put),
    /// Delete a key, or all keys with a prefix
    Delete(delete::Delete),
    /// List or count keys by prefix or range
    List(list::List),
    /// Apply several operations atomically, subject to conditions
    Txn(txn::Txn),
    /// Export keys and values as JSON lines
    Export(export::Export),
    /// Import keys and values from JSON lines
    Import(import::Import),
    /// Stream changes to keys as they happen
    Watch(watch::Watch),
    /// List the versions of a key, with their times
    History(history::History),
    /// List the transactions of a period, or count them by minute and table
    Changes(changes::Changes),
    /// Undo the transactions of a period, or chosen ones
    Revert(revert::Revert),
    /// Keep the history from being compacted during an incident
    Hold(hold::Hold),
    /// Discard the history before a revision
    Compact(compact::Compact),
}

impl Kv {
    /// Runs the command.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        match self {
            Self::Get(command) => command.run(client, output).await,
            Self::Put(command) => command.run(client, output).await,
            Self::Delete(command) => command.run(client, output).await,
            Self::List(command) => command.run(client, output).await,
            Self::Txn(command) => command.run(client, output).await,
            Self::Export(command) => command.run(client, output).await,
            Self::Import(command) => command.run(client, output).await,
            Self::Watch(command) => command.run(client, output).await,
            Self::History(command) => command.run(client, output).await,
            Self::Changes(command) => command.run(client, output).await,
            Self::Revert(command) => command.run(client, output).await,
            Self::Hold(command) => command.run(client, output).await,
            Self::Compact(command) => command.run(client, output).await,
        }
    }
}

#[cfg(test)]
mod tests;
