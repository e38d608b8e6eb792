//! `hearth backup`: saves, lists, inspects and restores backups of the entire store.

use crate::support::connection::ConnectionArgs;
use crate::support::failure::Failure;
use crate::support::output::Output;

pub mod export;
pub mod inspect;
pub mod list;
pub mod restore;
pub mod save;

/// Subcommands of `hearth backup`.
#[derive(Debug, clap::Subcommand)]
pub enum Backup {
    /// Write a backup of the running cluster to a file, S3 or stdout
    Save(save::Save),
    /// List the backups in a directory or S3 prefix
    List(list::List),
    /// Verify a backup and print a summary of its contents
    Inspect(inspect::Inspect),
    /// Print the keys under a prefix, or an age list, from a backup
    Export(export::Export),
    /// Restore a backup as the first node of a new cluster
    Restore(restore::Restore),
}

impl Backup {
    /// Runs the command.
    pub async fn run(
        self,
        connection: ConnectionArgs,
        output: &mut Output<'_>,
    ) -> Result<(), Failure> {
        match self {
            Self::Save(command) => command.run(&connection.client(output)?, output).await,
            Self::Inspect(command) => command.run(output).await,
            Self::Export(command) => command.run(output).await,
            Self::List(command) => command.run(output).await,
            Self::Restore(command) => command.run(output).await,
        }
    }
}

impl From<hearthdb_s3::Error> for Failure {
    fn from(error: hearthdb_s3::Error) -> Self {
        Self::Failed(error.to_string())
    }
}

#[cfg(test)]
mod tests;
