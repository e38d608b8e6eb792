//! Results of applying commands.
//!
//! These layouts are stored on disk and in snapshots, and sent on the wire. They may only be
//! extended, by appending variants. New fields need a new variant.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::command::index::IndexViolation;
use crate::command::nesting;
use crate::command::query::{KeyValue, RangeResult};

/// Result of applying a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The entry carried no command.
    Nothing,
    /// A key was set, or an age was appended.
    Written {
        /// Whether the key or age list was newly created.
        created: bool,
    },
    /// Result of a delete.
    Deleted {
        /// Whether the target existed.
        existed: bool,
    },
    /// Result of a prefix delete.
    PrefixDeleted {
        /// Number of keys deleted.
        keys: u64,
    },
    /// The prefix matches more keys than one command may delete. Nothing was changed.
    PrefixTooLarge {
        /// Maximum number of keys.
        keys_max: u64,
    },
    /// A condition did not hold. Nothing was changed.
    PreconditionFailed {
        /// The revision of the key, or `None` if it does not exist. For an import, the revision of
        /// the store.
        current: Option<u64>,
    },
    /// Result of a transaction.
    Txn(Box<TxnReply>),
    /// An operation in a transaction failed. Nothing was changed.
    TxnFailed {
        /// Whether the conditions held, meaning that the operation is in `then`.
        succeeded: bool,
        /// Zero-based index of the operation, or of the nested transaction that contains it. It is
        /// 0 if evaluating a condition exceeded a limit.
        operation: u32,
        /// Cause of the failure.
        reason: TxnError,
    },
    /// Expired keys were removed.
    Expired {
        /// Number of keys removed.
        keys: u64,
    },
    /// The idempotency key was already used for a different write, or a later key of its sequence
    /// has superseded it. This command changed nothing.
    KeyReused,
    /// The session has an entry in the queue of a lock.
    Lock {
        /// The fencing token: the revision at which the entry was created.
        token: u64,
        /// Whether the session holds the lock. Otherwise it is waiting.
        granted: bool,
    },
    /// A session or lock operation failed. Nothing was changed.
    SessionFailed(SessionError),
    /// The result of an addition.
    Added(i64),
    /// The command had no effect. This reply is not cached under an idempotency key, and callers of
    /// the store receive it as an error.
    Rejected(Rejection),
    /// Result of a compaction.
    Compacted {
        /// The oldest readable revision. It exceeds the requested one if an earlier compaction went
        /// further.
        revision: u64,
    },
    /// A hash check was started.
    HashCheck {
        /// The log index of the entry after which every replica hashes its state.
        log_index: u64,
    },
    /// An index refused the command. Nothing was changed. Callers of the store receive this as an
    /// error, but unlike a rejection it is cached under an idempotency key.
    IndexViolated(Box<IndexViolation>),
}

/// The reason why the state machine rejected a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Rejection {
    /// The principal's token no longer exists.
    #[error("the token was revoked. Request a new one from an administrator")]
    TokenRevoked,
    /// The principal's token has expired.
    #[error("the token has expired. Request a new one from an administrator")]
    TokenExpired,
    /// The session with this ID has contents that the principal may not access, or is empty and
    /// has another owner.
    #[error(
        "session: {0} belongs to another principal, or has keys or locks that yours may not \
         access. Open your own session"
    )]
    ForeignSession(u64),
    /// The write would exceed this data quota, in bytes.
    #[error(
        "the write would exceed storage.data_bytes_max ({0} bytes). Delete data or raise the limit"
    )]
    QuotaExceeded(u64),
    /// The cluster or the principal has reached this number of sessions.
    #[error("the limit of {0} sessions has been reached. Close unused sessions or let them expire")]
    TooManySessions(u64),
    /// The cluster has reached this number of valid tokens.
    #[error("the limit of {0} tokens has been reached. Revoke unused tokens")]
    TooManyTokens(u64),
    /// A valid token has the requested name.
    #[error("name: another token has this name. Revoke it or choose another name")]
    TokenNameTaken,
    /// The revision to compact to does not exist yet.
    #[error("revision: {requested} is in the future. Use a revision up to {current}")]
    FutureRevision {
        /// The requested revision.
        requested: u64,
        /// The store's revision.
        current: u64,
    },
    /// The client has lost access since its request was authorized.
    #[error("the client's password or permissions have changed. Authenticate again")]
    AccessChanged,
    /// No role of the principal allows the operation.
    #[error("no role of the client permits this operation. Ask an administrator for access")]
    Forbidden,
    /// The command involves the lock or the session of a singleton or a queue.
    #[error(
        "the lock or session is reserved for a singleton or queue of the application. Use another one"
    )]
    ReservedForJob,
}

/// Reason why a session or lock operation failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionError {
    /// The session has ended or never existed.
    NoSession,
    /// The session has reached its limit of keys and lock queue entries.
    SessionFull {
        /// Maximum number of keys and lock queue entries.
        keys_max: u64,
    },
    /// Other sessions hold the lock, and the request chose not to wait.
    LockTaken,
    /// The lock is in use with a different number of permits.
    PermitsMismatch {
        /// The lock's current number of permits.
        permits: u32,
    },
    /// The lock's wait queue is full.
    TooManyWaiters {
        /// Maximum number of waiters.
        queue_max: u64,
    },
    /// The lock is not held with the write's fencing token.
    NotHeld,
    /// A session with the requested ID exists.
    IdTaken,
}

/// Result of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnReply {
    /// Whether the conditions held, so that `then` was applied.
    pub succeeded: bool,
    /// The result of each operation, in order.
    pub results: Vec<TxnResult>,
}

/// Result of one operation in a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TxnResult {
    /// Result of a put.
    Put {
        /// Whether the key was newly created.
        created: bool,
    },
    /// Result of a delete.
    Deleted {
        /// Whether the key existed.
        existed: bool,
    },
    /// Result of a get, or `None` if the key does not exist.
    Get(Option<TxnValue>),
    /// Result of an addition: the new value.
    Added(i64),
    /// Result of a set.
    Set {
        /// The replaced entry, if it existed and was requested.
        previous: Option<KeyValue>,
    },
    /// Result of a range delete.
    RangeDeleted {
        /// Number of keys deleted.
        keys: u64,
        /// The deleted entries in key order, if they were requested.
        previous: Vec<KeyValue>,
    },
    /// Result of a query of the current state.
    Range(RangeResult),
    /// Result of a nested transaction.
    Txn(#[serde(deserialize_with = "nesting::deserialize")] TxnReply),
    /// The revision of a query is readable. Use `RaftStore::query` to read it,
    /// which does not delay other commands.
    PastRange,
}

/// Value and metadata of a key that a transaction read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnValue {
    /// The value.
    pub value: Bytes,
    /// The media type, or empty if none was specified.
    pub content_type: String,
    /// The revision that last wrote the key.
    pub revision: u64,
    /// The revision that created the key.
    pub created_revision: u64,
    /// Remaining TTL in milliseconds, as of the transaction's clock.
    pub expires_in_ms: Option<u64>,
    /// Number of times the key was written since it was created, starting at 1.
    pub version: u64,
}

/// Reason why an operation in a transaction failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TxnError {
    /// The value to add to is not a 64-bit decimal integer.
    NotAnInteger,
    /// The sum does not fit in 64 bits.
    Overflow,
    /// The values read exceed the response size limit, or the limit on reads from disk.
    ResultTooLarge {
        /// Maximum total size of the values.
        bytes_max: u64,
    },
    /// A key could not be attached to the session with this ID.
    Session(u64, SessionError),
    /// A set keeps the value or the session of a key that does not exist.
    KeyNotFound,
    /// The revision of a query is below
    /// [`State::oldest_complete_revision`](crate::state::contents::State::oldest_complete_revision).
    Compacted,
    /// The revision of a query does not exist yet.
    FutureRevision,
    /// The ranges of the transaction contain too many keys in total.
    TooManyKeys {
        /// Maximum number of keys.
        keys_max: u64,
    },
    /// An addition would cross one of its bounds.
    OutOfBounds {
        /// The current value.
        value: i64,
        /// The bound.
        bound: i64,
        /// Time until the key expires, if it exists and has a TTL.
        expires_in_ms: Option<u64>,
    },
}
