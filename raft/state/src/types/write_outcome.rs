//! Result of a write.

use crate::command::check::InvalidCommand;
use crate::command::reply::Reply;

/// An acknowledged write: persisted on a majority and applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommittedWrite {
    /// The revision after the write. A write that changes nothing reports the current revision, so
    /// several writes can share one.
    pub revision: u64,
    /// The state machine's reply.
    pub reply: Reply,
    /// Whether the write was already applied under the same idempotency key. If so, `revision` and
    /// `reply` are those of the original.
    pub replayed: bool,
}

/// Reason why a leader did not apply a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProposeError {
    /// Not proposed: this node is not the leader. Contains the leader's ID, if known.
    NotLeader(Option<u64>),
    /// Not proposed: the data quota has been reached.
    StorageFull {
        /// The limit, in bytes.
        data_bytes_max: u64,
    },
    /// Not proposed: the memory quota has been reached.
    MemoryFull {
        /// The limit, in bytes.
        memory_bytes_max: u64,
    },
    /// Not proposed: too many writes are pending.
    Overloaded,
    /// Proposed, but it is unknown whether the command was or will be applied.
    OutcomeUnknown(String),
    /// Not proposed: no quorum has enough disk space.
    LowDiskSpace {
        /// Free space, in bytes.
        free_bytes: u64,
        /// Required free space, in bytes.
        free_min: u64,
    },
    /// Not proposed: the idempotency table is full.
    IdempotencyTableFull {
        /// Number of cached responses.
        cached_responses: u64,
        /// Milliseconds until the oldest cached response expires.
        expires_in_ms: u64,
    },
    /// Not proposed: no member could read a value that decides the command.
    Unreadable(String),
    /// Not proposed: the members cannot apply the command, or it exceeds a limit.
    Invalid {
        /// Path of the invalid field, such as `then[3].key`.
        field: String,
        /// Description of the problem, including the limit.
        reason: String,
    },
}

impl From<InvalidCommand> for ProposeError {
    fn from(InvalidCommand { field, reason }: InvalidCommand) -> Self {
        Self::Invalid { field, reason }
    }
}

/// Result of proposing a command. Every error except `OutcomeUnknown` means that it was not
/// proposed.
pub type ProposeResult = Result<CommittedWrite, ProposeError>;
