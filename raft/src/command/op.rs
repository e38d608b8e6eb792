//! The operations that change the store, and what must hold before they do.

use std::fmt;
use std::num::NonZeroU64;
use std::ops::RangeInclusive;
use std::str::FromStr;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

/// Bytes of a key, and of a prefix of keys.
pub const KEY_BYTES_MAX: usize = 1024;
/// What keys begin with that are the store's own, such as those of tokens. They are written and kept as all others are.
/// Watchers are not told of them, and whoever lets clients name keys must refuse them.
pub const OWN_KEYS: &str = "\u{0}hearth/";
/// Bytes of a value.
pub const VALUE_BYTES_MAX: usize = 1024 * 1024;
/// Bytes of a media type.
pub const CONTENT_TYPE_BYTES_MAX: usize = 256;
/// Bytes of a name.
pub const NAME_BYTES_MAX: usize = 256;
/// The highest age, in years.
pub const AGE_YEARS_MAX: u8 = 150;
/// The longest time to live, in milliseconds: 100 years. Also of the answer to an idempotency key.
pub const TTL_MS_MAX: u64 = 100 * 366 * 24 * 60 * 60 * 1000;
/// Operations of one transaction, both branches together, and conditions of one.
pub const TXN_OPS_MAX: usize = 128;
/// Maximum total size of the values that one transaction reads.
pub const TXN_READ_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// The same limit for a transaction with an idempotency key, whose reply is cached.
pub const CACHED_READ_BYTES_MAX: u64 = 16 * 1024;
/// Maximum number of sessions in a cluster.
pub(crate) const SESSIONS_MAX: u64 = 100_000;
/// Maximum number of replicated tokens in a cluster.
pub(crate) const TOKENS_MAX: usize = 1000;
/// Keys that one prefix delete removes at most: it is one command, and everything behind it waits
/// until it is applied.
pub const PREFIX_KEYS_MAX: usize = 100_000;
/// Keys that one [`Op::Expire`] removes at most: a few milliseconds of applying.
pub(crate) const EXPIRE_KEYS_MAX: u32 = 1000;
/// Times to live of sessions, in milliseconds: a second to a day.
pub const SESSION_TTL_MS: RangeInclusive<u64> = 1000..=24 * 60 * 60 * 1000;
/// Bytes that are kept about a session.
pub const SESSION_ABOUT_BYTES_MAX: usize = 1024;
/// Keys and places at locks that one session has at most: they go with it in one command.
pub const SESSION_KEYS_MAX: usize = 1000;
/// How many may hold one lock at once.
pub const LOCK_PERMITS_MAX: u32 = 1000;
/// How many may wait for one lock.
pub const LOCK_WAITING_MAX: usize = 1000;
/// Bytes of what the holder of a lock announces.
pub const LOCK_VALUE_BYTES_MAX: usize = 4096;
/// Bytes of an idempotency key.
pub const IDEMPOTENCY_KEY_BYTES_MAX: usize = 128;

/// An operation that changes the store. The leader refuses what is beyond a limit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Op {
    /// Sets `key` to `value`, whatever was there, for good.
    Put {
        /// 1..=[`KEY_BYTES_MAX`] bytes of UTF-8. Up to 23 bytes take no memory of their own.
        key: SmolStr,
        /// 0..=[`VALUE_BYTES_MAX`] of any bytes.
        value: Bytes,
        /// The media type the client gave; empty when it gave none.
        content_type: String,
    },
    /// Removes `key`; no error when it is not there.
    Delete {
        /// As in [`Op::Put`].
        key: SmolStr,
    },
    /// Appends `age` to the list of `name`.
    AgeAppend {
        /// 1..=[`NAME_BYTES_MAX`] bytes of UTF-8.
        name: String,
        /// 0..=[`AGE_YEARS_MAX`] years.
        age: u8,
    },
    /// Removes the whole list of `name`.
    AgeDelete {
        /// As in [`Op::AgeAppend`].
        name: String,
    },
    /// As [`Op::Put`], for a time or under conditions.
    PutWith {
        /// As in [`Op::Put`].
        key: SmolStr,
        /// As in [`Op::Put`].
        value: Bytes,
        /// As in [`Op::Put`].
        content_type: String,
        /// Milliseconds until it goes away by itself.
        ttl_ms: Option<NonZeroU64>,
        /// What must hold of the key; all of it.
        only_if: Vec<Expect>,
    },
    /// As [`Op::Delete`], under conditions.
    DeleteIf {
        /// As in [`Op::Put`].
        key: SmolStr,
        /// As in [`Op::PutWith`].
        only_if: Vec<Expect>,
    },
    /// Removes every key that begins with `prefix`; none when there are more than
    /// [`PREFIX_KEYS_MAX`].
    DeletePrefix {
        /// 1..=[`KEY_BYTES_MAX`] bytes of UTF-8.
        prefix: String,
    },
    /// Several operations as one.
    Txn(Txn),
    /// Removes keys whose time is up. The leader's own.
    Expire {
        /// How many at most.
        keys_max: u32,
    },
    /// As [`Op::AgeDelete`], under conditions.
    AgeDeleteIf {
        /// As in [`Op::AgeAppend`].
        name: String,
        /// What must hold of the list; all of it.
        only_if: Vec<Expect>,
    },
    /// As [`Op::PutWith`]; the key goes away with a session.
    PutInSession {
        /// As in [`Op::Put`].
        key: SmolStr,
        /// As in [`Op::Put`].
        value: Bytes,
        /// As in [`Op::Put`].
        content_type: String,
        /// The session, by its id.
        session: u64,
        /// As in [`Op::PutWith`].
        only_if: Vec<Expect>,
    },
    /// Opens a session. The log index is its id.
    OpenSession {
        /// How long its client may be silent, within [`SESSION_TTL_MS`].
        ttl_ms: u64,
        /// What is to be known of it; up to [`SESSION_ABOUT_BYTES_MAX`] of any bytes.
        about: Bytes,
    },
    /// Ends a session, and removes the keys and the places that it has.
    EndSession {
        /// The session, by its id.
        session: u64,
        /// Whether its client was silent for too long; else somebody wants it.
        expired: bool,
    },
    /// Acquires a lock or joins its queue. A session that has an entry already keeps it, with the new value.
    AcquireLock {
        /// The lock: 1..=[`NAME_BYTES_MAX`] bytes of UTF-8 without zeros.
        lock: String,
        /// The session, by its id.
        session: u64,
        /// How many may hold the lock at once; the same for all who have places there.
        permits: u32,
        /// What the session announces when it holds the lock; up to [`LOCK_VALUE_BYTES_MAX`].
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
        /// The revision of the [`Op::AcquireLock`] to cancel. A later request of the session is not affected.
        revision: u64,
    },
    /// Adds to an integer like [`TxnOp::Add`], under conditions.
    Add {
        /// 1..=[`KEY_BYTES_MAX`] bytes of UTF-8.
        key: String,
        /// The amount to add.
        by: i64,
        /// Conditions on the key.
        only_if: Vec<Expect>,
    },
    /// Creates an API token.
    CreateToken {
        /// A random identifier of 1..=[`NAME_BYTES_MAX`] bytes.
        id: String,
        /// 1..=[`NAME_BYTES_MAX`] bytes, unique among the tokens that have not expired.
        name: String,
        /// The validity period. Without it, the token is valid until it is revoked.
        ttl_ms: Option<NonZeroU64>,
        /// The permissions and the hash of the secret. The store does not interpret them.
        data: Bytes,
    },
    /// Revokes an API token.
    RevokeToken {
        /// The name or the ID of the token.
        name_or_id: String,
    },
}

impl Op {
    /// Returns the IDs of the sessions that the operation names, in either branch of a transaction.
    pub(crate) fn sessions(&self) -> Vec<u64> {
        match self {
            Self::PutInSession { session, .. }
            | Self::EndSession { session, .. }
            | Self::AcquireLock { session, .. }
            | Self::ReleaseLock { session, .. }
            | Self::CancelWait { session, .. } => vec![*session],
            Self::Txn(txn) => {
                let session = |op: &TxnOp| if let TxnOp::Put { session, .. } = op { *session } else { None };
                txn.then.iter().chain(&txn.or_else).filter_map(session).collect()
            }
            Self::Put { .. }
            | Self::PutWith { .. }
            | Self::Add { .. }
            | Self::Delete { .. }
            | Self::DeleteIf { .. }
            | Self::DeletePrefix { .. }
            | Self::AgeAppend { .. }
            | Self::AgeDelete { .. }
            | Self::AgeDeleteIf { .. }
            | Self::Expire { .. }
            | Self::OpenSession { .. }
            | Self::CreateToken { .. }
            | Self::RevokeToken { .. } => Vec::new(),
        }
    }
}

/// What must hold of a key before it is written.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Expect {
    /// It exists.
    Exists,
    /// It does not exist.
    Absent,
    /// It exists, and one of these log indexes last wrote it.
    Revisions(Vec<u64>),
    /// It does not exist, or none of these log indexes last wrote it.
    NotRevisions(Vec<u64>),
    /// Whatever the key: somebody holds a lock by this token.
    Held {
        /// As in [`Op::AcquireLock`].
        lock: String,
        /// What the holder got for its place.
        token: u64,
    },
}

impl Expect {
    /// Whether it holds of a key with this revision; `None` is a key that does not exist. `is_held` knows who holds a lock.
    pub(crate) fn holds(&self, current: Option<u64>, is_held: impl Fn(&str, u64) -> bool) -> bool {
        match self {
            Self::Exists => current.is_some(),
            Self::Absent => current.is_none(),
            Self::Revisions(wanted) => current.is_some_and(|revision| wanted.contains(&revision)),
            Self::NotRevisions(others) => current.is_none_or(|revision| !others.contains(&revision)),
            Self::Held { lock, token } => is_held(lock, *token),
        }
    }
}

/// Several operations that are applied together or not at all.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Txn {
    /// What decides between the two branches; at most [`TXN_OPS_MAX`].
    pub conditions: Vec<Condition>,
    /// Applied when all conditions hold; at most [`TXN_OPS_MAX`].
    pub then: Vec<TxnOp>,
    /// Applied when one does not; at most [`TXN_OPS_MAX`].
    pub or_else: Vec<TxnOp>,
}

/// A condition of a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Condition {
    /// 1..=[`KEY_BYTES_MAX`] bytes of UTF-8.
    pub key: String,
    /// What must hold of the key.
    pub test: Test,
}

/// What a [`Condition`] says.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Test {
    /// Of its existence or revision.
    Expect(Expect),
    /// It exists and has this value.
    Value(Bytes),
}

/// An operation of a transaction. It sees what those before it did.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TxnOp {
    /// Sets a key.
    Put {
        /// As in [`Op::Put`].
        key: String,
        /// As in [`Op::Put`].
        value: Bytes,
        /// As in [`Op::Put`].
        content_type: String,
        /// As in [`Op::PutWith`].
        ttl_ms: Option<NonZeroU64>,
        /// The session to attach the key to. Excludes `ttl_ms`.
        session: Option<u64>,
    },
    /// Removes a key; no error when it is not there.
    Delete {
        /// As in [`Op::Put`].
        key: String,
    },
    /// Reads a key.
    Get {
        /// As in [`Op::Put`].
        key: String,
    },
    /// Adds to the integer that a key holds as decimal digits; 0 when there is no such key. Keeps the
    /// key's time to live.
    Add {
        /// As in [`Op::Put`].
        key: String,
        /// What to add.
        by: i64,
    },
}

/// A client's name for one write, under which it may be sent any number of times and is applied once.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IdempotencyKey(String);

impl IdempotencyKey {
    /// The key as it was given.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the key in the idempotency table, where each principal has its own namespace.
    pub(crate) fn scoped_to(&self, principal: Option<&str>) -> String {
        principal.map_or_else(|| self.0.clone(), |name| format!("{name} {}", self.0))
    }

    /// Splits the result of [`Self::scoped_to`] into the principal, which may be empty, and the key.
    pub(crate) fn split_scope(scoped: &str) -> (&str, &str) {
        // Keys contain no spaces.
        scoped.rsplit_once(' ').unwrap_or(("", scoped))
    }
}

impl FromStr for IdempotencyKey {
    type Err = String;

    /// # Errors
    /// Names the limit when it is not 1 to 128 bytes of visible ASCII.
    fn from_str(text: &str) -> Result<Self, String> {
        if !(1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&text.len()) {
            return Err(format!("{} bytes, not 1 to {IDEMPOTENCY_KEY_BYTES_MAX}", text.len()));
        }
        if !text.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err("only visible ASCII without spaces".to_owned());
        }
        Ok(Self(text.to_owned()))
    }
}

impl fmt::Display for IdempotencyKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// What has a write applied once, however often it is sent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Idempotency {
    /// The result of [`IdempotencyKey::scoped_to`].
    pub(crate) key: String,
    /// A hash of the operation: the same name for another one is a mistake.
    pub(crate) fingerprint: u128,
    /// How long the answer is kept. It travels in the command because the nodes' settings may differ
    /// and must not decide what a replica does.
    pub(crate) window_ms: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expectations() {
        let cases = [
            (Expect::Exists, true, true, false),
            (Expect::Absent, false, false, true),
            (Expect::Revisions(vec![5, 7]), true, false, false),
            (Expect::Revisions(vec![]), false, false, false),
            (Expect::NotRevisions(vec![5, 7]), false, true, true),
            (Expect::NotRevisions(vec![]), true, true, true),
        ];
        for (expect, of_7, of_8, of_none) in cases {
            let holds = |current| expect.holds(current, |_, _| false);
            let got = (holds(Some(7)), holds(Some(8)), holds(None));
            assert_eq!(got, (of_7, of_8, of_none), "{expect:?}");
        }
    }

    #[test]
    fn idempotency_keys() {
        let longest = "k".repeat(128);
        for good in ["a", "7a1c-…".trim_end_matches('…'), "!~\"", &longest] {
            assert_eq!(good.parse::<IdempotencyKey>().unwrap().as_str(), good);
        }
        for (bad, message) in [
            (String::new(), "0 bytes, not 1 to 128"),
            ("k".repeat(129), "129 bytes, not 1 to 128"),
            ("a b".into(), "visible ASCII"),
            ("ключ".into(), "visible ASCII"),
            ("a\n".into(), "visible ASCII"),
        ] {
            let error = bad.parse::<IdempotencyKey>().unwrap_err();
            assert!(error.contains(message), "{bad:?}: {error}");
        }
    }
}
