//! Operations that modify the store, their preconditions and their limits.

use std::fmt;
use std::num::NonZeroU64;
use std::ops::RangeInclusive;
use std::str::FromStr;

use bytes::Bytes;
use hearthdb_model::index::IndexDefinition;
use hearthdb_model::limits::IDEMPOTENCY_KEY_BYTES_MAX;
use serde::{Deserialize, Serialize};

use crate::command::index::IndexStep;
use crate::command::key::{Key, KeyRange};
use crate::command::query::{Comparison, KeyValue, Operand, RangeQuery};

/// Maximum size of a value in the log. It is the largest request that etcd recommends.
pub const LARGE_VALUE_BYTES_MAX: usize = 10 << 20;
/// Maximum size of a transaction's reply. It must fit in a peer frame.
pub const LARGE_TXN_READ_BYTES_MAX: u64 = 24 << 20;
/// Maximum age, in years.
pub const AGE_YEARS_MAX: u8 = 150;
/// Maximum number of a batch's operations that the HTTP API combines into one transaction.
/// The leader enforces only [`LARGE_TXN_TOTAL_OPS_MAX`].
pub const TXN_OPS_MAX: usize = 128;
/// Maximum number of conditions and operations of a transaction and all those within it, in the etcd API
/// and below feature level 12.
pub const TXN_TOTAL_OPS_MAX: usize = 4096;
/// The same from level 12 on: 10,000 reads and 10,000 writes, and room for what a commit adds to them.
pub const LARGE_TXN_TOTAL_OPS_MAX: usize = 20_480;
/// Maximum number of keys that one [`Op::Import`] puts and deletes.
pub const IMPORT_KEYS_MAX: usize = 1000;
/// Maximum imported revision or version. Later ones stay exact as JSON numbers.
pub const IMPORT_REVISION_MAX: u64 = 1 << 52;
/// Maximum total size of the values and entries that one transaction returns, at every feature
/// level.
pub const TXN_READ_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// Maximum total size of the values read by a transaction with an idempotency key, whose reply is
/// cached.
pub const CACHED_READ_BYTES_MAX: u64 = 16 * 1024;
/// Maximum number of sessions in a cluster.
pub const SESSIONS_MAX: u64 = 100_000;
/// Maximum number of replicated tokens in a cluster.
pub(crate) const TOKENS_MAX: usize = 1000;
/// Maximum number of keys in a prefix delete, or in all ranges of a transaction together. Either is
/// a single command, which blocks all later ones while it is applied.
pub const PREFIX_KEYS_MAX: usize = 100_000;
/// Maximum number of keys that one [`Op::Expire`] removes, which takes a few milliseconds to apply.
pub const EXPIRE_KEYS_MAX: u32 = 1000;
/// Session TTLs that the HTTP API allows, in milliseconds: one second to one day.
pub const SESSION_TTL_MS: RangeInclusive<u64> = 1000..=24 * 60 * 60 * 1000;
/// Maximum session TTL in the store, in milliseconds (285 years). It is etcd's limit for a lease.
pub const SESSION_TTL_MS_MAX: u64 = 9_000_000_000_000;
/// Maximum size of a session's metadata.
pub const SESSION_METADATA_BYTES_MAX: usize = 1024;
/// Maximum number of keys and lock queue entries per session. A single command removes all of them
/// when the session ends.
pub const SESSION_KEYS_MAX: usize = 100_000;
/// Maximum number of lock queue entries per session. One response lists all of them.
pub(crate) const SESSION_LOCKS_MAX: usize = 1000;
/// The latest time at which a key can expire, in the year 4199. Larger values in a record's expiry
/// field encode a session.
pub(crate) const EXPIRY_TIME_MS_MAX: NonZeroU64 = NonZeroU64::MIN.saturating_add((1 << 46) - 2);
/// The bit that is inverted to convert between a session ID and a record's expiry field.
pub(crate) const SESSION_FLAG: NonZeroU64 = NonZeroU64::MIN.saturating_add((1 << 63) - 1);
/// Maximum number of concurrent holders of a lock.
pub const LOCK_PERMITS_MAX: u32 = 1000;
/// Maximum number of waiters for a lock.
pub const LOCK_WAITERS_MAX: usize = 1000;
/// Maximum size of the value that a lock holder publishes.
pub const LOCK_VALUE_BYTES_MAX: usize = 4096;

/// Returns whether a session can have this ID. Invalid are 0 and, read as `i64`, the 2^46 lowest
/// values, whose encoding in a record is that of expiry times.
pub fn is_valid_session_id(id: u64) -> bool {
    id != 0 && id ^ SESSION_FLAG.get() > EXPIRY_TIME_MS_MAX.get()
}

/// An operation that modifies the store. The leader rejects operations that exceed a limit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Op {
    /// Sets `key` to `value`.
    Put {
        /// The key: 1..=`KEY_BYTES_MAX` bytes.
        key: Key,
        /// The value: up to `VALUE_BYTES_MAX` arbitrary bytes.
        value: Bytes,
        /// The media type that the client specified, or empty.
        content_type: String,
        /// When the key is removed.
        expiry: Expiry,
        /// Preconditions on the key, all of which must hold.
        only_if: Vec<Precondition>,
    },
    /// Removes `key`. A missing key is not an error.
    Delete {
        /// The key to remove.
        key: Key,
        /// Preconditions on the key, all of which must hold.
        only_if: Vec<Precondition>,
    },
    /// Appends `age` to the age list `name`.
    AgeAppend {
        /// The list name: 1..=`NAME_BYTES_MAX` bytes of UTF-8.
        name: String,
        /// The age: 0..=[`AGE_YEARS_MAX`] years.
        age: u8,
    },
    /// Removes the age list `name`.
    AgeDelete {
        /// The list name.
        name: String,
        /// Preconditions on the list, all of which must hold.
        only_if: Vec<Precondition>,
    },
    /// Removes every key that starts with `prefix`. Removes nothing if more than
    /// [`PREFIX_KEYS_MAX`] keys match.
    DeletePrefix {
        /// The prefix: 1..=`KEY_BYTES_MAX` bytes.
        prefix: Key,
    },
    /// Applies a transaction atomically.
    Txn(Txn),
    /// Removes expired keys. Only the leader submits this operation.
    Expire {
        /// Maximum number of keys to remove: at least 1.
        keys_max: u32,
    },
    /// Changes no key. The end of its entry is a common point at which the replicas compare their
    /// state. Clients cannot submit it.
    HashCheck,
    /// Opens a session.
    OpenSession {
        /// The ID that the client chose, which must be unused; see [`is_valid_session_id`]. By
        /// default, the ID is the revision of the command.
        id: Option<u64>,
        /// Time without a keepalive after which the session expires: 1 second to
        /// [`SESSION_TTL_MS_MAX`].
        ttl_ms: u64,
        /// Opaque metadata of up to [`SESSION_METADATA_BYTES_MAX`] bytes. Must be empty if `id` is
        /// set.
        metadata: Bytes,
    },
    /// Closes a session and removes its keys and lock queue entries.
    EndSession {
        /// The session ID.
        session: u64,
        /// Whether the session expired, as opposed to being closed on request.
        expired: bool,
    },
    /// Acquires a lock or joins its queue. If the session already has an entry, the entry is kept
    /// and its value is updated.
    AcquireLock {
        /// The lock name: 1..=`NAME_BYTES_MAX` bytes of UTF-8 without NUL.
        lock: String,
        /// The session ID.
        session: u64,
        /// Maximum number of concurrent holders. All entries in the lock's queue must use the same
        /// number.
        permits: u32,
        /// Value that the session publishes while it holds the lock, up to [`LOCK_VALUE_BYTES_MAX`]
        /// bytes.
        value: Bytes,
        /// Whether to join the queue if the lock is not available.
        wait: bool,
    },
    /// Releases a lock, or leaves its queue.
    ReleaseLock {
        /// The name of the lock.
        lock: String,
        /// The session ID.
        session: u64,
    },
    /// Leaves the queue of a lock. It never releases a granted lock.
    CancelWait {
        /// The name of the lock.
        lock: String,
        /// The session ID.
        session: u64,
        /// The revision of the [`Op::AcquireLock`] to cancel. A later request of the session is not
        /// affected.
        revision: u64,
    },
    /// Adds to an integer like [`TxnOp::Add`], with preconditions.
    Add {
        /// The key: 1..=`KEY_BYTES_MAX` bytes.
        key: Key,
        /// The amount to add.
        by: i64,
        /// Preconditions on the key, all of which must hold.
        only_if: Vec<Precondition>,
    },
    /// Creates an API token.
    CreateToken {
        /// A random identifier of 1..=`NAME_BYTES_MAX` bytes.
        id: String,
        /// The token name: 1..=`NAME_BYTES_MAX` bytes, unique among unexpired tokens.
        name: String,
        /// The validity period. Without it, the token is valid until it is revoked.
        ttl_ms: Option<NonZeroU64>,
        /// A JSON object with the fields of a [`Grant`](crate::command::principal::Grant) and the
        /// hash of the secret.
        data: Bytes,
    },
    /// Revokes an API token.
    RevokeToken {
        /// The name or the ID of the token.
        name_or_id: String,
    },
    /// Replaces the users and roles with the result of
    /// [`Accounts::encode`](crate::command::accounts::Accounts::encode). Fails with
    /// [`Reply::PreconditionFailed`](crate::command::reply::Reply::PreconditionFailed) unless their
    /// revision is the next one. Does not advance the store's revision.
    SetAccounts(Bytes),
    /// Stores the login token of a user, unless it has one or its password has changed. Does not
    /// advance the store's revision.
    CreateLogin {
        /// The name of the user.
        user: String,
        /// The [`User::password_id`](crate::command::accounts::User::password_id) that was verified.
        password_id: u64,
        /// Up to `NAME_BYTES_MAX` bytes, which the store does not interpret.
        data: Bytes,
    },
    /// Records the name of the cluster's application. Does not advance the store's revision. Only
    /// the leader submits this operation.
    SetApplication {
        /// The new name.
        name: String,
        /// The operation has no effect unless this is the recorded name.
        previous: Option<String>,
    },
    /// Discards the history before a revision. Does not advance the revision.
    Compact {
        /// The oldest revision that stays readable.
        revision: u64,
        /// An encoded summary of the deletions that are discarded, or empty. Only the leader's own
        /// compactions have one, and those that ended a migration from etcd up to release 0.6.0.
        deletions: Bytes,
    },
    /// Ends a session that was not renewed. Only the leader submits this operation.
    ExpireSession {
        /// The revision that opened the session. Its ID may belong to a newer session by now.
        created_revision: u64,
    },
    /// Atomically deletes and then sets up to [`IMPORT_KEYS_MAX`] keys from another store. Discards
    /// all history including these changes, which ends the open watches. Fails with
    /// [`Reply::SessionFailed`](crate::command::reply::Reply::SessionFailed) if a key cannot be
    /// attached.
    ///
    /// Only releases up to 0.6.0 propose this, during a migration from etcd. Their logs can hold it.
    Import {
        /// The store's revision ends above this one, and above that of every key.
        revision_min: u64,
        /// If the store's revision is above this one, the import fails with
        /// [`Reply::PreconditionFailed`](crate::command::reply::Reply::PreconditionFailed). This
        /// keeps a delayed attempt from overwriting later imports.
        revision_max: u64,
        /// The keys to set. They keep their revisions and versions.
        puts: Vec<KeyValue>,
        /// The keys to remove.
        deletes: Vec<Key>,
    },
    /// Declares an index. An existing one is built again if it is being dropped, or if its build
    /// has failed and the cause may be gone. Does not advance the store's revision.
    CreateIndex {
        /// The name of an [`IndexDefinition`].
        name: String,
    },
    /// Stops maintaining an index, and begins to free its memory. Does not advance the store's
    /// revision.
    DropIndex {
        /// The name of an [`IndexDefinition`].
        name: String,
    },
    /// Continues to build or drop an index. An outdated step fails with
    /// [`Reply::PreconditionFailed`](crate::command::reply::Reply::PreconditionFailed). Does not
    /// advance the store's revision. Only the leader submits this operation.
    AdvanceIndex {
        /// The internal name of an [`IndexDefinition`].
        name: String,
        /// The work to apply.
        step: IndexStep,
    },
    /// Suspends the automatic compaction by age, or resumes it. Does not advance the store's revision.
    HoldHistory {
        /// The time from now on for which the hold lasts, up to `TTL_MS_MAX`. 0 ends it.
        ttl_ms: u64,
    },
    /// Records the wall time; see [`WallClock`](crate::state::wall_clock::WallClock). Does not advance
    /// the store's revision. Only the leader submits this operation.
    SetWallClock {
        /// The wall time minus the cluster clock.
        offset_ms: i64,
        /// The cluster clock up to which the clocks had the previous offset, if they have jumped.
        jumped_after_ms: Option<u64>,
    },
}

/// When a key is removed after an [`Op::Put`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expiry {
    /// The key does not expire.
    Never,
    /// After this TTL, in milliseconds: up to `TTL_MS_MAX`.
    Ttl(NonZeroU64),
    /// When the session with this ID ends.
    Session(u64),
    /// The key keeps its expiry time or session. A missing key is created without either. No key is
    /// newly attached, so the session may have any owner.
    Keep,
}

impl Expiry {
    /// Returns the expiry for a session or else a TTL in milliseconds, if either is given.
    pub fn new(session: Option<u64>, ttl_ms: Option<NonZeroU64>) -> Self {
        session.map(Self::Session).or(ttl_ms.map(Self::Ttl)).unwrap_or(Self::Never)
    }

    /// Returns the TTL in milliseconds, if there is one.
    pub fn ttl_ms(self) -> Option<NonZeroU64> {
        match self {
            Self::Ttl(ttl_ms) => Some(ttl_ms),
            _ => None,
        }
    }
}

impl Op {
    /// Returns an [`Op::Put`] without a media type, expiry or preconditions.
    pub fn put(key: impl Into<Key>, value: impl Into<Bytes>) -> Self {
        Self::Put {
            key: key.into(),
            value: value.into(),
            content_type: String::new(),
            expiry: Expiry::Never,
            only_if: Vec::new(),
        }
    }

    /// Returns an [`Op::Delete`] without preconditions.
    pub fn delete(key: impl Into<Key>) -> Self {
        Self::Delete { key: key.into(), only_if: Vec::new() }
    }

    /// Returns an [`Op::Compact`] that ends every watch from before `revision`.
    pub fn compact(revision: u64) -> Self {
        Self::Compact { revision, deletions: Bytes::new() }
    }

    /// Returns an [`Op::AgeDelete`] without preconditions.
    pub fn age_delete(name: impl Into<String>) -> Self {
        Self::AgeDelete { name: name.into(), only_if: Vec::new() }
    }

    /// Returns an [`Op::OpenSession`] without metadata.
    pub fn open_session(id: Option<u64>, ttl_ms: u64) -> Self {
        Self::OpenSession { id, ttl_ms, metadata: Bytes::new() }
    }

    /// Returns an [`Op::EndSession`] that closes the session on request.
    pub fn end_session(session: u64) -> Self {
        Self::EndSession { session, expired: false }
    }

    /// Returns the keys that a put, delete, addition or transaction can change.
    pub fn written_keys(&self) -> Vec<KeyRange> {
        match self {
            Self::Put { key, .. } | Self::Delete { key, .. } | Self::Add { key, .. } => {
                vec![KeyRange::single(key.clone())]
            }
            Self::DeletePrefix { prefix } => vec![KeyRange::prefix(prefix.clone())],
            Self::Txn(txn) => txn.all_ops().into_iter().flat_map(TxnOp::written_keys).collect(),
            _ => Vec::new(),
        }
    }

    /// Returns the IDs of the sessions that the operation names, in either branch of a transaction.
    pub fn session_ids(&self) -> Vec<u64> {
        match self {
            Self::Put { expiry: Expiry::Session(session), .. }
            | Self::EndSession { session, .. }
            | Self::AcquireLock { session, .. }
            | Self::ReleaseLock { session, .. }
            | Self::CancelWait { session, .. } => vec![*session],
            Self::Txn(txn) => {
                let mut ids = Vec::new();
                txn.collect_session_ids(&mut ids);
                ids
            }
            Self::Import { puts, .. } => puts.iter().filter_map(|put| put.session).collect(),
            Self::Put { .. }
            | Self::Add { .. }
            | Self::Delete { .. }
            | Self::DeletePrefix { .. }
            | Self::AgeAppend { .. }
            | Self::AgeDelete { .. }
            | Self::Expire { .. }
            | Self::HashCheck
            | Self::OpenSession { .. }
            | Self::ExpireSession { .. }
            | Self::CreateToken { .. }
            | Self::RevokeToken { .. }
            | Self::SetAccounts(_)
            | Self::CreateLogin { .. }
            | Self::CreateIndex { .. }
            | Self::DropIndex { .. }
            | Self::AdvanceIndex { .. }
            | Self::SetApplication { .. }
            | Self::HoldHistory { .. }
            | Self::SetWallClock { .. }
            | Self::Compact { .. } => Vec::new(),
        }
    }
}

/// A condition that must hold before a key is written.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Precondition {
    /// The key exists.
    Exists,
    /// The key does not exist.
    Absent,
    /// The key exists, and its revision is one of these.
    Revisions(Vec<u64>),
    /// The key does not exist, or its revision is none of these.
    NotRevisions(Vec<u64>),
    /// A lock is held with this fencing token. Independent of the key.
    LockHeld {
        /// The lock name.
        lock: String,
        /// The fencing token that the holder received.
        token: u64,
    },
}

impl Precondition {
    /// Evaluates the condition for a key at revision `current`, or `None` if the key does not
    /// exist. `is_held` reports whether a lock is held with a token.
    pub fn holds(&self, current: Option<u64>, is_held: impl Fn(&str, u64) -> bool) -> bool {
        match self {
            Self::Exists => current.is_some(),
            Self::Absent => current.is_none(),
            Self::Revisions(expected) => {
                current.is_some_and(|revision| expected.contains(&revision))
            }
            Self::NotRevisions(excluded) => {
                current.is_none_or(|revision| !excluded.contains(&revision))
            }
            Self::LockHeld { lock, token } => is_held(lock, *token),
        }
    }
}

/// A transaction: operations that are applied atomically.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Txn {
    /// Conditions that select the branch.
    pub conditions: Vec<Condition>,
    /// Operations applied if all conditions hold.
    pub then: Vec<TxnOp>,
    /// Operations applied otherwise.
    pub or_else: Vec<TxnOp>,
}

impl Txn {
    /// Returns whether no branch at any level changes a key.
    pub fn is_read_only(&self) -> bool {
        !self.then.iter().chain(&self.or_else).any(TxnOp::is_write)
    }

    /// Returns `then` if the conditions held, and `or_else` otherwise.
    pub(crate) fn branch(&self, succeeded: bool) -> &[TxnOp] {
        if succeeded { &self.then } else { &self.or_else }
    }

    /// Returns the operations of all branches at all levels, other than transactions.
    pub fn all_ops(&self) -> Vec<&TxnOp> {
        let mut ops = Vec::new();
        for op in self.then.iter().chain(&self.or_else) {
            match op {
                TxnOp::Txn(nested) => ops.extend(nested.all_ops()),
                _ => ops.push(op),
            }
        }
        ops
    }

    /// Appends the sessions that any branch names.
    fn collect_session_ids(&self, out: &mut Vec<u64>) {
        for op in self.then.iter().chain(&self.or_else) {
            match op {
                TxnOp::Txn(nested) => nested.collect_session_ids(out),
                _ => out.extend(op.session()),
            }
        }
    }

    /// Appends the ranges whose values are compared or kept, and those whose values are returned if
    /// `is_reply_cached`.
    pub(super) fn collect_deciding_ranges(&self, is_reply_cached: bool, out: &mut Vec<KeyRange>) {
        for condition in &self.conditions {
            match &condition.predicate {
                Predicate::Value(_)
                | Predicate::Compare(Comparison { operand: Operand::Value(_), .. }) => {
                    out.push(condition.range());
                }
                Predicate::Precondition(_)
                | Predicate::Version(_)
                | Predicate::Compare(_)
                | Predicate::Unchanged { .. }
                | Predicate::IndexUnchanged { .. } => {}
            }
        }
        for op in self.then.iter().chain(&self.or_else) {
            match op {
                TxnOp::Txn(txn) => txn.collect_deciding_ranges(is_reply_cached, out),
                TxnOp::Set { key, value: None, .. } => out.push(KeyRange::single(key)),
                _ if !is_reply_cached => {}
                TxnOp::Get { key } | TxnOp::Set { key, return_previous: true, .. } => {
                    out.push(KeyRange::single(key))
                }
                TxnOp::DeleteRange { range, return_previous: true }
                | TxnOp::Range(RangeQuery { range, keys_only: false, .. }) => {
                    out.push(range.clone())
                }
                _ => {}
            }
        }
    }
}

/// A condition of a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Condition {
    /// The key: 1..=`KEY_BYTES_MAX` bytes. For a predicate on a range, its start.
    pub key: Key,
    /// The predicate that the key must satisfy.
    pub predicate: Predicate,
}

impl Condition {
    /// Returns the keys that the condition reads. A range of an index may have any row of its table.
    pub fn range(&self) -> KeyRange {
        match &self.predicate {
            Predicate::Compare(Comparison { end, .. }) | Predicate::Unchanged { end, .. } => {
                KeyRange { start: self.key.clone(), end: end.clone() }
            }
            Predicate::IndexUnchanged { index, .. } => IndexDefinition::from_internal_name(index)
                .map_or_else(|_| KeyRange::all(), |index| KeyRange::prefix(index.prefix())),
            Predicate::Precondition(_) | Predicate::Value(_) | Predicate::Version(_) => {
                KeyRange::single(&self.key)
            }
        }
    }
}

/// Predicate of a [`Condition`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Predicate {
    /// A precondition on the key's existence or revision.
    Precondition(Precondition),
    /// The key exists and has this value.
    Value(Bytes),
    /// The key has this version. A key that does not exist has version 0.
    Version(u64),
    /// A comparison holds for every key of a range.
    Compare(Comparison),
    /// A range has the same keys and records as when it was read. Needs feature level 10.
    Unchanged {
        /// The first key after the range, or `None` if it has no upper bound.
        end: Option<Key>,
        /// The revision that was read. The predicate is false for a compacted or future one.
        revision: u64,
        /// The number of keys in the range at that revision, without internal ones.
        count: u64,
    },
    /// An index is ready, and a range of its positions has the same rows and records as when it was
    /// read. Needs feature level 10.
    IndexUnchanged {
        /// The name of the index.
        index: String,
        /// The first position after the range, or `None` if it has no upper bound.
        end: Option<Key>,
        /// The revision that was read. The predicate is false for a compacted or future one.
        revision: u64,
        /// The number of rows in the range at that revision.
        count: u64,
    },
}

/// An operation within a transaction. It sees the effects of the preceding operations.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TxnOp {
    /// Sets a key.
    Put {
        /// The key to set.
        key: Key,
        /// The new value.
        value: Bytes,
        /// The media type, or empty.
        content_type: String,
        /// The TTL, in milliseconds.
        ttl_ms: Option<NonZeroU64>,
        /// The session to attach the key to. Cannot be combined with `ttl_ms`.
        session: Option<u64>,
    },
    /// Sets a key like [`Expiry::Keep`], with the result of a put. Needs feature level 10.
    PutKeepingExpiry {
        /// The key to set.
        key: Key,
        /// The new value.
        value: Bytes,
        /// The media type, or empty.
        content_type: String,
    },
    /// Removes a key. A missing key is not an error.
    Delete {
        /// The key to remove.
        key: Key,
    },
    /// Reads a key.
    Get {
        /// The key to read.
        key: Key,
    },
    /// Adds to the decimal integer stored in a key, treating a missing key as 0. Preserves the
    /// key's TTL.
    Add {
        /// The key to update.
        key: Key,
        /// The amount to add.
        by: i64,
        /// The TTL and the bounds.
        options: AddOptions,
    },
    /// Sets the value and the session of a key. A key that keeps either must exist at this operation and,
    /// unless it gets a TTL, before the transaction.
    Set {
        /// The key to set.
        key: Key,
        /// The new value, which has no media type. `None` keeps the value and its media type.
        value: Option<Bytes>,
        /// The session to attach the key to.
        session: Attachment,
        /// Whether to return the replaced entry.
        return_previous: bool,
    },
    /// Removes the keys in a range.
    DeleteRange {
        /// The keys to remove. Each bound has up to `KEY_BYTES_MAX` + 1 bytes.
        range: KeyRange,
        /// Whether to return the removed entries.
        return_previous: bool,
    },
    /// Reads the keys in a range, whose bounds have up to `KEY_BYTES_MAX` + 1 bytes.
    Range(RangeQuery),
    /// Applies a transaction, whose conditions see the state before the outermost transaction. See
    /// [`TXN_DEPTH_MAX`](crate::command::nesting::TXN_DEPTH_MAX).
    Txn(Txn),
}

impl TxnOp {
    /// Returns whether the operation can change a key.
    pub fn is_write(&self) -> bool {
        match self {
            Self::Put { .. } | Self::PutKeepingExpiry { .. } => true,
            Self::Set { .. } | Self::Add { .. } => true,
            Self::Delete { .. } | Self::DeleteRange { .. } => true,
            Self::Get { .. } | Self::Range(_) => false,
            Self::Txn(txn) => !txn.is_read_only(),
        }
    }

    /// Returns the keys that the operation can change.
    pub fn written_keys(&self) -> Vec<KeyRange> {
        match self {
            Self::Put { key, .. }
            | Self::PutKeepingExpiry { key, .. }
            | Self::Set { key, .. }
            | Self::Add { key, .. }
            | Self::Delete { key } => vec![KeyRange::single(key.clone())],
            Self::DeleteRange { range, .. } => vec![range.clone()],
            Self::Get { .. } | Self::Range(_) => Vec::new(),
            Self::Txn(txn) => txn.all_ops().into_iter().flat_map(Self::written_keys).collect(),
        }
    }

    /// Returns the session that the operation attaches its key to.
    fn session(&self) -> Option<u64> {
        match *self {
            Self::Put { session, .. } => session,
            Self::Set { session: Attachment::Session(session), .. } => Some(session),
            _ => None,
        }
    }
}

/// The TTL and the bounds of a [`TxnOp::Add`]. The layout is frozen.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddOptions {
    /// The TTL of a key that the operation creates, in milliseconds.
    pub ttl_ms: Option<NonZeroU64>,
    /// A decrement fails if the sum would be less than this.
    pub min: Option<i64>,
    /// An increment fails if the sum would be greater than this.
    pub max: Option<i64>,
}

/// The session of a key after a [`TxnOp::Set`]. The layout is frozen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Attachment {
    /// The key has no session and no TTL.
    Detached,
    /// The key is attached to the session with this ID.
    Session(u64),
    /// The key keeps its session or TTL.
    Unchanged,
    /// The key expires after this many milliseconds.
    Ttl(NonZeroU64),
}

/// Client-chosen identifier of a write, which is applied only once no matter how often it is
/// retried.
///
/// A *sequenced key* is `~SEQUENCE~NUMBER`, with 32 and 16 lowercase hexadecimal digits. From
/// feature level 10, it supersedes the lower numbers of its sequence.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IdempotencyKey(String);

impl IdempotencyKey {
    /// Returns the key as the client sent it.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the key in the idempotency table, where each principal has its own namespace.
    pub(crate) fn scoped_to(&self, principal: Option<&str>) -> String {
        principal.map_or_else(|| self.0.clone(), |name| format!("{name} {}", self.0))
    }

    /// Splits the result of [`Self::scoped_to`] into the principal, which may be empty, and the
    /// key.
    pub fn split_scope(scoped: &str) -> (&str, &str) {
        // Keys contain no spaces.
        scoped.rsplit_once(' ').unwrap_or(("", scoped))
    }

    /// Returns the result of [`Self::scoped_to`] without its number, if the key is sequenced.
    pub(crate) fn sequence_of(scoped: &str) -> Option<&str> {
        let (rest, number) = scoped.as_bytes().split_last_chunk::<17>()?;
        let (scope, sequence) = rest.split_last_chunk::<33>()?;
        (matches!(scope, [] | [.., b' ']) && is_hex_part(sequence, 32) && is_hex_part(number, 16))
            .then(|| &scoped[..rest.len()])
    }
}

/// Returns whether `part` is a tilde and `digits` lowercase hexadecimal digits.
pub(crate) fn is_hex_part(part: &[u8], digits: usize) -> bool {
    // Counting needs no branches, which random digits would make unpredictable.
    let found = part.iter().filter(|it| it.is_ascii_digit() | (b'a'..=b'f').contains(it)).count();
    part.len() == 1 + digits && part[0] == b'~' && found == digits
}

impl FromStr for IdempotencyKey {
    type Err = String;

    /// # Errors
    /// Returns a message that names the limit unless `text` is 1 to 128 bytes of visible ASCII.
    fn from_str(text: &str) -> Result<Self, String> {
        if !(1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&text.len()) {
            return Err(format!("{} bytes; must be 1 to {IDEMPOTENCY_KEY_BYTES_MAX}", text.len()));
        }
        if !text.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err("only visible ASCII characters are allowed, without spaces".to_owned());
        }
        Ok(Self(text.to_owned()))
    }
}

impl fmt::Display for IdempotencyKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Data with which the state machine deduplicates a write.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Idempotency {
    /// The result of [`IdempotencyKey::scoped_to`].
    pub key: String,
    /// Hash of the operation, used to detect reuse of the key for a different operation.
    pub fingerprint: u128,
    /// Time for which the response is cached. It is part of the command, because node settings may
    /// differ and must not affect the replicated state.
    pub window_ms: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validates_idempotency_keys() {
        let longest = "k".repeat(128);
        for good in ["a", "7a1c-", "!~\"", &longest] {
            assert_eq!(good.parse::<IdempotencyKey>().unwrap().as_str(), good);
        }
        for (bad, message) in [
            (String::new(), "0 bytes; must be 1 to 128"),
            ("k".repeat(129), "129 bytes; must be 1 to 128"),
            ("a b".into(), "visible ASCII"),
            ("ключ".into(), "visible ASCII"),
            ("a\n".into(), "visible ASCII"),
        ] {
            let error = bad.parse::<IdempotencyKey>().unwrap_err();
            assert!(error.contains(message), "{bad:?}: {error}");
        }
    }
}
