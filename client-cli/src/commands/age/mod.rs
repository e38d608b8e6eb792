//! `hearth age`: lists of ages under a name.

use hearth_client::client::Client;

use crate::support::failure::Failure;
use crate::support::output::Output;

pub mod delete;
pub mod export;
pub mod get;
pub mod import;
pub mod put;

/// Subcommands of `hearth age`.
#[derive(Debug, clap::Subcommand)]
pub enum Age {
    /// Append an age to the list stored under a name
    Put(put::Put),
    /// List the ages stored under a name, oldest entry first
    Get(get::Get),
    /// Delete all ages stored under a name
    Delete(delete::Delete),
    /// Import names and ages from CSV or JSON
    Import(import::Import),
    /// Export names and ages as CSV
    Export(export::Export),
}

impl Age {
    /// Runs the command.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        match self {
            Self::Put(command) => command.run(client, output).await,
            Self::Get(command) => command.run(client, output).await,
            Self::Delete(command) => command.run(client, output).await,
            Self::Import(command) => command.run(client, output).await,
            Self::Export(command) => command.run(client, output).await,
        }
    }
}
