//! What the store answers, and why it does not.

use std::time::Duration;

use crate::command::reply::Rejection;
use crate::disk::data_dir::DataDirError;
use crate::membership::initial::BootstrapError;
use crate::peer::hello::Refusal;
use crate::state::event::EventId;
use crate::state::quarantine::Difference;

/// Why a store could not be opened. Each message is one line that names what to change.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The data directory.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// Forming or joining the cluster.
    #[error(transparent)]
    Bootstrap(#[from] BootstrapError),
    /// The data belong to another cluster than the one at the configured addresses.
    #[error(
        "data_dir {path} belongs to cluster {cluster_id:032x}, but {others} to another one: it is another cluster's directory, or initial_cluster or join has another cluster's addresses"
    )]
    OtherCluster {
        /// The directory.
        path: String,
        /// The cluster in the directory.
        cluster_id: u128,
        /// The peers that belong to another one.
        others: String,
    },
    /// This node bootstrapped a cluster although it was a member of an existing one.
    #[error(
        "this node bootstrapped a cluster of its own, but {caller} belongs to another cluster that has a member at this address. If this node lost its disk, start it once with --rejoin --join HOST:PORT, the peer address of a running member; its current data is moved to aside-TIME in data_dir. If the other cluster was discarded, stop its nodes and delete {marker}"
    )]
    Superseded {
        /// The file that blocks startup.
        marker: String,
        /// The name and IP address of the node that called.
        caller: String,
    },
    /// This node runs already, with the original of its data directory or a copy.
    #[error("data_dir {path}: refused by {by}: {refusal}")]
    Copy {
        /// The directory.
        path: String,
        /// The member that said so.
        by: String,
        /// What it said.
        refusal: Refusal,
    },
    /// The disk cannot be read or written.
    #[error("{0}")]
    Storage(std::io::Error),
    /// Something on disk is damaged; the text names the file and the place.
    #[error(
        "{0}; this node cannot prove its disk intact and does not start: start it once with --rejoin, and it keeps its data aside and gets all of it anew from the other nodes"
    )]
    Damaged(std::io::Error),
    /// A combination of timeouts that Raft cannot work with.
    #[error("raft timeouts: {0}")]
    Timeouts(#[from] openraft::ConfigError),
    /// A metric is registered twice.
    #[error("metrics: {0}")]
    Metrics(#[from] prometheus::Error),
    /// Raft did not start.
    #[error("raft: {0}")]
    Raft(String),
}

/// Why a write was not acknowledged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WriteError {
    /// There was no leader to send it to in time. It was not applied.
    #[error("no leader within {waited:?}")]
    NoLeader {
        /// How long this node tried.
        waited: Duration,
    },
    /// This node was removed from the cluster, for this reason it has no leader. It was not applied.
    #[error("this node is no member any more ({0}): ask another one")]
    Removed(String),
    /// The leader works on as many writes as it may. It was not applied.
    #[error("the leader has as many writes in flight as it may")]
    Overloaded,
    /// The replicated state does not permit the write. It was not applied.
    #[error(transparent)]
    Rejected(Rejection),
    /// The leader's disk is nearly full. It was not applied.
    #[error(
        "the leader's disk has {free_bytes} bytes left, less than storage.disk_free_min, {disk_free_min}"
    )]
    DiskLow {
        /// What is free, in bytes.
        free_bytes: u64,
        /// What must be, in bytes.
        disk_free_min: u64,
    },
    /// It has an idempotency key, and there is no room to keep its answer. It was not applied.
    #[error(
        "the idempotency table ({answers} responses) or this principal's share of it is full. Retry in {ends_in:.0?}, omit the key, or raise idempotency.bytes_max or .keys_max"
    )]
    AnswersFull {
        /// How many answers are kept.
        answers: u64,
        /// Until the oldest is forgotten.
        ends_in: Duration,
    },
    /// It was proposed, and what became of it is not known.
    #[error("the write was proposed, but its outcome is not known: {reason}")]
    OutcomeUnknown {
        /// What this node saw last.
        reason: String,
    },
    /// The command exceeds a limit, or not every member knows its operation. The text begins with the field. It was
    /// not applied.
    #[error("{0}")]
    Invalid(String),
}

/// Why a linearizable read was not answered.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// No leader confirmed a read index in time.
    #[error("no leader within {waited:?}")]
    NoLeader {
        /// How long this node tried.
        waited: Duration,
    },
    /// This node was removed from the cluster.
    #[error("this node is no member any more ({0}): ask another one")]
    Removed(String),
    /// This node did not get as far as the read wants in time.
    #[error("this node is at revision {applied}, and did not reach {wanted} in time")]
    Behind {
        /// The revision asked for.
        wanted: u64,
        /// What this node has.
        applied: u64,
    },
    /// This node's data differs from that of the majority.
    #[error("this node is out of service: {0}")]
    Quarantined(Difference),
}

/// Closing took too long. Nothing that was acknowledged is lost: it is in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the store did not close within {timeout:?}, it still waits for {waiting_for}: does the disk hang?")]
pub struct CloseError {
    pub(crate) waiting_for: &'static str,
    pub(crate) timeout: Duration,
}

/// Why there is no watcher.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WatchError {
    /// This node's history does not go back that far.
    #[error("{after} is older than this node's history; the oldest revision to resume after is {oldest}")]
    Compacted {
        /// The place asked for.
        after: EventId,
        /// The oldest revision that can be resumed after on this node.
        oldest: u64,
    },
    /// This node cannot serve reads.
    #[error(transparent)]
    Read(#[from] ReadError),
}

/// What it means that a small file beside log and state could not be read.
pub(crate) fn unreadable(error: std::io::Error) -> OpenError {
    match error.kind() {
        std::io::ErrorKind::InvalidData => OpenError::Damaged(error),
        _ => OpenError::Storage(error),
    }
}
