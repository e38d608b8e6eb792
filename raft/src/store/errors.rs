//! The store's error types.

use std::time::Duration;

use hearthdb_io::storage_error::{is_corruption, is_newer_version};
use hearthdb_model::terminal::quote_path;
use hearthdb_state::command::index::IndexViolation;
use hearthdb_state::command::reply::Rejection;
use hearthdb_state::state::event::EventId;
use hearthdb_storage::disk::data_dir::DataDirError;
use hearthdb_storage::log::lost_entries::LostEntries;
use hearthdb_storage::quarantine::Divergence;

use crate::membership::bootstrap::policy::BootstrapError;
use crate::transport::handshake::message::HandshakeRejection;

const UNREADABLE_REMEDY: &str =
    "Retry when all members are running. If a value stays unreadable, overwrite or delete its key";

/// An error from opening a store. Each message is a single line that names the remedy.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The data directory is unusable.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// Bootstrapping or joining the cluster failed.
    #[error(transparent)]
    Bootstrap(#[from] BootstrapError),
    /// The data belongs to a different cluster than the nodes at the configured addresses.
    #[error(
        "data_dir {path} belongs to cluster {cluster_id:032x}, but these peers belong to a \
         different cluster: {others}. Check that data_dir is the right directory and that \
         initial_cluster and join list the right addresses. To join that cluster, move the contents \
         of data_dir elsewhere"
    )]
    ClusterMismatch {
        /// The data directory.
        path: String,
        /// The cluster ID stored in the data directory.
        cluster_id: u128,
        /// The peers that belong to a different cluster.
        others: String,
    },
    /// The data belongs to another application.
    #[error("data_dir {path}: {reason}")]
    ApplicationMismatch {
        /// The data directory.
        path: String,
        /// Names both applications and the remedy.
        reason: String,
    },
    /// This node's cluster formed unattended, in place of members of an older one.
    #[error(
        "data_dir {path}: this cluster formed from empty disks, but {caller} belongs to an older \
         cluster that has members at the same addresses; no file was deleted. To return to the \
         older cluster, mount this node's disk or, if it is lost, start the node once with --rejoin \
         --join HOST:PORT, the peer address of a running member. To keep the new cluster, run \
         `hearth cluster bootstrap --confirm --data-dir {}` on one node",
 quote_path(.path.as_ref())
    )]
    Superseded {
        /// The data directory.
        path: String,
        /// The name and IP address of the node that connected.
        caller: String,
    },
    /// Another instance of this node is already running, from the original data directory or a copy
    /// of it.
    #[error("data_dir {path}: rejected by {by}: {rejection}")]
    DuplicateNode {
        /// The data directory.
        path: String,
        /// The member that rejected this node.
        by: String,
        /// The reason for the rejection.
        rejection: HandshakeRejection,
    },
    /// The data directory has been refused as a [duplicate](Self::DuplicateNode).
    #[error(
        "data_dir {path}: the cluster refused this as a copied data directory, because another \
         process was running as the same member. To start a separate cluster with its data, restore \
         a backup. Only if this is the real member, and the other process will never run again, \
         delete the marker file {path}/shortened"
    )]
    RefusedCopy {
        /// The data directory.
        path: String,
    },
    /// The disk cannot be read or written.
    #[error("{0}")]
    Storage(std::io::Error),
    /// Data on disk is corrupt. The message names the file and the offset.
    #[error(
        "{0}. The data on disk failed verification, so the node does not start. To recover, start \
         it once with --rejoin, which moves its data aside and fetches a new copy from the other \
         nodes. If there are none, restore a backup or, if the file is a value file, run `hearth \
         cluster recover`"
    )]
    Corrupt(std::io::Error),
    /// The log lacks entries, and there is no other member to supply them.
    #[error(
        "data_dir {path}: {lost}, and no other member is known. If the cluster has other members, \
         start them first. Otherwise, restore a backup, or run `hearth cluster recover \
         --omit-damaged` to continue without those entries"
    )]
    LostEntries {
        /// The data directory.
        path: String,
        /// The missing entries.
        lost: LostEntries,
    },
    /// Raft rejected the configured timeouts.
    #[error("raft timeouts: {0}")]
    InvalidTimeouts(#[from] openraft::ConfigError),
    /// A metric was registered twice.
    #[error("metrics: {0}")]
    Metrics(#[from] prometheus::Error),
    /// Raft failed to start.
    #[error("raft: {0}")]
    Raft(String),
}

/// The reason that a write was not acknowledged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WriteError {
    /// No leader was available before the timeout. The write was not applied.
    #[error("no leader within {waited:?}")]
    NoLeader {
        /// The time spent waiting for a leader.
        waited: Duration,
    },
    /// This node was removed from the cluster and therefore has no leader. The write was not
    /// applied.
    #[error("this node is no longer a cluster member ({0}). Send the request to another node")]
    Removed(String),
    /// The leader has reached its limit of in-flight writes. The write was not applied.
    #[error("the leader has reached its limit of in-flight writes. Retry later")]
    Overloaded,
    /// The replicated state does not permit the write. The write was not applied.
    #[error(transparent)]
    Rejected(Rejection),
    /// An index refused the write. Neither it nor another attempt with the same idempotency key was
    /// applied.
    #[error(transparent)]
    Index(IndexViolation),
    /// The write would exceed the memory quota. The write was not applied.
    #[error(
        "the write would exceed storage.memory_bytes_max ({memory_bytes_max} bytes). Delete keys, \
         or raise the limit and the memory of every node. After many deletes, retry: the nodes may \
         still be returning that memory"
    )]
    MemoryFull {
        /// The limit in bytes.
        memory_bytes_max: u64,
    },
    /// No quorum has enough disk space. The write was not applied.
    #[error(
        "a node that the quorum needs has {free_bytes} bytes free, below storage.disk_free_min \
         ({disk_free_min} bytes). Free up disk space or delete keys"
    )]
    LowDiskSpace {
        /// Free space in bytes.
        free_bytes: u64,
        /// Minimum required free space in bytes.
        disk_free_min: u64,
    },
    /// The write has an idempotency key, but the idempotency table is full. The write was not
    /// applied.
    #[error(
        "the idempotency table ({cached_responses} responses) or this principal's share of it is \
         full. Retry in {retry_after:.0?}, omit the key, or raise idempotency.bytes_max or \
         .keys_max"
    )]
    IdempotencyTableFull {
        /// Number of cached responses.
        cached_responses: u64,
        /// Time until the oldest cached response expires.
        retry_after: Duration,
    },
    /// The write was proposed, but its outcome is unknown.
    #[error("the write was proposed, but its outcome is unknown: {reason}")]
    OutcomeUnknown {
        /// The last failure that this node observed.
        reason: String,
    },
    /// No member could read a value that the write depends on. The write was not applied.
    #[error("{0}. {UNREADABLE_REMEDY}")]
    Unreadable(String),
    /// The command exceeds a limit, or some member does not support its operation. The message
    /// starts with the field name. The write was not applied.
    #[error("{0}")]
    Invalid(String),
}

/// The reason that a read failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// No leader confirmed a read index in time.
    #[error("no leader within {waited:?}")]
    NoLeader {
        /// The time spent waiting for a leader.
        waited: Duration,
    },
    /// This node was removed from the cluster.
    #[error("this node is no longer a cluster member ({0}). Send the request to another node")]
    Removed(String),
    /// This node has given up its state to make room for another member's.
    #[error(
        "this node is replacing its data with another member's. Retry, or send the request to another \
         node"
    )]
    NoState,
    /// This node did not reach the requested revision in time.
    #[error("this node is at revision {applied} and did not reach revision {requested} in time")]
    RevisionNotReached {
        /// The requested revision.
        requested: u64,
        /// This node's applied revision.
        applied: u64,
    },
    /// The requested revision is no longer retained.
    #[error(
        "revision {requested} has been compacted. Use a revision from {oldest} to {newest}. To \
         retain more in future, raise history.retention and history.bytes_max"
    )]
    Compacted {
        /// The requested revision.
        requested: u64,
        /// The oldest readable revision.
        oldest: u64,
        /// The current revision.
        newest: u64,
    },
    /// The requested revision does not exist yet.
    #[error("revision {requested} is in the future. Use a revision from {oldest} to {newest}")]
    FutureRevision {
        /// The requested revision.
        requested: u64,
        /// The oldest readable revision.
        oldest: u64,
        /// The current revision.
        newest: u64,
    },
    /// Neither this node nor another member could read a value.
    #[error("{0}. {UNREADABLE_REMEDY}")]
    Io(String),
    /// This node could not read a part of the history, for this reason. Another member may have it.
    #[error(
        "this node cannot read that part of the history: {0}. Try another node. `hearth status` shows \
         the members whose history is damaged"
    )]
    History(String),
    /// This node's data is known to be wrong.
    #[error("this node is out of service: {0}")]
    Quarantined(Divergence),
}

/// Closing the store timed out. No acknowledged write is lost, because all of them are in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the store did not close within {timeout:?}: still waiting for {waiting_for}. Check whether \
     the disk is stalled"
)]
pub struct CloseError {
    pub(crate) waiting_for: &'static str,
    pub(crate) timeout: Duration,
}

/// The reason that a watch could not be started.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WatchError {
    /// The requested position has been compacted.
    #[error("{after} has been compacted; the oldest revision to resume after is {oldest}")]
    Compacted {
        /// The requested position.
        after: EventId,
        /// The oldest revision that a watch can resume after.
        oldest: u64,
    },
    /// This node cannot serve reads.
    #[error(transparent)]
    Read(#[from] ReadError),
}

/// Converts an error from the files in the data directory into an [`OpenError`].
pub(crate) fn to_open_error(error: std::io::Error) -> OpenError {
    if is_corruption(&error) {
        OpenError::Corrupt(error)
    } else if is_newer_version(&error) {
        DataDirError::NewerVersion { reason: error.to_string() }.into()
    } else {
        OpenError::Storage(error)
    }
}

/// Runs `work` on a blocking thread, and tells corruption from other errors.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> Result<T, OpenError> {
    let result = hearthdb_io::threads::blocking::blocking(work).await;
    result.map_err(|error| OpenError::Storage(std::io::Error::other(error)))?.map_err(to_open_error)
}
