//! Why there is no way back.

use std::io;

use crate::disk::data_dir::DataDirError;
use crate::snapshot::backup::BackupError;
use crate::store::errors::OpenError;

/// Why there is no way back. Each message is one line; nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    /// The backup cannot be used.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// The data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// What the node has cannot be read.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// Something is in the way of a backup.
    #[error("data_dir {path} is not empty: it contains {found:?}. Restore into a new or empty directory")]
    NotEmpty {
        /// The directory.
        path: String,
        /// One of the names in it.
        found: String,
    },
    /// There is nothing to recover.
    #[error("data_dir {path} has no identity.json: it is no node's, or has lost it")]
    NoNode {
        /// The directory.
        path: String,
    },
    /// A damaged node gets no place in its cluster.
    #[error(
        "{damage}; rejoin: no leader with a majority gives this node a place ({reason}). Nothing in {path} was changed: it may be the last copy, see `hearth cluster recover`"
    )]
    NobodyElse {
        /// Its directory.
        path: String,
        /// What is damaged.
        damage: String,
        /// What the others said.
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
    /// The new revisions cannot be derived from the time.
    #[error(
        "the system clock shows a date before 2026, so revisions could repeat. Set the clock and try again"
    )]
    ClockNotSet,
    /// The state does not fit on the disk.
    #[error("data_dir {path}: {free_bytes} bytes are free, and the data needs about {needed_bytes}")]
    NoRoom {
        /// The directory.
        path: String,
        /// What is free.
        free_bytes: u64,
        /// What it takes.
        needed_bytes: u64,
    },
    /// The disk cannot be read or written.
    #[error("data_dir {path}: {source}")]
    Io {
        /// The directory.
        path: String,
        /// What the file system says.
        source: io::Error,
    },
}
