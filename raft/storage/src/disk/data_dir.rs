//! The data directory and the identity of the node that owns it.
//!
//! ```text
//! DIR/LOCK           locked while a process uses the directory
//! DIR/identity.json  cluster ID, node ID and name; written on invitation and on joining
//! DIR/log/           Raft log and vote, and a copy of the identity
//! DIR/log-newest     marker that names the newest log segment
//! DIR/log-metadata   copy of the vote and of the log's last position
//! DIR/state/         checkpoint: sled bases, journals of later changes and value files
//! DIR/spare/         replaced value files, until every value is verified
//! DIR/clock          anchor between the wall clock and the cluster clock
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

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hearth_state::codec::MIGRATION_ADVICE;
use hearth_state::command::level::{LEVEL_7, LEVEL_LATEST, LEVEL_OLDEST, UPGRADE_ADVICE};
use hearth_state::fs::{self, PinnedDir};
use hearth_state::storage_error::{corruption, is_corruption};
use hearth_state::threads::blocking::blocking;
use hearth_state::types::member::Member;
use hearth_state::types::raft::StoredMembership;
use parking_lot::Mutex;
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::disk::access::{check_writable, restrict_to_owner};
use crate::disk::files::sync_directory;
use crate::disk::lock::{FORKED_CHILD_TIMEOUT, RETRY_INTERVAL, retry_while_locked_for};
use crate::disk::space::Ballast;
use crate::disk::{marker, ownership, upgrade};

/// Interval at which an idle node checks that its directory is still in place.
const DISPLACEMENT_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The identity of this node. Once written, it never changes, except for the list of initial
/// members that have not joined yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// Cluster ID, generated at bootstrap. Never 0.
    pub cluster_id: u128,
    /// This node's Raft ID.
    pub node_id: u64,
    /// This node's name.
    pub name: String,
    /// Members with which the cluster was bootstrapped, by ID.
    pub initial_members: Vec<(u64, Member)>,
    /// On the bootstrap node, the initial members that have not joined yet. On any other node, the
    /// node itself while it is invited but not yet participating. See
    /// `hearth_raft::membership::bootstrap`.
    pub pending_members: Vec<u64>,
    /// On the bootstrap node, the initial feature level of the cluster. On any other node, the
    /// oldest level of the release with which it joined. See `hearth_raft::membership`.
    pub feature_level: u16,
}

/// The contents of `identity.json`, which is JSON so that it can be read without tools.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct IdentityFile {
    /// [`Identity::feature_level`]. A release that does not know this level refuses to start.
    format: u16,
    cluster_id: String,
    node_id: u64,
    name: String,
    initial_members: Vec<MemberFile>,
    to_found: Vec<u64>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct MemberFile {
    id: u64,
    name: String,
    peer: String,
}

/// The reason why a data directory cannot be used. Every message is a single line that includes the
/// remedy.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// An I/O operation failed.
    #[error("data_dir {path}: {source}")]
    Io {
        /// Path of the file or directory.
        path: String,
        /// Underlying error.
        source: io::Error,
    },
    /// Another process holds the lock.
    #[error(
        "data_dir {path} is in use by another process. Stop that process, or give this node its \
         own directory"
    )]
    InUse {
        /// Path of the directory.
        path: String,
    },
    /// The directory belongs to a node with a different name.
    #[error(
        "data_dir {path} belongs to node {found}, not to {configured}. Check the settings name \
         and data_dir"
    )]
    NameMismatch {
        /// Path of the directory.
        path: String,
        /// Node name stored in the directory.
        found: String,
        /// Configured node name.
        configured: String,
    },
    /// The directory contains files that do not belong to Hearth.
    #[error(
        "data_dir {path} is not a Hearth data directory and is not empty (found {found:?}); it \
         was left untouched. Use an empty or new directory"
    )]
    NotEmpty {
        /// Path of the directory.
        path: String,
        /// Name of one of the unrelated entries.
        found: String,
    },
    /// The directory contains files of two clusters.
    #[error(
        "data_dir has files of different clusters, and was left untouched: {first}, but {second}. \
         Check what is mounted there, and put the node's own files back. If the other members have \
         the data, move the contents of data_dir elsewhere and start the node once with --rejoin"
    )]
    MixedClusters {
        /// One file and its cluster.
        first: String,
        /// A file of another cluster, and that cluster.
        second: String,
    },
    /// The directory has a format that this build no longer reads.
    #[error(
        "data_dir {path} has format {found}, which is older than every release; it was left \
         untouched. {MIGRATION_ADVICE}"
    )]
    FormatTooOld {
        /// Path of the directory.
        path: String,
        /// The format in its identity file.
        found: u16,
    },
    /// The directory has not completed the upgrade to the previous release.
    #[error(
        "data_dir {path} is at feature level {level}, but this version requires level \
         {LEVEL_OLDEST}; it was left untouched. {UPGRADE_ADVICE}, or restore a backup with this \
         version. If only this node is behind, let it catch up with 0.4.0, or move the contents of \
         data_dir elsewhere so that it joins again"
    )]
    UpgradeRequired {
        /// Path of the directory.
        path: String,
        /// The highest feature level in its files.
        level: u16,
    },
    /// A bootstrap was requested for a node that has a cluster.
    #[error(
        "data_dir {path} already belongs to cluster {cluster_id:032x}. Start the node without \
         bootstrapping. If it stopped for an older cluster, --confirm keeps this one"
    )]
    AlreadyBootstrapped {
        /// Path of the directory.
        path: String,
        /// The cluster in its identity file.
        cluster_id: u128,
    },
    /// A restore into an empty directory was interrupted.
    #[error(
        "data_dir {path}: a restore into this directory was not completed. Run the restore again, \
         or delete the contents of the directory. If a rejoin was interrupted, start the node with \
         --rejoin again"
    )]
    IncompleteRestore {
        /// Path of the directory.
        path: String,
    },
    /// The directory has a log or a state, but no identity.
    #[error(
        "{path}/identity.json is missing but the log or state is not empty, so the node cannot \
         determine its identity. Restore the file. Otherwise, to recover the node, start it once \
         with --rejoin, which moves the existing data aside and joins the node as its own \
         replacement"
    )]
    IdentityMissing {
        /// Path of the directory.
        path: String,
    },
    /// The identity file is corrupt.
    #[error(
        "{path}: {reason}. The node cannot determine its identity. To recover, start it once with \
         --rejoin, which moves the existing data aside and joins the node as its own replacement"
    )]
    IdentityCorrupt {
        /// Path of the file.
        path: String,
        /// Description of the problem.
        reason: String,
    },
}

impl DataDirError {
    /// Returns a function that attributes an I/O error to `path`.
    pub(super) fn io_in(path: &Path) -> impl Fn(io::Error) -> Self + Copy {
        move |source| Self::Io { path: path.display().to_string(), source }
    }
}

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

/// Permits the node in `path`, which may be running, to bootstrap a cluster once.
///
/// The permission is a file in the data directory, so a node that loses its disk loses the
/// permission too.
///
/// # Errors
/// The directory already belongs to a cluster, holds other files, or cannot be written.
pub fn request_bootstrap(path: &Path) -> Result<(), DataDirError> {
    if let Some(Identity { cluster_id, .. }) = read_identity(path)? {
        return Err(DataDirError::AlreadyBootstrapped {
            path: path.display().to_string(),
            cluster_id,
        });
    }
    DataDir::inspect(path, "")?;
    create_private_dir(path)
        .and_then(|()| fs::create(path.join(BOOTSTRAP_FILE))?.sync_all())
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
    upgrade::check_level(path)?;
    marker::write_atomically(&path.join(CONFIRMED_FILE), &[]).map_err(io_error)?;
    Ok(identity)
}

/// Waits up to `timeout` for other processes to release the data directory, and logs a warning if
/// that takes a while. Modifies nothing on disk.
///
/// A killed process releases its lock and addresses only after its memory has been freed, which
/// takes seconds with a large data set. The directory may still be in use when this returns, in
/// which case `hearth_raft::store::RaftStore::open` fails.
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

pub const LOCK_FILE: &str = "LOCK";
/// Subdirectory that holds the Raft log.
pub const LOG_DIR: &str = "log";
/// Subdirectory that holds the checkpoint.
pub const STATE_DIR: &str = "state";
/// Subdirectory that holds the [spare files](crate::spare).
pub(crate) const SPARE_DIR: &str = "spare";
/// Subdirectory that receives another member's checkpoint to replace a corrupt one.
pub const STATE_COPY_DIR: &str = "state.part";
/// File that anchors the cluster clock to the wall clock.
pub const CLOCK_FILE: &str = "clock";
/// The boot anchor of the cluster clock.
pub const BOOT_CLOCK_FILE: &str = "clock-boot";

/// File that records why this node is out of service. See [`crate::quarantine`].
pub const QUARANTINE_FILE: &str = "quarantine";
/// File that records a log regression, with the ID of the member that detected it.
pub const LOG_REGRESSION_FILE: &str = "shortened";
/// Marks a cluster that was bootstrapped by mistake; see
/// `hearth_raft::store::background::superseded`.
pub const SUPERSEDED_FILE: &str = "superseded";
/// An empty file that overrides [`SUPERSEDED_FILE`]; see [`confirm_cluster`].
pub const CONFIRMED_FILE: &str = "confirmed";
/// An empty file that permits one bootstrap; see [`request_bootstrap`].
pub const BOOTSTRAP_FILE: &str = "bootstrap";
pub const IDENTITY_FILE: &str = "identity.json";
/// The checksum and a copy of [`IDENTITY_FILE`], which has no checksum itself. It is inside the log
/// directory so that every version, when it replaces the node's data, replaces it too.
pub(super) const IDENTITY_COPY_FILE: &str = "log/.identity";

/// Returns whether an entry with this name is created by the file system or desktop environment, as
/// opposed to being user data.
pub fn is_system_entry(name: &str) -> bool {
    const NAMES: [&str; 16] = [
        // Quotas and snapshots of ext4, XFS, ZFS, btrfs and network storage
        "lost+found",
        "aquota.user",
        "aquota.group",
        "quota.user",
        "quota.group",
        ".zfs",
        ".snapshot",
        ".snapshots",
        "~snapshot",
        ".glusterfs",
        // Desktop environments
        ".DS_Store",
        ".Trashes",
        ".fseventsd",
        ".Spotlight-V100",
        ".directory",
        // Directories tracked in Git
        ".gitkeep",
    ];
    // Files deleted while open on NFS or FUSE, and per-user trash directories.
    const PREFIXES: [&str; 3] = [".nfs", ".fuse_hidden", ".Trash-"];
    NAMES.contains(&name) || PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

impl Identity {
    /// Returns whether this node may participate in Raft.
    pub fn has_joined(&self) -> bool {
        !self.pending_members.contains(&self.node_id)
    }

    /// Returns whether this is the bootstrap node, which admits the other initial members.
    pub fn is_bootstrap_node(&self) -> bool {
        self.initial_members.first().is_some_and(|(id, _)| *id == self.node_id)
    }

    /// Returns whether this node joined an existing cluster or is a reserved member of one.
    pub fn joined_after_bootstrap(&self) -> bool {
        self.node_id >= ADDED_MEMBER_ID_MIN
    }

    /// Returns whether this node created its cluster by a restore or recovery. Unlike a node that
    /// joined, such a node is the only initial member.
    pub fn is_restored(&self) -> bool {
        self.joined_after_bootstrap() && self.initial_members.len() == 1
    }

    /// Returns the members in `stored`. If that is from before this node joined, returns the members
    /// at that time instead.
    pub fn current_members(&self, stored: &StoredMembership) -> Vec<(u64, Member)> {
        let joined_index = self.node_id.saturating_sub(ADDED_MEMBER_ID_MIN);
        if stored.log_id().is_none_or(|id| id.index < joined_index) {
            return self.initial_members.clone();
        }
        stored.nodes().map(|(id, member)| (*id, member.clone())).collect()
    }

    pub fn to_json(&self) -> String {
        let file = IdentityFile {
            format: self.feature_level,
            cluster_id: format!("{:032x}", self.cluster_id),
            node_id: self.node_id,
            name: self.name.clone(),
            initial_members: self
                .initial_members
                .iter()
                .map(|(id, member)| MemberFile {
                    id: *id,
                    name: member.name.clone(),
                    peer: member.peer.clone(),
                })
                .collect(),
            to_found: self.pending_members.clone(),
        };
        // Strings, numbers and lists always serialise.
        let mut json = serde_json::to_string_pretty(&file).unwrap_or_default();
        json.push('\n');
        json
    }

    pub(super) fn from_json(json: &str) -> Result<Self, String> {
        let file: IdentityFile = serde_json::from_str(json).map_err(|error| error.to_string())?;
        if !(1..=LEVEL_LATEST).contains(&file.format) {
            return Err(format!(
                "format {} is not supported; a newer Hearth wrote it",
                file.format
            ));
        }
        let cluster_id =
            u128::from_str_radix(&file.cluster_id, 16).map_err(|error| error.to_string())?;
        let member = |member: MemberFile| (member.id, Member::new(member.name, member.peer));
        Ok(Self {
            cluster_id,
            node_id: file.node_id,
            name: file.name,
            initial_members: file.initial_members.into_iter().map(member).collect(),
            pending_members: file.to_found,
            feature_level: file.format,
        })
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

/// Returns the name of the node that owns the data directory, or `None` if it has no owner yet.
/// Modifies nothing on disk.
///
/// # Errors
/// Fails if the identity file is unreadable or corrupt.
pub fn stored_name(dir: &Path) -> Result<Option<String>, DataDirError> {
    Ok(read_identity(dir)?.map(|identity| identity.name))
}

/// Returns the copy of the identity file, unless it is missing, unreadable or corrupt.
fn read_identity_copy(dir: &Path) -> Option<String> {
    parse_identity_copy(&fs::read(dir.join(IDENTITY_COPY_FILE)).ok()?)
}

pub(super) fn parse_identity_copy(copy: &[u8]) -> Option<String> {
    let (checksum, json) = str::from_utf8(copy).ok()?.split_once('\n')?;
    (checksum == format!("{:08x}", crc32fast::hash(json.as_bytes()))).then(|| json.to_owned())
}

/// Reads the identity file. Its copy takes precedence, unless a newer version wrote the file.
fn read_identity_json(dir: &Path) -> io::Result<String> {
    let bytes = match fs::read(dir.join(IDENTITY_FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return read_identity_copy(dir).ok_or(error);
        }
        read => read?,
    };
    let is_newer = serde_json::from_slice::<serde_json::Value>(&bytes)
        .is_ok_and(|file| file["format"].as_u64() > Some(LEVEL_LATEST.into()));
    match read_identity_copy(dir).filter(|_| !is_newer) {
        Some(copy) => Ok(copy),
        None => String::from_utf8(bytes).map_err(corruption),
    }
}

pub fn read_identity(dir: &Path) -> Result<Option<Identity>, DataDirError> {
    let path = dir.join(IDENTITY_FILE);
    let damaged =
        |reason| DataDirError::IdentityCorrupt { path: path.display().to_string(), reason };
    match read_identity_json(dir) {
        Ok(json) => match Identity::from_json(&json).map_err(damaged)? {
            // Reported separately from corruption, because `--rejoin` would move corrupt data
            // aside.
            Identity { feature_level: found @ ..LEVEL_7, .. } => {
                Err(DataDirError::FormatTooOld { path: dir.display().to_string(), found })
            }
            identity => Ok(Some(identity)),
        },
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        // A single flipped bit can make the file invalid UTF-8.
        Err(error) if is_corruption(&error) => Err(damaged(error.to_string())),
        Err(error) => Err(DataDirError::io_in(&path)(error)),
    }
}

/// Lowest ID of a member added after bootstrap. The initial members are numbered by the sort order
/// of their names.
pub const ADDED_MEMBER_ID_MIN: u64 = 101;

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use tempfile::TempDir;

    use super::*;

    fn identity() -> Identity {
        Identity {
            cluster_id: 0xabc,
            node_id: 1,
            name: "n1".into(),
            initial_members: vec![(1, Member::new("n1", "h:1"))],
            pending_members: vec![],
            feature_level: LEVEL_7,
        }
    }

    #[test]
    fn inherited_descriptor_does_not_keep_directory_locked() {
        let path = tempfile::tempdir().unwrap();
        let dir = DataDir::lock(path.path()).unwrap();
        let _inherited = dir.lock.try_clone().unwrap();
        drop(dir);
        DataDir::lock(path.path()).unwrap();
    }

    #[track_caller]
    fn assert_refused(path: &Path, name: &str, reason: &str) {
        let error = DataDir::open(path, name).unwrap_err().to_string();
        assert!(error.contains(reason), "{error}");
    }

    #[test]
    fn golden_file() {
        let json = identity().to_json();
        assert_eq!(
            json.split_whitespace().collect::<String>(),
            concat!(
                r#"{"format":7,"cluster_id":"00000000000000000000000000000abc","node_id":1,"#,
                r#""name":"n1","#,
                r#""initial_members":[{"id":1,"name":"n1","peer":"h:1"}],"to_found":[]}"#
            )
        );
        assert_eq!(Identity::from_json(&json).unwrap(), identity());
        let newer = Identity { feature_level: LEVEL_LATEST + 1, ..identity() };
        assert!(
            Identity::from_json(&newer.to_json()).unwrap_err().contains("a newer Hearth wrote it")
        );
    }

    #[test]
    fn directory_is_exclusive_to_one_node() {
        let parent = TempDir::new().unwrap();
        let path = parent.path().join("data");
        let (dir, found) = DataDir::open(&path, "n1").unwrap();
        assert_eq!(found, None);
        assert_refused(&path, "n1", "in use by another process");
        dir.write_identity(&identity()).unwrap();
        drop(dir);
        assert_eq!(DataDir::open(&path, "n1").unwrap().1, Some(identity()));
        assert_refused(&path, "n2", "belongs to node n1, not to n2");
    }

    #[tokio::test]
    async fn waits_for_directory_to_be_released() {
        let parent = TempDir::new().unwrap();
        let path = parent.path().join("data");
        wait_for_data_dir(&path, Duration::MAX).await;
        assert!(!path.exists());
        let (dir, _) = DataDir::open(&path, "n1").unwrap();
        wait_for_data_dir(&path, Duration::from_millis(1)).await;
        assert!(DataDir::open(&path, "n1").is_err());
        let release = async {
            tokio::task::yield_now().await;
            drop(dir);
        };
        tokio::join!(wait_for_data_dir(&path, Duration::MAX), release);
        DataDir::open(&path, "n1").unwrap();
    }

    #[test]
    fn leaves_unrelated_directory_untouched() {
        let dir = TempDir::new().unwrap();
        fs::write(dir.path().join("notes.txt"), "mine").unwrap();
        assert_refused(dir.path(), "n1", "is not empty (found \"notes.txt\")");
        let names: Vec<_> =
            fs::read_dir(dir.path()).unwrap().map(|e| e.unwrap().file_name()).collect();
        assert_eq!(names, ["notes.txt"]);

        assert_refused(&dir.path().join("notes.txt"), "n1", "notes.txt: Not a directory");
    }

    #[test]
    fn identity_that_was_copied_in_is_not_overwritten() {
        for new in
            [Identity { cluster_id: 7, ..identity() }, Identity { node_id: 200, ..identity() }]
        {
            let path = TempDir::new().unwrap();
            let (dir, _) = DataDir::open(path.path(), "n1").unwrap();
            fs::write(path.path().join(IDENTITY_FILE), identity().to_json()).unwrap();
            assert!(dir.write_identity(&new).unwrap_err().to_string().contains("were copied"));
            drop(dir);
            assert_eq!(read_identity(path.path()).unwrap(), Some(identity()));
        }
    }

    #[test]
    fn ignores_system_entries() {
        let dir = TempDir::new().unwrap();
        for name in ["lost+found", ".snapshot", ".Trash-1000"] {
            fs::create_dir(dir.path().join(name)).unwrap();
        }
        for name in [".nfs00000000001", ".DS_Store"] {
            fs::write(dir.path().join(name), "").unwrap();
        }
        assert_eq!(DataDir::open(dir.path(), "n1").unwrap().1, None);
    }

    #[test]
    fn directory_is_accessible_only_to_owner() {
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        let parent = TempDir::new().unwrap();
        let (new, existing) = (parent.path().join("new"), parent.path().join("existing"));
        fs::create_dir(&existing).unwrap();
        fs::set_permissions(&existing, fs::Permissions::from_mode(0o755)).unwrap();
        for path in [new, existing] {
            DataDir::open(&path, "n1").unwrap();
            assert_eq!(mode(&path), 0o700);
        }
    }

    #[tokio::test]
    async fn copy_repairs_any_bit_of_the_identity() {
        let path = TempDir::new().unwrap();
        let dir = Arc::new(DataDir::open(path.path(), "n1").unwrap().0);
        dir.subdirectory(LOG_DIR).unwrap();
        dir.write_identity(&identity()).unwrap();
        for name in [IDENTITY_FILE, IDENTITY_COPY_FILE] {
            let file = path.path().join(name);
            let good = fs::read(&file).unwrap();
            for bit in 0..good.len() * 8 {
                let mut bytes = good.clone();
                bytes[bit / 8] ^= 1 << (bit % 8);
                fs::write(&file, &bytes).unwrap();
                let found = read_identity(path.path()).unwrap();
                assert_eq!(found, Some(identity()), "{name}, bit {bit}");
            }
            let was_corrupt = dir.repair_identity(&identity()).await.unwrap();
            assert_eq!(was_corrupt, name == IDENTITY_FILE);
            assert_eq!(fs::read(&file).unwrap(), good);
        }
    }

    #[test]
    fn corrupt_identity_is_not_replaced() {
        let cases: [&[u8]; 5] = [b"", b"{}", b"{\"format\":9}", b"null", b"{\"name\":\"\xee1\"}"];
        for content in cases {
            let dir = TempDir::new().unwrap();
            fs::write(dir.path().join(IDENTITY_FILE), content).unwrap();
            assert_refused(dir.path(), "n1", "cannot determine its identity");
            assert_eq!(fs::read(dir.path().join(IDENTITY_FILE)).unwrap(), content);
        }
    }
}
