//! Restores a backup as a single-member cluster.

use std::io;
use std::path::Path;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use hearthdb_io::fs;
use hearthdb_state::state::contents::State;
use hearthdb_state::types::member::Member;
use hearthdb_storage::backup::{BackupError, BackupReader};
use hearthdb_storage::disk::data_dir::{
    BOOTSTRAP_FILE, DataDir, DataDirError, LOCK_FILE, LOG_DIR, STATE_DIR, is_system_entry,
};
use hearthdb_storage::disk::staging_dir::STAGING_DIR;

use crate::membership::cluster_id::ClusterOrigin;
use crate::recovery::error::RecoveryError;
use crate::recovery::new_cluster::{NewCluster, StagedCluster};
use crate::recovery::selection::RestorePolicy;
use crate::store::errors::OpenError;
use crate::store::startup::storage;

/// Files that a node creates while it waits for a cluster, or that an interrupted restore leaves
/// behind.
const EMPTY_NODE_FILES: [&str; 8] = [
    LOCK_FILE,
    LOG_DIR,
    "log-newest",
    "log-metadata",
    STATE_DIR,
    "ballast",
    BOOTSTRAP_FILE,
    STAGING_DIR,
];

/// Creates a new cluster in `data_dir` from `backup`, with `member` as its only member. Blocks on
/// I/O. Large values are streamed to disk, so only the key index has to fit in memory.
///
/// # Errors
/// Fails if the directory is not empty, the backup is invalid, or the disk returns an error. An
/// invalid backup leaves the contents of the directory as they were. After an interruption, such as
/// an I/O error or a stream that ends early, the node refuses to start until a restore succeeds.
pub fn restore(
    backup: BackupReader,
    data_dir: &Path,
    member: Member,
    origin: ClusterOrigin,
    policy: RestorePolicy,
) -> BoxFuture<'_, Result<NewCluster, RecoveryError>> {
    Box::pin(async move {
        check_empty(data_dir)?;
        let original = OriginalDir::inspect(data_dir);
        let dir = Arc::new(DataDir::open(data_dir, &member.name)?.0);
        // Check again, now that the directory is locked.
        check_empty(data_dir)?;
        let is_file = backup.is_file();
        let (staged, state) = stage(backup, &dir).inspect_err(|error| {
            let is_invalid = match error {
                RecoveryError::Backup(BackupError::Damaged { .. }) => true,
                RecoveryError::Backup(BackupError::Truncated { .. }) => is_file,
                _ => false,
            };
            if is_invalid && let Err(error) = original.reinstate() {
                tracing::warn!(%error, "cannot clean up data_dir after the failed restore");
            }
        })?;
        remove_empty_store(&dir).await?;
        staged.commit(member, origin, state, policy).await
    })
}

/// Reads and verifies the entire backup, and writes its large values to the staging directory.
fn stage(
    backup: BackupReader,
    dir: &Arc<DataDir>,
) -> Result<(StagedCluster, State), RecoveryError> {
    let header = &backup.header;
    let items = [header.keys, header.names, header.answers];
    let items = items.into_iter().fold(0, u64::saturating_add);
    let mut staged = StagedCluster::create(Arc::clone(dir), header.data_bytes, items)?;
    let offset_ms = header.clock_offset_ms();
    let mut state = backup.read_state(&mut staged.importer)?;
    // A cluster below feature level 11 has no record of its own.
    if !state.wall_clock().agrees_with(offset_ms) {
        state.set_wall_clock(offset_ms, None);
    }
    Ok((staged, state))
}

/// The parts of a data directory that a restore changes before it has verified the backup.
struct OriginalDir<'a> {
    path: &'a Path,
    /// The data directory and its ancestors, as far as they did not exist. Innermost first.
    missing_dirs: Vec<&'a Path>,
    had_lock_file: bool,
    had_staging_dir: bool,
}

impl<'a> OriginalDir<'a> {
    fn inspect(path: &'a Path) -> Self {
        let is_missing = |dir: &&Path| !dir.as_os_str().is_empty() && !dir.exists();
        let missing_dirs = path.ancestors().take_while(is_missing);
        Self {
            path,
            missing_dirs: missing_dirs.collect(),
            had_lock_file: path.join(LOCK_FILE).exists(),
            had_staging_dir: path.join(STAGING_DIR).exists(),
        }
    }

    /// Undoes the changes. The directory must still be locked.
    fn reinstate(&self) -> io::Result<()> {
        // After an earlier interrupted restore, it keeps the node from starting without data.
        if !self.had_staging_dir {
            fs::remove_dir_all(self.path.join(STAGING_DIR))?;
        }
        if !self.had_lock_file {
            fs::remove_file(self.path.join(LOCK_FILE))?;
        }
        self.missing_dirs.iter().try_for_each(std::fs::remove_dir)
    }
}

pub(super) fn check_empty(dir: &Path) -> Result<(), RecoveryError> {
    let io_error = RecoveryError::io_in(dir);
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries.map_err(io_error)?,
    };
    for entry in entries {
        let found = entry.map_err(io_error)?.file_name().to_string_lossy().into_owned();
        if !is_system_entry(&found) && !EMPTY_NODE_FILES.contains(&found.as_str()) {
            return Err(RecoveryError::NotEmpty { path: dir.display().to_string(), found });
        }
    }
    Ok(())
}

/// Removes the log and state of a node that never joined a cluster. Fails if they contain data.
pub(super) async fn remove_empty_store(dir: &Arc<DataDir>) -> Result<(), RecoveryError> {
    let (path, dir_name) =
        (|name: &str| dir.path().join(name), || dir.path().display().to_string());
    let Some(found) = [LOG_DIR, STATE_DIR].into_iter().find(|name| path(name).exists()) else {
        return Ok(());
    };
    match storage::create(Arc::clone(dir)).await {
        Err(OpenError::DataDir(DataDirError::IdentityMissing { .. }) | OpenError::Corrupt(_)) => {
            return Err(RecoveryError::NotEmpty { path: dir_name(), found: found.to_owned() });
        }
        created => created?,
    }
    fs::remove_file(path("log-metadata"))
        .and_then(|()| fs::remove_file(path("log-newest")))
        .and_then(|()| {
            [LOG_DIR, STATE_DIR].into_iter().try_for_each(|name| fs::remove_dir_all(path(name)))
        })
        .map_err(RecoveryError::io_in(dir.path()))
}
