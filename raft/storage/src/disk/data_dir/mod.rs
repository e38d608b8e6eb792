//! The data directory and the identity of the node that owns it.
//!
//! ```text
//! DIR/LOCK           locked while a process uses the directory; not empty until a store closes
//! DIR/identity.json  cluster ID, node ID and name; written on invitation and on joining
//! DIR/log/           Raft log and vote, and a copy of the identity
//! DIR/log-newest     marker that names the newest log segment
//! DIR/log-metadata   copy of the vote and of the log's last position
//! DIR/state/         checkpoint: sled bases, journals of later changes and value files
//! DIR/spare/         replaced value files, until every value is verified
//! DIR/clock          anchor between the wall clock and the cluster clock
//! DIR/admin.token    the token that the node has generated, if any
//! DIR/peer.secret    the secret that it has generated for its peer port, if any
//! DIR/ballast        space reserved for deletes, votes and startup on a full disk
//! ```
//!
//! The empty log and state are created before the identity. A directory that has an identity but
//! lacks either of them has therefore lost data, and its node must not start as if it had never
//! voted.
//!
//! A directory is never modified if it contains unrelated files, belongs to another node or is in
//! use by another process. Files that file systems and desktops create automatically are ignored.
//!
//! Only the owner may access the directory, because anyone with access can read all values.

mod error;
mod identity;
mod layout;
mod operator;
pub mod peer_secret;

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hearthdb_io::fs::{self, PinnedDir};
use hearthdb_io::threads::blocking::blocking;
use parking_lot::Mutex;
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use crate::disk::access::{check_writable, restrict_to_owner};
use crate::disk::data_dir::identity::read_identity_copy;
use crate::disk::files::sync_directory;
use crate::disk::lock::{FORKED_CHILD_TIMEOUT, RETRY_INTERVAL, retry_while_locked_for};
use crate::disk::space::Ballast;
use crate::disk::{marker, ownership};

pub use crate::disk::data_dir::error::DataDirError;
pub(crate) use crate::disk::data_dir::identity::parse_identity_copy;
pub use crate::disk::data_dir::identity::{
    ADDED_MEMBER_ID_MIN, Identity, read_identity, stored_name,
};
pub use crate::disk::data_dir::layout::{
    ADMIN_TOKEN_FILE, BACKUP_DOWNLOAD_FILE, BOOT_CLOCK_FILE, BOOTSTRAP_FILE, CLOCK_FILE,
    CONFIRMED_FILE, IDENTITY_FILE, LOCK_FILE, LOG_DIR, PEER_PLAINTEXT_FILE, PEER_SECRET_FILE,
    QUARANTINE_FILE, REFUSAL_FILE, STATE_COPY_DIR, STATE_DIR, SUPERSEDED_FILE, is_system_entry,
};
pub(crate) use crate::disk::data_dir::layout::{IDENTITY_COPY_FILE, SPARE_DIR};
pub use crate::disk::data_dir::operator::{
    BootstrapRequest, confirm_cluster, read_bootstrap_request, request_bootstrap,
};

/// Interval at which an idle node checks that its directory is still in place.
const DISPLACEMENT_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A data directory that is locked by this process, and [pinned](PinnedDir) to its path.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    /// The locked `LOCK_FILE` file.
    lock: File,
    pinned: PinnedDir,
    /// The files as [`DataDir::check_in_place`] last read them.
    checked: Arc<Mutex<ownership::Version>>,
}

impl Drop for DataDir {
    fn drop(&mut self) {
        // Closing is not enough: a child process shares the descriptor, and with it the lock, until
        // it calls exec.
        if let Err(error) = flock(&self.lock, FlockOperation::Unlock) {
            tracing::warn!(%error, "failed to unlock the data directory");
        }
    }
}

impl DataDir {
    /// Returns the identity stored in `path`, or `None` if the directory is new. Fails if the
    /// directory cannot be used by the node `name`. Modifies nothing.
    pub fn inspect(path: &Path, name: &str) -> Result<Option<Identity>, DataDirError> {
        let io_error = DataDirError::io_in(path);
        check_writable(path).map_err(io_error)?;
        let entries = match fs::read_dir(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            entries => entries.map_err(io_error)?,
        };
        let identity = read_identity(path)?;
        if let Some(Identity { name: found, .. }) = &identity
            && found != name
        {
            return Err(DataDirError::NameMismatch {
                path: path.display().to_string(),
                found: found.clone(),
                configured: name.to_owned(),
            });
        }
        if identity.is_some() || path.join(LOCK_FILE).exists() {
            return Ok(identity);
        }
        for entry in entries {
            let name = entry.map_err(io_error)?.file_name().to_string_lossy().into_owned();
            if !is_system_entry(&name) && name != BOOTSTRAP_FILE {
                return Err(DataDirError::NotEmpty {
                    path: path.display().to_string(),
                    found: name,
                });
            }
        }
        Ok(None)
    }

    /// Validates, creates if necessary and locks `path` for the node `name`. Also returns the
    /// stored identity, or `None` if the directory is new.
    pub fn open(path: &Path, name: &str) -> Result<(Self, Option<Identity>), DataDirError> {
        // Validate before modifying anything.
        let is_new = Self::inspect(path, name)?.is_none();
        create_private_dir(path).map_err(DataDirError::io_in(path))?;
        restrict_to_owner(path).map_err(DataDirError::io_in(path))?;
        if is_new {
            sync_ancestors(path).map_err(DataDirError::io_in(path))?;
        }
        let dir = Self::lock(path)?;
        // Read the identity again now that the lock excludes other writers.
        let identity = Self::inspect(path, name)?;
        Ok((dir, identity))
    }

    /// Locks the existing directory `path` for this process without validating its contents.
    pub fn lock(path: &Path) -> Result<Self, DataDirError> {
        let lock = |dir: &Path| {
            let mut options = OpenOptions::new();
            options.read(true).write(true).create(true).truncate(false);
            #[allow(clippy::disallowed_methods, reason = "the directory is not pinned yet")]
            let file = options.open(dir.join(LOCK_FILE))?;
            flock(&file, FlockOperation::NonBlockingLockExclusive)?;
            Ok(file)
        };
        let (pinned, lock) = retry_while_locked_for(FORKED_CHILD_TIMEOUT, || {
            PinnedDir::new(path, &[LOCK_FILE, LOG_DIR, STATE_DIR], lock)
        })
        .map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => DataDirError::InUse { path: path.display().to_string() },
            _ => DataDirError::io_in(&path.join(LOCK_FILE))(error),
        })?;
        // Make the lock file durable before anything else is created. Without it, the directory
        // would not be recognized as Hearth's.
        sync_directory(path).map_err(DataDirError::io_in(path))?;
        Ok(Self { path: path.to_owned(), lock, pinned, checked: Arc::default() })
    }

    /// Records whether a store is running, and returns the previous answer. Only a diagnosis depends on
    /// it, so it is not synced. Blocks on disk I/O.
    pub fn replace_running(&self, is_running: bool) -> io::Result<bool> {
        let was_running = self.lock.metadata()?.len() > 0;
        // A length needs no space on a full disk.
        self.lock.set_len(is_running.into())?;
        Ok(was_running)
    }

    /// Checks that the path still leads to the locked directory, and that no files of a cluster
    /// other than `cluster_id` were copied into it. After an error, every change fails too.
    pub async fn check_in_place(&self, cluster_id: Option<u128>) -> io::Result<()> {
        let (guard, path, checked) =
            (self.pinned.guard(), self.path.clone(), Arc::clone(&self.checked));
        let check = move || {
            guard.check()?;
            let Some(own) = cluster_id else { return Ok(()) };
            let version = ownership::version(&path);
            // An unreadable file is left to the scrub, and is read again next time.
            if *checked.lock() != version
                && let Ok(named) = ownership::named_clusters(&path)
            {
                if let Some(foreign) = ownership::find_foreign(&named, own) {
                    return guard.displace(foreign);
                }
                *checked.lock() = version;
            }
            Ok(())
        };
        blocking(check).await?
    }

    /// Waits until [`DataDir::check_in_place`] fails. The node must then stop.
    pub async fn wait_until_displaced(&self, cluster_id: Option<u128>) -> io::Error {
        loop {
            tokio::time::sleep(DISPLACEMENT_POLL_INTERVAL).await;
            if let Err(error) = self.check_in_place(cluster_id).await {
                return error;
            }
        }
    }

    /// Makes file operations fail instead of waiting for a descriptor, because the node is stopping.
    pub fn stop_waiting(&self) {
        self.pinned.stop_waiting();
    }

    /// Writes `identity`, durably and atomically.
    pub fn write_identity(&self, identity: &Identity) -> Result<(), DataDirError> {
        let path = self.path.join(IDENTITY_FILE);
        // A member's files may have been copied here while this node waited for its cluster.
        if let Ok(Some(found)) = read_identity(&self.path)
            && found.has_joined()
            && (found.cluster_id, found.node_id) != (identity.cluster_id, identity.node_id)
        {
            let reason = format!("the files of member {} were copied into it", found.name);
            return self.pinned.guard().displace(reason).map_err(DataDirError::io_in(&path));
        }
        let json = identity.to_json();
        let write = || {
            marker::write_atomically(&path, json.as_bytes())?;
            // Only an identity that never changes again is copied, so a copy is never outdated.
            if identity.pending_members.is_empty() && self.path.join(LOG_DIR).exists() {
                let copy = format!("{:08x}\n{json}", crc32fast::hash(json.as_bytes()));
                marker::write_atomically(&self.path.join(IDENTITY_COPY_FILE), copy.as_bytes())?;
            }
            Ok(())
        };
        Ballast::new(&self.path).retry_if_full(write).map_err(DataDirError::io_in(&path))
    }

    /// Rewrites the identity file and its copy if they differ, or the copy is missing. Returns
    /// whether the identity file was corrupt.
    pub async fn repair_identity(
        self: &Arc<Self>,
        identity: &Identity,
    ) -> Result<bool, DataDirError> {
        let (copy, file) = (read_identity_copy(&self.path), self.path.join(IDENTITY_FILE));
        let is_equal = copy.as_deref().map(str::as_bytes) == fs::read(file).ok().as_deref();
        if is_equal || !identity.pending_members.is_empty() {
            return Ok(false);
        }
        self.write_identity_async(identity).await?;
        Ok(copy.is_some())
    }

    /// Runs [`DataDir::write_identity`] on a blocking thread.
    pub async fn write_identity_async(
        self: &Arc<Self>,
        identity: &Identity,
    ) -> Result<(), DataDirError> {
        let (dir, written) = (Arc::clone(self), identity.clone());
        blocking(move || dir.write_identity(&written))
            .await
            .map_err(|error| DataDirError::io_in(&self.path)(io::Error::other(error)))?
    }

    /// Returns the path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the path of a subdirectory, creating it if necessary.
    pub fn subdirectory(&self, name: &str) -> Result<PathBuf, DataDirError> {
        let path = self.path.join(name);
        fs::create_dir_all(&path).map_err(DataDirError::io_in(&path))?;
        Ok(path)
    }
}

/// Waits up to `timeout` for other processes to release the data directory, and logs a warning if
/// that takes a while. Modifies nothing on disk.
///
/// A killed process releases its lock and addresses only after its memory has been freed, which
/// takes seconds with a large data set. The directory may still be in use when this returns, in
/// which case `hearthdb_raft::store::RaftStore::open` fails.
pub async fn wait_for_data_dir(path: &Path, timeout: Duration) {
    // Without a lock file, the directory has never been used. `DataDir::open` reports any other
    // error.
    let Ok(lock) = fs::open(path.join(LOCK_FILE)) else {
        return;
    };
    let started = Instant::now();
    let mut has_warned = false;
    while flock(&lock, FlockOperation::NonBlockingLockShared) == Err(Errno::WOULDBLOCK) {
        if started.elapsed() >= timeout {
            return;
        }
        if !has_warned && started.elapsed() >= FORKED_CHILD_TIMEOUT {
            has_warned = true;
            tracing::warn!(
                "data_dir {} is still in use by another process; waiting up to {timeout:?} for it \
                 to exit",
                path.display()
            );
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Creates `path` and its missing ancestors, accessible only to the owner.
fn create_private_dir(path: &Path) -> io::Result<()> {
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Syncs the ancestors of `dir`, some of which may have been created for it by this start or by an
/// interrupted one.
fn sync_ancestors(dir: &Path) -> io::Result<()> {
    let dir = dir.canonicalize()?;
    let device = std::fs::metadata(&dir)?.dev();
    for ancestor in dir.ancestors().skip(1) {
        // Stop at the mount point, because nothing on the outer file system was created for `dir`.
        if std::fs::metadata(ancestor)?.dev() != device {
            break;
        }
        match fs::open(ancestor) {
            // This process cannot sync the directory, so it must have existed already.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => break,
            opened => opened?.sync_all()?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests;
