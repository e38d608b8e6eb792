//! Errors from restore, recover and rejoin operations.

use std::io;
use std::path::Path;

use hearthdb_storage::backup::BackupError;
use hearthdb_storage::disk::data_dir::DataDirError;
use hearthdb_storage::quarantine::Divergence;

use crate::store::errors::OpenError;

/// The reason why a recovery operation failed. Each message is a single line, and nothing has been
/// changed.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// The backup cannot be used.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// Another store's snapshot cannot be read, or exceeds a limit.
    #[error(transparent)]
    Foreign(io::Error),
    /// The data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The node's stored data cannot be read.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The directory to restore into is not empty.
    #[error(
        "data_dir {path} is not empty: it contains {found:?}. Restore into a new or empty directory"
    )]
    NotEmpty {
        /// The data directory.
        path: String,
        /// The name of one of its entries.
        found: String,
    },
    /// There is no node data to recover.
    #[error(
        "data_dir {path} has no identity.json. Either it is not a node's data directory or the \
         file was lost"
    )]
    IdentityMissing {
        /// The data directory.
        path: String,
    },
    /// The node to recover is quarantined, so its data is known to be wrong.
    #[error(
        "cannot recover from data_dir {path}: the node is quarantined ({cause}). Recover another \
         node, or restore a backup"
    )]
    Quarantined {
        /// The data directory.
        path: String,
        /// The reason for the quarantine.
        cause: Divergence,
    },
    /// The node to recover has discarded its data to make room for a snapshot.
    #[error(
        "cannot recover from data_dir {path}: the node has discarded its outdated data to make \
         room for a snapshot. Recover another node, or restore a backup"
    )]
    Discarded {
        /// The data directory.
        path: String,
    },
    /// A damaged node could not obtain a new member ID from its cluster.
    #[error(
        "{damage}; cannot rejoin ({reason}). Nothing in {path} was changed, because it may be the \
         last copy of the data. If the other members have no quorum, see `hearth cluster recover`"
    )]
    ClusterUnavailable {
        /// The data directory.
        path: String,
        /// Description of the damage.
        damage: String,
        /// The last response or error from the other members.
        reason: String,
    },
    /// The leader rejected a request to rejoin.
    #[error("cannot rejoin: {reason}. Nothing in {path} was changed")]
    Rejected {
        /// The data directory.
        path: String,
        /// The leader's reason.
        reason: String,
    },
    /// New revisions cannot be derived from the current time.
    #[error(
        "the system clock shows a date before 2026, so revisions could repeat. Set the clock and \
         try again"
    )]
    ClockNotSet,
    /// The state does not fit on the disk.
    #[error(
        "not enough disk space in data_dir {path}: {free_bytes} bytes are free, but about \
         {needed_bytes} are needed"
    )]
    InsufficientSpace {
        /// The data directory.
        path: String,
        /// Free space, in bytes.
        free_bytes: u64,
        /// Estimated space required, in bytes.
        needed_bytes: u64,
    },
    /// The disk cannot be read or written.
    #[error("data_dir {path}: {source}")]
    Io {
        /// The data directory.
        path: String,
        /// The underlying file system error.
        source: io::Error,
    },
}

impl RecoveryError {
    /// Returns a function that attributes an I/O error to the data directory `dir`.
    pub(super) fn io_in(dir: &Path) -> impl Fn(io::Error) -> Self + Copy {
        move |source| Self::Io { path: dir.display().to_string(), source }
    }
}
