//! The data directory, and which node of which cluster it belongs to.
//!
//! ```text
//! DIR/LOCK           held while a process uses the directory
//! DIR/identity.json  cluster id, node id, name; written when the node is invited and when it joins, after log and state
//! DIR/log/           the Raft log and the vote
//! DIR/log-newest     which of its files is the newest
//! DIR/state/         the state at rest: bases in sled, and journals of what changed since
//! DIR/clock          what the wall clock showed at which time of the cluster's clock
//! DIR/ballast        room for deletes, votes and a start on a full disk
//! ```
//!
//! Log and state are there, empty, before the identity is: a directory with an identity and without one of
//! them has lost it, and its node must not start as if it had never voted.
//!
//! A directory that is not empty and not Hearth's is never touched, and neither is one of another
//! node or in use by another process. What file systems and desktops put into every directory does not count.
//!
//! The directory is for its user alone: whoever may enter it reads all values.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::codec::MIGRATION_ADVICE;
use crate::command::level::{LEVEL_LATEST, LEVEL_OLDEST};
use crate::consensus::member::Member;
use crate::disk::access::{keep_private, writable};
use crate::disk::lock::{FORKED_MAX, PAUSE, once_free_within};
use crate::disk::marker;
use crate::disk::room::Ballast;
use crate::peer::hello::Own;
use crate::threads::blocking::blocking;

/// Who this node is. Never changes once it is written, but for the list of members that still have
/// to be founded.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// Drawn at random when the cluster was formed; never 0.
    pub cluster_id: u128,
    /// This node's Raft id.
    pub node_id: u64,
    /// This node's name.
    pub name: String,
    /// The members that the cluster was formed with, by id.
    pub(crate) initial_members: Vec<(u64, Member)>,
    /// On the founder: the members that have not joined yet. On another node: itself while it is only invited,
    /// and takes no part; see [`crate::membership::bootstrap`].
    pub(crate) to_found: Vec<u64>,
    /// The level that the cluster begins with; see [`crate::membership`].
    pub(crate) level: u16,
}

/// `identity.json`. Text, so that a person can read it without a tool.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct IdentityFile {
    /// The level that the cluster begins with: a release that does not know it says so, and does not start.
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

/// Why a data directory cannot be used. Every message is one line that says what to do.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// The file system refuses.
    #[error("data_dir {path}: {source}")]
    Io {
        /// The file or directory.
        path: String,
        /// What the file system says.
        source: io::Error,
    },
    /// Another process holds the lock.
    #[error(
        "data_dir {path} is in use by another process; stop it, or give this node a directory of its own"
    )]
    InUse {
        /// The directory.
        path: String,
    },
    /// It belongs to a node with another name.
    #[error("data_dir {path} belongs to node {found}, not to {configured}; check name and data_dir")]
    OtherNode {
        /// The directory.
        path: String,
        /// The name in the directory.
        found: String,
        /// The configured name.
        configured: String,
    },
    /// There are files in it, but not Hearth's.
    #[error(
        "data_dir {path} is not empty and holds no Hearth data, but {found:?}; it is left untouched, give an empty or new directory"
    )]
    Foreign {
        /// The directory.
        path: String,
        /// One of the names in it.
        found: String,
    },
    /// The directory has a format that this build no longer reads.
    #[error(
        "data_dir {path} has format {found}, but this version requires at least format {LEVEL_OLDEST}; it was left untouched. {MIGRATION_ADVICE}"
    )]
    Outdated {
        /// The directory.
        path: String,
        /// The format in its identity file.
        found: u16,
    },
    /// A bootstrap was requested for a node that has a cluster.
    #[error(
        "data_dir {path} already belongs to cluster {cluster_id:032x}. Start the node without bootstrapping"
    )]
    Bootstrapped {
        /// The directory.
        path: String,
        /// The cluster in its identity file.
        cluster_id: u128,
    },
    /// A restore was cut short in an empty directory.
    #[error("data_dir {path}: a restore into it was not completed: run it again, or empty the directory")]
    Unfinished {
        /// The directory.
        path: String,
    },
    /// There is a log or a state, but no identity.
    #[error(
        "{path}/identity.json is missing, but the log or the state beside it is not empty: the node cannot tell who it is; put the file back, or start it once with --rejoin: it keeps what there is aside, and joins as its own replacement"
    )]
    IdentityMissing {
        /// The directory.
        path: String,
    },
    /// The identity file is damaged.
    #[error(
        "{path}: {reason}; the node cannot tell who it is: start it once with --rejoin, and it keeps what there is aside and joins as its own replacement"
    )]
    Damaged {
        /// The file.
        path: String,
        /// What is wrong with it.
        reason: String,
    },
}

/// A data directory that this process owns.
#[derive(Debug)]
pub(crate) struct DataDir {
    path: PathBuf,
    /// Holds the lock as long as it is open.
    lock: File,
}

impl Drop for DataDir {
    fn drop(&mut self) {
        // Closing is not enough: a child process shares the descriptor, and with it the lock, until it calls exec.
        if let Err(error) = flock(&self.lock, FlockOperation::Unlock) {
            tracing::warn!(%error, "failed to unlock the data directory");
        }
    }
}

impl DataDir {
    /// Whose directory `path` is; `None` when it is new. Refuses one that is not for the node `name`, and changes
    /// nothing.
    pub(crate) fn look(path: &Path, name: &str) -> Result<Option<Identity>, DataDirError> {
        let io_error = |source| DataDirError::Io { path: path.display().to_string(), source };
        writable(path).map_err(io_error)?;
        let entries = match fs::read_dir(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            entries => entries.map_err(io_error)?,
        };
        let identity = read_identity(path)?;
        if let Some(Identity { name: found, .. }) = &identity
            && found != name
        {
            return Err(DataDirError::OtherNode {
                path: path.display().to_string(),
                found: found.clone(),
                configured: name.to_owned(),
            });
        }
        if identity.is_some() || path.join(LOCK).exists() {
            return Ok(identity);
        }
        for entry in entries {
            let name = entry.map_err(io_error)?.file_name().to_string_lossy().into_owned();
            if !is_of_the_volume(&name) && name != BOOTSTRAP {
                return Err(DataDirError::Foreign { path: path.display().to_string(), found: name });
            }
        }
        Ok(None)
    }

    /// Checks and locks `path` for the node `name`, creates it if need be, and reads its identity;
    /// `None` when it is new.
    pub(crate) fn open(path: &Path, name: &str) -> Result<(Self, Option<Identity>), DataDirError> {
        let io_error = |path: &Path| {
            let path = path.display().to_string();
            move |source| DataDirError::Io { path, source }
        };
        // Look before touching anything.
        let is_new = Self::look(path, name)?.is_none();
        fs::DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(io_error(path))?;
        keep_private(path).map_err(io_error(path))?;
        if is_new {
            sync_names_above(path).map_err(io_error(path))?;
        }
        let dir = Self::lock(path)?;
        // Again, now that nobody else writes it.
        let identity = read_identity(path)?;
        Ok((dir, identity))
    }

    /// Locks `path`, which must exist, for this process, whatever is in it.
    pub(crate) fn lock(path: &Path) -> Result<Self, DataDirError> {
        let io_error = |path: &Path| {
            let path = path.display().to_string();
            move |source| DataDirError::Io { path, source }
        };
        let lock_path = path.join(LOCK);
        let lock = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(&lock_path)
            .map_err(io_error(&lock_path))?;
        once_free_within(FORKED_MAX, || Ok(flock(&lock, FlockOperation::NonBlockingLockExclusive)?))
            .map_err(|error| match error.kind() {
                io::ErrorKind::WouldBlock => DataDirError::InUse { path: path.display().to_string() },
                _ => io_error(&lock_path)(error),
            })?;
        // Before anything else is in the directory: without this name it would be a foreign one.
        File::open(path).and_then(|dir| dir.sync_all()).map_err(io_error(path))?;
        Ok(Self { path: path.to_owned(), lock })
    }

    /// Writes `identity`, durably and atomically.
    pub(crate) fn write_identity(&self, identity: &Identity) -> Result<(), DataDirError> {
        let path = self.path.join(IDENTITY);
        let json = identity.to_json();
        Ballast::of(&self.path)
            .or_without(|| marker::write_atomically(&path, json.as_bytes()))
            .map_err(|source| DataDirError::Io { path: path.display().to_string(), source })
    }

    /// [`DataDir::write_identity`] without holding up the caller's thread.
    pub(crate) async fn write_identity_off_thread(
        self: &Arc<Self>,
        identity: &Identity,
    ) -> Result<(), DataDirError> {
        let (dir, written) = (Arc::clone(self), identity.clone());
        blocking(move || dir.write_identity(&written)).await.map_err(|error| DataDirError::Io {
            path: self.path.display().to_string(),
            source: io::Error::other(error),
        })?
    }

    /// The path of the directory itself.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// A directory below it, created if need be.
    pub(crate) fn subdirectory(&self, name: &str) -> Result<PathBuf, DataDirError> {
        let path = self.path.join(name);
        fs::create_dir_all(&path)
            .map_err(|source| DataDirError::Io { path: path.display().to_string(), source })?;
        Ok(path)
    }
}

/// Permits the node in `path`, which may be running, to bootstrap a cluster once.
///
/// The permission is a file in the data directory, so a node that loses its disk loses the permission too.
///
/// # Errors
/// The directory already belongs to a cluster, holds other files, or cannot be written.
pub fn request_bootstrap(path: &Path) -> Result<(), DataDirError> {
    let shown = || path.display().to_string();
    if let Some(Identity { cluster_id, .. }) = read_identity(path)? {
        return Err(DataDirError::Bootstrapped { path: shown(), cluster_id });
    }
    DataDir::look(path, "")?;
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .and_then(|()| File::create(path.join(BOOTSTRAP)).map(drop))
        .map_err(|source| DataDirError::Io { path: shown(), source })
}

/// Waits until no other process has the data directory, at most `wait_max`, and says so. Changes nothing on disk.
///
/// A process that was killed gives its lock and its addresses back only after its memory: with much data that takes
/// seconds. When this returns the directory may still be in use; then [`crate::store::Store::open`] refuses it.
pub async fn data_dir_released(path: &Path, wait_max: Duration) {
    // Without the file nobody has ever used it. An error is one of `DataDir::open`, too.
    let Ok(lock) = File::open(path.join(LOCK)) else { return };
    let begun = Instant::now();
    let mut is_told = false;
    while flock(&lock, FlockOperation::NonBlockingLockShared) == Err(Errno::WOULDBLOCK) {
        if begun.elapsed() >= wait_max {
            return;
        }
        if !is_told && begun.elapsed() >= FORKED_MAX {
            is_told = true;
            tracing::warn!(
                "data_dir {} is still in use by another process; waiting up to {wait_max:?} for it to end",
                path.display()
            );
        }
        tokio::time::sleep(PAUSE).await;
    }
}

pub(crate) const LOCK: &str = "LOCK";
/// The log, in the data directory.
pub(crate) const LOG: &str = "log";
/// The state at rest, beside it.
pub(crate) const STATE: &str = "state";
/// What is noted of the cluster's clock, below the data directory.
pub(crate) const CLOCK: &str = "clock";

/// Why this node is out of service, below the data directory; see [`crate::state::quarantine`].
pub(crate) const QUARANTINE: &str = "quarantine";
/// The id of the member that found it out, below the data directory.
pub(crate) const SHORTENED: &str = "shortened";
/// Marks a cluster that was bootstrapped by mistake; see [`crate::store::superseded`].
pub(crate) const SUPERSEDED: &str = "superseded";
/// An empty file that permits one bootstrap; see [`request_bootstrap`].
pub(crate) const BOOTSTRAP: &str = "bootstrap";
pub(crate) const IDENTITY: &str = "identity.json";

/// Whether a file or directory of this name comes with the volume, and not from somebody who keeps data there.
pub(crate) fn is_of_the_volume(name: &str) -> bool {
    const NAMES: [&str; 16] = [
        // ext4, xfs, ZFS and btrfs with their quotas and snapshots, network storage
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
        // desktops
        ".DS_Store",
        ".Trashes",
        ".fseventsd",
        ".Spotlight-V100",
        ".directory",
        // a folder that is kept in a repository
        ".gitkeep",
    ];
    // A file that was deleted while it was open, on NFS and on FUSE; the bin of a user.
    const PREFIXES: [&str; 3] = [".nfs", ".fuse_hidden", ".Trash-"];
    NAMES.contains(&name) || PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

impl Identity {
    /// How this node presents itself to a peer.
    pub(crate) fn own(&self) -> Own<'_> {
        Own { cluster_id: self.cluster_id, node_id: self.node_id, name: &self.name }
    }

    /// Whether this node may take part in Raft.
    pub(crate) fn has_joined(&self) -> bool {
        !self.to_found.contains(&self.node_id)
    }

    /// Whether this node decides who joins for the first time.
    pub(crate) fn is_founder(&self) -> bool {
        self.initial_members.first().is_some_and(|(founder, _)| *founder == self.node_id)
    }

    /// Whether it joined a cluster that was there, or has a place in one.
    pub(crate) fn is_of_a_later_member(&self) -> bool {
        self.node_id >= ID_MIN
    }

    /// Whether this node created its cluster by a restore or recovery. A node that joined knows other members.
    pub(crate) fn is_restored(&self) -> bool {
        self.is_of_a_later_member() && self.initial_members.len() == 1
    }

    pub(crate) fn to_json(&self) -> String {
        let file = IdentityFile {
            format: self.level,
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
            to_found: self.to_found.clone(),
        };
        // Strings, numbers and lists always serialise.
        let mut json = serde_json::to_string_pretty(&file).unwrap_or_default();
        json.push('\n');
        json
    }

    fn from_json(json: &str) -> Result<Self, String> {
        let file: IdentityFile = serde_json::from_str(json).map_err(|error| error.to_string())?;
        if !(1..=LEVEL_LATEST).contains(&file.format) {
            return Err(format!("format {} is not known here; a newer Hearth wrote it", file.format));
        }
        let cluster_id = u128::from_str_radix(&file.cluster_id, 16).map_err(|error| error.to_string())?;
        let member = |member: MemberFile| (member.id, Member::new(member.name, member.peer));
        Ok(Self {
            cluster_id,
            node_id: file.node_id,
            name: file.name,
            initial_members: file.initial_members.into_iter().map(member).collect(),
            to_found: file.to_found,
            level: file.format,
        })
    }
}

/// Makes the names durable that lead to `dir`: some may have been made for it, now or by a start that was cut short.
fn sync_names_above(dir: &Path) -> io::Result<()> {
    let dir = dir.canonicalize()?;
    let device = fs::metadata(&dir)?.dev();
    for above in dir.ancestors().skip(1) {
        // What is mounted has no name in the directory above.
        if fs::metadata(above)?.dev() != device {
            break;
        }
        match File::open(above) {
            // It cannot be synced by this process, and was there before.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => break,
            opened => opened?.sync_all()?,
        }
    }
    Ok(())
}

/// The name of the node that the data directory belongs to; `None` while it belongs to nobody. Changes nothing on disk.
///
/// # Errors
/// When the file that says so cannot be read or is damaged.
pub fn stored_name(dir: &Path) -> Result<Option<String>, DataDirError> {
    Ok(read_identity(dir)?.map(|identity| identity.name))
}

pub(crate) fn read_identity(dir: &Path) -> Result<Option<Identity>, DataDirError> {
    let path = dir.join(IDENTITY);
    let damaged = |reason| DataDirError::Damaged { path: path.display().to_string(), reason };
    match fs::read_to_string(&path) {
        Ok(json) => match Identity::from_json(&json).map_err(damaged)? {
            // Distinct from damage, which `--rejoin` would move aside.
            Identity { level: found @ ..LEVEL_OLDEST, .. } => {
                Err(DataDirError::Outdated { path: dir.display().to_string(), found })
            }
            identity => Ok(Some(identity)),
        },
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        // One bit is enough for a text to be none.
        Err(error) if error.kind() == io::ErrorKind::InvalidData => Err(damaged(error.to_string())),
        Err(source) => Err(DataDirError::Io { path: path.display().to_string(), source }),
    }
}

/// Ids below this are those of the members that a cluster was formed with: the ranks of their names.
pub(crate) const ID_MIN: u64 = 101;

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use tempfile::TempDir;

    use super::*;

    fn identity() -> Identity {
        Identity {
            cluster_id: 0xabc,
            node_id: 1,
            name: "n1".into(),
            initial_members: vec![(1, Member::new("n1", "h:1"))],
            to_found: vec![],
            level: LEVEL_OLDEST,
        }
    }

    #[test]
    fn an_inherited_descriptor_does_not_keep_the_directory_locked() {
        let path = tempfile::tempdir().unwrap();
        let dir = DataDir::lock(path.path()).unwrap();
        let _inherited = dir.lock.try_clone().unwrap();
        drop(dir);
        DataDir::lock(path.path()).unwrap();
    }

    #[test]
    fn golden_file() {
        let json = identity().to_json();
        assert_eq!(
            json.split_whitespace().collect::<String>(),
            r#"{"format":5,"cluster_id":"00000000000000000000000000000abc","node_id":1,"name":"n1","initial_members":[{"id":1,"name":"n1","peer":"h:1"}],"to_found":[]}"#
        );
        assert_eq!(Identity::from_json(&json).unwrap(), identity());
        let newer = Identity { level: LEVEL_LATEST + 1, ..identity() };
        assert!(Identity::from_json(&newer.to_json()).unwrap_err().contains("a newer Hearth wrote it"));
    }

    #[test]
    fn a_directory_is_used_by_its_node_alone() {
        let parent = TempDir::new().unwrap();
        let path = parent.path().join("data");
        let (dir, found) = DataDir::open(&path, "n1").unwrap();
        assert_eq!(found, None);
        let in_use = DataDir::open(&path, "n1").unwrap_err().to_string();
        assert!(in_use.contains("in use by another process"), "{in_use}");
        dir.write_identity(&identity()).unwrap();
        drop(dir);
        assert_eq!(DataDir::open(&path, "n1").unwrap().1, Some(identity()));
        let other = DataDir::open(&path, "n2").unwrap_err().to_string();
        assert!(other.contains("belongs to node n1, not to n2"), "{other}");
    }

    #[tokio::test]
    async fn a_directory_that_is_given_up_is_waited_for() {
        let parent = TempDir::new().unwrap();
        let path = parent.path().join("data");
        data_dir_released(&path, Duration::MAX).await;
        assert!(!path.exists());
        let (dir, _) = DataDir::open(&path, "n1").unwrap();
        data_dir_released(&path, Duration::from_millis(1)).await;
        assert!(DataDir::open(&path, "n1").is_err());
        let ends = async {
            tokio::task::yield_now().await;
            drop(dir);
        };
        tokio::join!(data_dir_released(&path, Duration::MAX), ends);
        DataDir::open(&path, "n1").unwrap();
    }

    #[test]
    fn what_is_not_ours_is_left_alone() {
        let dir = TempDir::new().unwrap();
        fs::write(dir.path().join("notes.txt"), "mine").unwrap();
        let error = DataDir::open(dir.path(), "n1").unwrap_err().to_string();
        assert!(error.contains("holds no Hearth data, but \"notes.txt\""), "{error}");
        let names: Vec<_> = fs::read_dir(dir.path()).unwrap().map(|e| e.unwrap().file_name()).collect();
        assert_eq!(names, ["notes.txt"]);

        let error = DataDir::open(&dir.path().join("notes.txt"), "n1").unwrap_err().to_string();
        assert!(error.contains("notes.txt: Not a directory"), "{error}");
    }

    #[test]
    fn what_comes_with_a_volume_is_no_reason_not_to_start() {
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
    fn the_directory_is_for_its_user_alone() {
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

    #[test]
    fn a_damaged_identity_is_not_replaced() {
        let cases: [&[u8]; 5] = [b"", b"{}", b"{\"format\":9}", b"null", b"{\"name\":\"\xee1\"}"];
        for content in cases {
            let dir = TempDir::new().unwrap();
            fs::write(dir.path().join(IDENTITY), content).unwrap();
            let error = DataDir::open(dir.path(), "n1").unwrap_err().to_string();
            assert!(error.contains("cannot tell who it is"), "{error}");
            assert_eq!(fs::read(dir.path().join(IDENTITY)).unwrap(), content);
        }
    }
}
