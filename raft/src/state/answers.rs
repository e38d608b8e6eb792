//! The table of answers under idempotency keys; see [`crate::state::idempotency`].

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::ops::Bound;

use imbl::OrdSet;
use triomphe::ThinArc;

use crate::codec::{self, CodecError};
use crate::command::reply::Reply;
use crate::state::usage::Usage;

/// Memory that an answer takes beside its key and its reply, with its places in both sets: with a million keys of 32 or
/// 36 characters and jemalloc's sizes it is 137 in all.
pub(crate) const ANSWER_BYTES: u64 = 98;

/// The answer to a write with an idempotency key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Remembered {
    /// A hash of the operation.
    pub(crate) fingerprint: u128,
    /// Log index of the entry.
    pub(crate) revision: u64,
    /// When it is forgotten, by [`State::clock_ms`](crate::state::contents::State::clock_ms).
    pub(crate) expires_at_ms: u64,
    /// What it answered.
    pub(crate) reply: Reply,
}

/// A [`Remembered`] with its key as it is kept: there may be millions, so it is one piece of memory for all of it. Cheap
/// to clone. Compares by the key.
#[derive(Debug, Clone)]
pub(crate) struct Answer(ThinArc<Head, u8>);

/// What an [`Answer`] begins with. The key follows, and then the reply in layout version 2.
#[derive(Debug)]
struct Head {
    /// Not a number, which would have to lie at a multiple of 16.
    fingerprint: [u8; 16],
    revision: u64,
    expires_at_ms: u64,
    key_bytes: u32,
}

impl Answer {
    pub(super) fn new(key: &str, answer: &Remembered) -> Result<Self, CodecError> {
        let reply = codec::encode_v2("answer", &answer.reply)?;
        let key_bytes = u32::try_from(key.len()).map_err(|_| CodecError::Malformed {
            what: "answer",
            source: Box::new(bincode::ErrorKind::SizeLimit),
        })?;
        let head = Head {
            fingerprint: answer.fingerprint.to_le_bytes(),
            revision: answer.revision,
            expires_at_ms: answer.expires_at_ms,
            key_bytes,
        };
        Ok(Self(ThinArc::from_header_and_slice(head, &[key.as_bytes(), &reply].concat())))
    }

    fn head(&self) -> &Head {
        &self.0.header.header
    }

    fn parts(&self) -> (&[u8], &[u8]) {
        self.0.slice.split_at(self.head().key_bytes as usize)
    }

    /// The idempotency key.
    pub(crate) fn key(&self) -> &str {
        // It was one when it was put there.
        std::str::from_utf8(self.parts().0).unwrap_or_default()
    }

    pub(crate) fn fingerprint(&self) -> u128 {
        u128::from_le_bytes(self.head().fingerprint)
    }

    /// Log index of the entry.
    pub(crate) fn revision(&self) -> u64 {
        self.head().revision
    }

    pub(crate) fn expires_at_ms(&self) -> u64 {
        self.head().expires_at_ms
    }

    pub(crate) fn reply(&self) -> Result<Reply, CodecError> {
        codec::decode_v2("answer", self.parts().1)
    }

    /// All of it but the key.
    ///
    /// # Errors
    /// [`CodecError`] when memory is damaged.
    pub(crate) fn remembered(&self) -> Result<Remembered, CodecError> {
        Ok(Remembered {
            fingerprint: self.fingerprint(),
            revision: self.revision(),
            expires_at_ms: self.expires_at_ms(),
            reply: self.reply()?,
        })
    }

    /// The memory that it takes, its places in the table included.
    pub(super) fn memory_bytes(&self) -> u64 {
        ANSWER_BYTES + self.0.slice.len() as u64
    }
}

impl Borrow<[u8]> for Answer {
    fn borrow(&self) -> &[u8] {
        self.parts().0
    }
}

impl Ord for Answer {
    fn cmp(&self, other: &Self) -> Ordering {
        self.parts().0.cmp(other.parts().0)
    }
}

impl PartialOrd for Answer {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Answer {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Answer {}

/// An [`Answer`] that compares by its revision.
#[derive(Debug, Clone)]
pub(crate) struct ByRevision(pub(super) Answer);

impl Ord for ByRevision {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.revision().cmp(&other.0.revision())
    }
}

impl PartialOrd for ByRevision {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for ByRevision {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for ByRevision {}

/// Answers by idempotency key and in the order of their entries.
#[derive(Debug, Clone, Default)]
pub(crate) struct RememberedAnswers {
    pub(super) by_key: OrdSet<Answer>,
    pub(super) by_revision: OrdSet<ByRevision>,
    pub(crate) key_usage: Usage,
    /// Memory, in bytes.
    pub(crate) byte_usage: Usage,
}

impl RememberedAnswers {
    /// Adds others, with other keys.
    pub(crate) fn extend(&mut self, others: Self) {
        self.by_key.extend(others.by_key);
        self.by_revision.extend(others.by_revision);
        self.key_usage.merge(others.key_usage);
        self.byte_usage.merge(others.byte_usage);
    }

    /// How many there are.
    pub(crate) fn len(&self) -> usize {
        self.by_key.len()
    }

    /// The memory that they take, in bytes.
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.byte_usage.total()
    }

    /// All of them, in the order of their keys.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Answer> {
        self.by_key.iter()
    }

    /// Those whose keys are in `keys`, in their order.
    pub(crate) fn range(&self, keys: (Bound<&str>, Bound<&str>)) -> impl Iterator<Item = &Answer> {
        let (from, to) = (keys.0.map(str::as_bytes), keys.1.map(str::as_bytes));
        self.by_key.range::<_, [u8]>((from, to))
    }

    /// The answer under `key`, also one whose time is up.
    pub(crate) fn get(&self, key: &str) -> Option<&Answer> {
        self.by_key.get(key.as_bytes())
    }

    /// Whether an answer is kept under `key` at `clock_ms`.
    pub(crate) fn knows(&self, key: &str, clock_ms: u64) -> bool {
        self.get(key).is_some_and(|answer| answer.expires_at_ms() > clock_ms)
    }

    /// When the oldest answer's time is up.
    pub(crate) fn oldest_expires_at_ms(&self) -> Option<u64> {
        self.by_revision.get_min().map(|oldest| oldest.0.expires_at_ms())
    }
}
