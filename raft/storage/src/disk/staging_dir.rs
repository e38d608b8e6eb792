//! Atomically replaces the contents of a data directory. After a crash, the directory holds the old
//! data, the new data, or an intermediate state that the next start turns into the new data.
//!
//! ```text
//! DIR/new.part/       is being written and is not yet committed
//! DIR/new-TIME/       is committed; the old data is being moved aside
//! DIR/placing-TIME/   the old data is aside; the new data is being moved into place
//! DIR/aside-TIME/     the old data, kept for the operator; never read or deleted
//! ```
//!
//! Each step consists of a few renames and can be repeated safely. Everything happens inside the
//! data directory, because it may be a mount point that cannot be renamed. The only extra space
//! needed is that of the new data.
//!
//! In a directory without an identity, `new.part` also records that a restore has begun. It stays
//! until a replacement is committed, so that the node cannot start an empty cluster instead.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use hearthdb_io::fs::{self, remove_if_exists};
use hearthdb_io::threads::blocking::blocking;

use crate::disk::data_dir::{
    BOOT_CLOCK_FILE, CLOCK_FILE, CONFIRMED_FILE, DataDir, DataDirError, IDENTITY_FILE, LOG_DIR,
    QUARANTINE_FILE, REFUSAL_FILE, SPARE_DIR, STATE_COPY_DIR, STATE_DIR, SUPERSEDED_FILE,
};
use crate::disk::files::sync_directory;
use crate::disk::ownership::check_single_cluster;
use crate::disk::upgrade::check_level;

/// The files that hold a node's data. The identity file is moved out first and moved in last.
const NODE_FILES: [&str; 13] = [
    IDENTITY_FILE,
    LOG_DIR,
    "log-newest",
    "log-metadata",
    STATE_DIR,
    STATE_COPY_DIR,
    SPARE_DIR,
    CLOCK_FILE,
    BOOT_CLOCK_FILE,
    QUARANTINE_FILE,
    REFUSAL_FILE,
    SUPERSEDED_FILE,
    CONFIRMED_FILE,
];
pub const STAGING_DIR: &str = "new.part";
const NEW_PREFIX: &str = "new-";
const PLACING_PREFIX: &str = "placing-";
const ASIDE_PREFIX: &str = "aside-";

/// A directory in which the replacement for a node's data is written. Unless it is committed, its
/// contents are removed on drop.
pub struct StagingDir {
    dir: Arc<DataDir>,
    path: PathBuf,
}

impl StagingDir {
    /// Durably creates the staging directory, or empties one that a killed process left behind.
    ///
    /// # Errors
    /// Fails on I/O errors.
    pub fn create(dir: Arc<DataDir>) -> io::Result<Self> {
        let path = dir.path().join(STAGING_DIR);
        fs::create_dir_all(&path)?;
        sync_directory(dir.path())?;
        remove_contents(&path)?;
        Ok(Self { dir, path })
    }

    /// Returns the path of the staging directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Durably replaces the node's data with the staged data. Returns the new location of the old
    /// data, if there was any.
    ///
    /// # Errors
    /// Fails on I/O errors. If the error occurs after the commit point, the next start completes
    /// the replacement.
    pub fn commit(self) -> io::Result<Option<PathBuf>> {
        let time = humantime::format_rfc3339_seconds(SystemTime::now())
            .to_string()
            .replace(['-', ':'], "");
        sync_directory(&self.path)?;
        fs::rename(&self.path, self.dir.path().join(format!("{NEW_PREFIX}{time}")))?;
        sync_directory(self.dir.path())?;
        complete_pending(self.dir.path())?;
        let aside = self.dir.path().join(format!("{ASIDE_PREFIX}{time}"));
        Ok(aside.exists().then_some(aside))
    }
}

/// Returns the absolute paths of the `aside-*` directories in `dir`, oldest first.
///
/// # Errors
/// Fails if `dir` cannot be listed.
pub fn aside_directories(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name();
        if name.as_encoded_bytes().starts_with(ASIDE_PREFIX.as_bytes()) {
            paths.push(std::path::absolute(dir.join(name))?);
        }
    }
    paths.sort();
    Ok(paths)
}

impl Drop for StagingDir {
    fn drop(&mut self) {
        let removed = if self.dir.path().join(IDENTITY_FILE).exists() {
            remove_if_exists(&self.path)
        } else {
            remove_contents(&self.path)
        };
        if let Err(error) = removed {
            // The next attempt removes it.
            tracing::warn!(
                %error,
                path = %self.path.display(),
                "cannot remove the staging directory"
            );
        }
    }
}

/// Completes a replacement that was interrupted after its commit point, and discards one that was
/// interrupted earlier. Call it before a node reads its data directory `dir`.
///
/// # Errors
/// Returns [`DataDirError::IncompleteRestore`] if the directory has uncommitted staged data and no
/// identity, because the node would otherwise start empty. Changes nothing if the directory fails
/// [`check_level`], which runs even if there is no replacement.
pub fn recover_interrupted_replacement(dir: &Path) -> Result<(), DataDirError> {
    let io_error = DataDirError::io_in(dir);
    let staging_path = dir.join(STAGING_DIR);
    let pending = find_pending(dir).map_err(io_error)?.map(|(path, _)| path);
    std::iter::once(dir).chain(pending.as_deref()).try_for_each(check_level)?;
    if pending.is_none() && !staging_path.try_exists().map_err(io_error)? {
        return Ok(());
    }
    let _lock = DataDir::lock(dir)?;
    complete_pending(dir).map_err(io_error)?;
    // A node that only waited for a cluster has an empty log and state, but no identity.
    if dir.join(IDENTITY_FILE).try_exists().map_err(io_error)? {
        check_single_cluster(dir)?;
        remove_if_exists(&staging_path).map_err(io_error)
    } else {
        Err(DataDirError::IncompleteRestore { path: dir.display().to_string() })
    }
}

/// Runs [`recover_interrupted_replacement`] on a blocking thread, so that a node with a stalled disk
/// can still be stopped.
pub async fn recover_interrupted_replacement_async(dir: &Path) -> Result<(), DataDirError> {
    let owned = dir.to_owned();
    blocking(move || recover_interrupted_replacement(&owned))
        .await
        .map_err(|error| DataDirError::io_in(dir)(io::Error::other(error)))?
}

/// Returns the directory and timestamp of a committed replacement that has not been completed.
fn find_pending(dir: &Path) -> io::Result<Option<(PathBuf, String)>> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if let Some(time) =
            name.strip_prefix(NEW_PREFIX).or_else(|| name.strip_prefix(PLACING_PREFIX))
        {
            return Ok(Some((entry.path(), time.to_owned())));
        }
    }
    Ok(None)
}

/// Performs the remaining steps of a committed replacement.
fn complete_pending(dir: &Path) -> io::Result<()> {
    let Some((new, time)) = find_pending(dir)? else {
        return Ok(());
    };
    let placing = dir.join(format!("{PLACING_PREFIX}{time}"));
    if new != placing {
        let aside = dir.join(format!("{ASIDE_PREFIX}{time}"));
        for file in existing_node_files(dir)? {
            fs::create_dir_all(&aside)?;
            fs::rename(dir.join(file), aside.join(file))?;
        }
        if aside.try_exists()? {
            sync_directory(&aside)?;
        }
        sync_directory(dir)?;
        fs::rename(&new, &placing)?;
        sync_directory(dir)?;
    }
    for file in existing_node_files(&placing)?.into_iter().rev() {
        fs::rename(placing.join(file), dir.join(file))?;
        // Sync after each rename, so that the identity appears only once all other files are in
        // place.
        sync_directory(dir)?;
    }
    fs::remove_dir_all(&placing)?;
    sync_directory(dir)
}

/// Returns the [`NODE_FILES`] in `dir`. A failed lookup must not count as a missing file, because
/// that file would be left behind and deleted.
fn existing_node_files(dir: &Path) -> io::Result<Vec<&'static str>> {
    let mut existing = Vec::new();
    for file in NODE_FILES {
        if dir.join(file).try_exists()? {
            existing.push(file);
        }
    }
    Ok(existing)
}

fn remove_contents(dir: &Path) -> io::Result<()> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            fs::remove_dir_all(entry.path())?
        } else {
            fs::remove_file(entry.path())?
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use tempfile::TempDir;

    use super::*;

    fn write_node_files(dir: &Path, content: &str) {
        for file in NODE_FILES {
            fs::write(dir.join(file), content).unwrap();
        }
    }

    #[track_caller]
    fn assert_node_files(dir: &Path, content: &str) {
        for file in NODE_FILES {
            assert_eq!(fs::read_to_string(dir.join(file)).unwrap(), content, "{file}");
        }
    }

    #[test]
    fn commit_replaces_data_and_keeps_old_copy() {
        let dir = TempDir::new().unwrap();
        write_node_files(dir.path(), "old");
        fs::write(dir.path().join("backup"), "not a part").unwrap();
        let lock = Arc::new(DataDir::lock(dir.path()).unwrap());
        drop(StagingDir::create(Arc::clone(&lock)).unwrap());
        assert_node_files(dir.path(), "old");
        let staging = StagingDir::create(lock).unwrap();
        write_node_files(staging.path(), "new");
        let aside = staging.commit().unwrap().unwrap();
        assert_node_files(dir.path(), "new");
        assert_node_files(&aside, "old");
        let mut remaining: Vec<_> =
            fs::read_dir(dir.path()).unwrap().map(|e| e.unwrap().file_name()).collect();
        remaining.retain(|name| !NODE_FILES.contains(&name.to_str().unwrap()));
        remaining.sort();
        assert_eq!(remaining, ["LOCK", aside.file_name().unwrap().to_str().unwrap(), "backup"]);
    }

    /// A replacement that crashes after any rename is completed on restart. A crash before the
    /// commit point leaves the old data.
    #[test]
    fn crash_at_any_point_leaves_old_or_new_data() {
        for renames_done in 0..=2 * NODE_FILES.len() {
            let dir = TempDir::new().unwrap();
            let (dir, aside) = (dir.path(), dir.path().join("aside-T"));
            let new = if renames_done < NODE_FILES.len() {
                dir.join("new-T")
            } else {
                dir.join("placing-T")
            };
            fs::create_dir_all(&new).unwrap();
            fs::create_dir_all(&aside).unwrap();
            write_node_files(dir, "old");
            write_node_files(&new, "new");
            for file in NODE_FILES.iter().take(renames_done) {
                fs::rename(dir.join(file), aside.join(file)).unwrap();
            }
            for file in NODE_FILES.iter().rev().take(renames_done.saturating_sub(NODE_FILES.len()))
            {
                fs::rename(new.join(file), dir.join(file)).unwrap();
            }
            recover_interrupted_replacement(dir).unwrap();
            assert_node_files(dir, "new");
            assert_node_files(&aside, "old");
            assert!(!new.exists() && find_pending(dir).unwrap().is_none());
        }

        let dir = TempDir::new().unwrap();
        let staging_path = dir.path().join(STAGING_DIR);
        fs::create_dir(&staging_path).unwrap();
        let error = recover_interrupted_replacement(dir.path()).unwrap_err().to_string();
        assert!(error.contains("was not completed"), "{error}");
        write_node_files(dir.path(), "old");
        recover_interrupted_replacement(dir.path()).unwrap();
        assert!(!staging_path.exists());
        assert_node_files(dir.path(), "old");
        recover_interrupted_replacement(&dir.path().join("nowhere")).unwrap();
    }
}
