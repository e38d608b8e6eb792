//! `hearth backup`: saves, lists, inspects and restores backups of the entire store.

use std::path::Path;

use hearthdb_s3::{Location, is_url};

use crate::support::connection::ConnectionArgs;
use crate::support::failure::Failure;
use crate::support::output::Output;

pub mod export;
pub mod inspect;
pub(super) mod items;
pub mod list;
pub mod restore;
pub mod save;
pub(super) mod summary;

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

/// Returns the S3 object that `argument` names, or `None` if it is a file path.
fn s3_object(argument: &Path) -> Result<Option<Location>, Failure> {
    let Some(url) = argument.to_str().filter(|text| is_url(text)) else {
        return Ok(None);
    };
    let url = url
        .parse()
        .map_err(|reason| Failure::Usage(format!("invalid backup URL {url:?}: {reason}")))?;
    Ok(Some(Location::new(&url)?))
}

impl From<hearthdb_s3::Error> for Failure {
    fn from(error: hearthdb_s3::Error) -> Self {
        Self::Failed(error.to_string())
    }
}

#[cfg(test)]
mod tests;
