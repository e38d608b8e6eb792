//! Restores a backup as a single-member cluster.

use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;

use crate::recovery::error::RecoveryError;
use crate::recovery::new_cluster::{self, NewCluster, TokenPolicy};
use crate::storage::backup::BackupReader;
use crate::storage::disk::data_dir::{
    BOOTSTRAP_FILE, DataDir, DataDirError, LOCK_FILE, LOG_DIR, STATE_DIR, is_system_entry,
};
use crate::storage::disk::staging_dir::STAGING_DIR;
use crate::store::errors::OpenError;
use crate::store::startup::storage;
use crate::types::member::Member;

/// Files that a node creates while it waits for a cluster, or that an interrupted restore leaves
/// behind.
const EMPTY_NODE_FILES: [&str; 7] = [
    LOCK_FILE,
    LOG_DIR,
    "log-newest",
    STATE_DIR,
    "ballast",
    BOOTSTRAP_FILE,
    STAGING_DIR,
];

/// Creates a new cluster in `data_dir` from `backup`, with `member` as its only member. Blocks on
/// I/O.
///
/// # Errors
/// Fails if the directory is not empty, the backup is invalid, or the disk returns an error. The
/// entire backup is verified before anything is written.
pub async fn restore(
    backup: BackupReader<impl Read>,
    data_dir: &Path,
    member: Member,
    tokens: TokenPolicy,
) -> Result<NewCluster, RecoveryError> {
    check_empty(data_dir)?;
    let state = backup.read_state()?;
    let dir = Arc::new(DataDir::open(data_dir, &member.name)?.0);
    // Check again, now that the directory is locked.
    check_empty(data_dir)?;
    remove_empty_store(&dir).await?;
    new_cluster::create(dir, member, state, tokens).await
}

fn check_empty(dir: &Path) -> Result<(), RecoveryError> {
    let path = || dir.display().to_string();
    let io_error = |source| RecoveryError::Io {
        path: path(),
        source,
    };
    let entries = match std::fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries.map_err(io_error)?,
    };
    for entry in entries {
        let found = entry
            .map_err(io_error)?
            .file_name()
            .to_string_lossy()
            .into_owned();
        if !is_system_entry(&found) && !EMPTY_NODE_FILES.contains(&found.as_str()) {
            return Err(RecoveryError::NotEmpty {
                path: path(),
                found,
            });
        }
    }
    Ok(())
}

/// Removes the log and state of a node that never joined a cluster. Fails if they contain data.
async fn remove_empty_store(dir: &Arc<DataDir>) -> Result<(), RecoveryError> {
    let (path, dir_name) = (
        |name: &str| dir.path().join(name),
        || dir.path().display().to_string(),
    );
    let Some(found) = [LOG_DIR, STATE_DIR]
        .into_iter()
        .find(|name| path(name).exists())
    else {
        return Ok(());
    };
    match storage::create(Arc::clone(dir)).await {
        Err(OpenError::DataDir(DataDirError::IdentityMissing { .. }) | OpenError::Corrupt(_)) => {
            return Err(RecoveryError::NotEmpty {
                path: dir_name(),
                found: found.to_owned(),
            });
        }
        created => created?,
    }
    std::fs::remove_file(path("log-newest"))
        .and_then(|()| {
            [LOG_DIR, STATE_DIR]
                .into_iter()
                .try_for_each(|name| std::fs::remove_dir_all(path(name)))
        })
        .map_err(|source| RecoveryError::Io {
            path: dir_name(),
            source,
        })
}
