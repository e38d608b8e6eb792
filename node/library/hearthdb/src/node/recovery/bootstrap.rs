//! The subcommand `bootstrap`, and the search for backups that makes it necessary.

use std::io::{self, Write};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use hearthdb_s3::listing::PREFIX;
use hearthdb_storage::disk::data_dir::{BootstrapRequest, Identity};

use crate::backups::location::BackupLocation;
use crate::node::recovery::switch_to_owner;

/// Maximum time by which an unreachable backup location delays the start of an empty node.
const LISTING_TIMEOUT: Duration = Duration::from_secs(10);

/// The arguments of `bootstrap`.
#[derive(Debug, clap::Args)]
pub struct BootstrapOptions {
    /// The data directory of the initial member whose name sorts first
    #[arg(long, env = "HEARTH_DATA_DIR", default_value = "./hearth-data", value_name = "DIR")]
    data_dir: PathBuf,
    /// Keep the cluster in this directory, although it formed unattended beside an older one
    #[arg(long)]
    confirm: bool,
    /// Keep waiting if an initial member finds backups in its backup.directory. For installers
    #[arg(long, conflicts_with = "confirm")]
    unless_backups: bool,
}

/// Authorizes a one-time bootstrap or confirms one, and returns the message for the operator.
///
/// # Errors
/// Fails if the directory already belongs to a cluster or cannot be written.
pub fn bootstrap(
    BootstrapOptions { data_dir, confirm, unless_backups }: &BootstrapOptions,
) -> anyhow::Result<String> {
    switch_to_owner(data_dir)?;
    if *confirm {
        let Identity { cluster_id, name, .. } =
            hearthdb_storage::disk::data_dir::confirm_cluster(data_dir)?;
        return Ok(format!(
            "Confirmed cluster {cluster_id:032x}, to which {name} belongs. It will not stop for an \
             older one.\nIf it has stopped, start {name}, and then the other members.\n"
        ));
    }
    let is_new = !data_dir.exists();
    let request = if *unless_backups {
        BootstrapRequest::UnlessBackups
    } else {
        BootstrapRequest::Unconditional
    };
    hearthdb_storage::disk::data_dir::request_bootstrap(data_dir, request)?;
    if is_new {
        writeln!(
            io::stderr(),
            "note: created {}. Check that it is the node's data_dir",
            data_dir.display()
        )?;
    }
    let exception = if *unless_backups { ", unless one finds backups" } else { "" };
    Ok(format!(
        "The node in {} may now create a new cluster, if its name sorts first in initial_cluster.\n\
         The cluster is created when the initial members are running{exception}. \
         Check with `hearth health`.\n",
        data_dir.display()
    ))
}

/// Returns whether `location` has a backup. One that cannot be listed has none, because an outage of
/// S3 must not prevent a start.
pub(crate) async fn has_backups(location: &BackupLocation) -> bool {
    let list = async {
        let directory = location.directory()?;
        // Another tool's key can make the whole listing slow or impossible, but not the narrow one.
        anyhow::Ok(
            !directory.list(PREFIX).await?.is_empty() || !directory.list("").await?.is_empty(),
        )
    };
    let listed = tokio::time::timeout(LISTING_TIMEOUT, list).await;
    match listed.with_context(|| format!("no response within {LISTING_TIMEOUT:?}")).flatten() {
        Ok(has_backups) => has_backups,
        Err(error) => {
            tracing::warn!(%location, "cannot check for backups of an earlier cluster: {error:#}");
            false
        }
    }
}
