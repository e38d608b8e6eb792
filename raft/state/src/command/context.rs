//! The principal and preconditions of a write. They are part of the command, so that every replica
//! evaluates them against the state that the write is applied to.

use serde::{Deserialize, Serialize};

use crate::command::op::TXN_READ_BYTES_MAX;
use crate::command::principal::Submitter;

/// Maximum number of fences on one write.
pub const FENCES_MAX: usize = 8;

/// The part of a write that is independent of its operation. The default is an unconditional write
/// without a principal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriteContext {
    /// The principal. See `RaftStore::submitter`.
    pub submitter: Submitter,
    /// The locks that must be held, at most [`FENCES_MAX`].
    pub fences: Vec<Fence>,
    /// Whether an idempotent write is the same write under other fences. Only the encoder uses this.
    #[serde(skip)]
    pub are_fences_implicit: bool,
    /// Maximum total size of the values that a transaction reads, up to
    /// `LARGE_TXN_READ_BYTES_MAX`.
    pub read_bytes_max: u64,
    /// Whether the write belongs to a bulk request. Nodes pace bulk requests while they apply other
    /// writes.
    pub bulk: bool,
}

impl Default for WriteContext {
    fn default() -> Self {
        Self {
            submitter: Submitter::Unnamed,
            fences: Vec::new(),
            are_fences_implicit: false,
            read_bytes_max: TXN_READ_BYTES_MAX,
            bulk: false,
        }
    }
}

impl WriteContext {
    /// Lets a compaction discard history that is held. Only the leader reads this mark. It is a limit of 0
    /// on reads, which no compaction makes, because the layout of the envelope is frozen.
    pub fn override_hold(&mut self) {
        self.read_bytes_max = 0;
    }

    /// Returns whether a compaction has the mark of [`WriteContext::override_hold`].
    pub fn overrides_hold(&self) -> bool {
        self.read_bytes_max == 0
    }
}

/// The condition that a lock is held with a given fencing token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fence {
    /// The name of the lock.
    pub lock: String,
    /// The fencing token that the holder received.
    pub token: u64,
}

/// Returns the part of a shared budget that one principal may use: three quarters, but at least 1.
///
/// A lone principal keeps most of the capacity, and a faulty one cannot exhaust it.
pub const fn principal_share(capacity: u64) -> u64 {
    if capacity <= 1 { capacity } else { capacity - capacity.div_ceil(4) }
}
