//! An operator's decisions, which reach a node as files and therefore need no lock.

use std::io::{self, Write};
use std::path::Path;

use hearthdb_io::fs;

use crate::disk::data_dir::error::DataDirError;
use crate::disk::data_dir::identity::{Identity, read_identity};
use crate::disk::data_dir::layout::{BOOTSTRAP_FILE, CONFIRMED_FILE};
use crate::disk::data_dir::{DataDir, create_private_dir, sync_ancestors};
use crate::disk::files::sync_directory;
use crate::disk::{marker, upgrade};

/// A permission to bootstrap a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BootstrapRequest {
    /// The operator wants an empty cluster. The file is empty.
    Unconditional,
    /// An installer cannot know whether the cluster has existed before. The file is not empty.
    UnlessBackups,
}

/// Returns the permission that [`request_bootstrap`] has left in `path`. An unreadable one is none.
pub fn read_bootstrap_request(path: &Path) -> Option<BootstrapRequest> {
    match path.join(BOOTSTRAP_FILE).metadata().ok()?.len() {
        0 => Some(BootstrapRequest::Unconditional),
        _ => Some(BootstrapRequest::UnlessBackups),
    }
}

/// Permits the node in `path`, which may be running, to bootstrap a cluster once.
///
/// The permission is a file in the data directory, so a node that loses its disk loses the
/// permission too.
///
/// # Errors
/// The directory already belongs to a cluster, holds other files, or cannot be written.
pub fn request_bootstrap(path: &Path, request: BootstrapRequest) -> Result<(), DataDirError> {
    if let Some(Identity { cluster_id, .. }) = read_identity(path)? {
        return Err(DataDirError::AlreadyBootstrapped {
            path: path.display().to_string(),
            cluster_id,
        });
    }
    DataDir::inspect(path, "")?;
    let contents = match request {
        BootstrapRequest::Unconditional => "",
        BootstrapRequest::UnlessBackups => "unless backups exist\n",
    };
    create_private_dir(path)
        .and_then(|()| fs::create(path.join(BOOTSTRAP_FILE)))
        .and_then(|mut file| file.write_all(contents.as_bytes()).and_then(|()| file.sync_all()))
        .and_then(|()| sync_directory(path))
        .and_then(|()| sync_ancestors(path))
        .map_err(DataDirError::io_in(path))
}

/// Records that the cluster of the node in `path`, which may be running, is intended and must not
/// stop for an older one. Returns the node's identity.
///
/// # Errors
/// The directory belongs to no cluster, or cannot be written.
pub fn confirm_cluster(path: &Path) -> Result<Identity, DataDirError> {
    let io_error = DataDirError::io_in(path);
    let no_cluster = || io_error(io::Error::other("it has no cluster to confirm. Check the path"));
    let identity = read_identity(path)?.ok_or_else(no_cluster)?;
    upgrade::check_level_and_log(path)?;
    marker::write_atomically(&path.join(CONFIRMED_FILE), &[]).map_err(io_error)?;
    Ok(identity)
}
