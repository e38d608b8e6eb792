//! The results of the reads and writes that a follower forwards to the leader.

use hearthdb_state::command::reply::Reply;
use hearthdb_state::types::write_outcome::{CommittedWrite, ProposeError};
use serde::{Deserialize, Serialize};

/// The field with which [`ProposeError::Unreadable`] is sent as [`WriteRejectionV1::Invalid`], which
/// every protocol version understands.
const UNREADABLE_FIELD: &str = "stored value";

/// The reason why a read index request failed.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum ReadRejectionV1 {
    /// The node is not the leader. Contains the leader's ID if known.
    NotLeader(Option<u64>),
    /// The leader could not reach a quorum in time.
    NoQuorum,
}

/// The result of an applied write.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct WriteOutcomeV1 {
    pub(crate) revision: u64,
    pub(crate) reply: Reply,
    /// Whether the write had already been applied under the same idempotency key.
    pub(crate) replayed: bool,
}

/// The reason why a forwarded write was not acknowledged.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum WriteRejectionV1 {
    /// Not proposed: the node is not the leader. Contains the leader's ID if known.
    NotLeader(Option<u64>),
    /// Not proposed: the data limit has been reached.
    StorageFull {
        /// The limit, in bytes.
        data_bytes_max: u64,
    },
    /// Not proposed: too many writes are pending.
    Overloaded,
    /// Proposed, but it is unknown whether the write was or will be applied.
    OutcomeUnknown(String),
    /// Not proposed: no quorum has enough disk space.
    DiskLow {
        /// Free space, in bytes.
        free_bytes: u64,
        /// Minimum required free space, in bytes.
        free_min: u64,
    },
    /// Not proposed: the idempotency table is full.
    IdempotencyTableFull {
        /// Number of cached responses.
        cached_responses: u64,
        /// Milliseconds until the oldest cached response expires.
        expires_in_ms: u64,
    },
    /// Not proposed: the members cannot apply the write, or it exceeds a limit.
    Invalid {
        /// The invalid field, such as `then[3].key`.
        field: String,
        /// Description of the problem, including any limit.
        reason: String,
    },
    /// Not proposed: the memory quota has been reached.
    MemoryFull {
        /// The limit, in bytes.
        memory_bytes_max: u64,
    },
}

impl From<CommittedWrite> for WriteOutcomeV1 {
    fn from(CommittedWrite { revision, reply, replayed }: CommittedWrite) -> Self {
        Self { revision, reply, replayed }
    }
}

impl From<WriteOutcomeV1> for CommittedWrite {
    fn from(WriteOutcomeV1 { revision, reply, replayed }: WriteOutcomeV1) -> Self {
        Self { revision, reply, replayed }
    }
}

impl From<ProposeError> for WriteRejectionV1 {
    fn from(rejection: ProposeError) -> Self {
        match rejection {
            ProposeError::NotLeader(leader) => Self::NotLeader(leader),
            ProposeError::StorageFull { data_bytes_max } => Self::StorageFull { data_bytes_max },
            ProposeError::MemoryFull { memory_bytes_max } => Self::MemoryFull { memory_bytes_max },
            ProposeError::Overloaded => Self::Overloaded,
            ProposeError::OutcomeUnknown(reason) => Self::OutcomeUnknown(reason),
            ProposeError::LowDiskSpace { free_bytes, free_min } => {
                Self::DiskLow { free_bytes, free_min }
            }
            ProposeError::IdempotencyTableFull { cached_responses, expires_in_ms } => {
                Self::IdempotencyTableFull { cached_responses, expires_in_ms }
            }
            ProposeError::Unreadable(reason) => {
                Self::Invalid { field: UNREADABLE_FIELD.to_owned(), reason }
            }
            ProposeError::Invalid { field, reason } => Self::Invalid { field, reason },
        }
    }
}

impl From<WriteRejectionV1> for ProposeError {
    fn from(rejection: WriteRejectionV1) -> Self {
        match rejection {
            WriteRejectionV1::NotLeader(leader) => Self::NotLeader(leader),
            WriteRejectionV1::StorageFull { data_bytes_max } => {
                Self::StorageFull { data_bytes_max }
            }
            WriteRejectionV1::MemoryFull { memory_bytes_max } => {
                Self::MemoryFull { memory_bytes_max }
            }
            WriteRejectionV1::Overloaded => Self::Overloaded,
            WriteRejectionV1::OutcomeUnknown(reason) => Self::OutcomeUnknown(reason),
            WriteRejectionV1::DiskLow { free_bytes, free_min } => {
                Self::LowDiskSpace { free_bytes, free_min }
            }
            WriteRejectionV1::IdempotencyTableFull { cached_responses, expires_in_ms } => {
                Self::IdempotencyTableFull { cached_responses, expires_in_ms }
            }
            WriteRejectionV1::Invalid { field, reason } if field == UNREADABLE_FIELD => {
                Self::Unreadable(reason)
            }
            WriteRejectionV1::Invalid { field, reason } => Self::Invalid { field, reason },
        }
    }
}
