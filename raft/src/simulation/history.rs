//! What clients did, and what they were told.

use std::time::Duration;

/// They always hold the same.
pub(super) const TOGETHER: [&str; 3] = ["together/a", "together/b", "together/c"];

/// Why a write was not acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Refusal {
    NotApplied,
    /// Nobody knows whether it was.
    Unknown,
}

/// What a client did, and was told. Each value is written once.
#[derive(Debug, Clone)]
pub(super) enum What {
    /// Gives the revision.
    Put { key: String, value: String, result: Result<u64, Refusal> },
    /// A key that goes away by itself after so long.
    PutFor { key: String, time: Duration, result: Result<u64, Refusal> },
    /// A linearizable read at `revision`: the key's own revision, and its value.
    Read { key: String, revision: u64, found: Option<(u64, String)> },
    /// Added 1 to a counter for the `done`th time, which made `sum`; sent as often as it took.
    Counted { counter: String, done: i64, sum: i64, revision: u64 },
    /// Is about to add 1 to each of [`TOGETHER`], in a transaction that is sent once.
    SentTogether,
    /// Has renewed a session, or found that it has ended, when its time was up at `until` at the earliest.
    Renewed { session: u64, until: Duration, lives: bool },
    /// Gives the sums, and the revision.
    AddedTogether { result: Result<([i64; 3], u64), Refusal> },
    /// Cancelled a wait. `granted` is the state of its queue entry afterwards, while the session was still open.
    AbandonedWait { token: u64, was_granted: bool, cancelled: bool, granted: Option<bool> },
    /// Revoked an API token.
    Revoked { id: String, revision: u64 },
    /// Wrote with an API token.
    UsedToken { id: String, revision: u64 },
    /// An open watcher has received every event up to this revision.
    Watching { position: u64 },
}

impl What {
    /// The highest revision that the client knows of by that; 0 when it knows of none.
    pub(super) fn revision(&self) -> u64 {
        match self {
            Self::Put { result, .. } | Self::PutFor { result, .. } => result.unwrap_or(0),
            Self::Read { revision, .. }
            | Self::Counted { revision, .. }
            | Self::Revoked { revision, .. }
            | Self::UsedToken { revision, .. } => *revision,
            Self::SentTogether
            | Self::Renewed { .. }
            | Self::AbandonedWait { .. }
            | Self::Watching { .. } => 0,
            Self::AddedTogether { result } => result.map_or(0, |(_, revision)| revision),
        }
    }
}

/// An operation that has ended.
#[derive(Debug, Clone)]
pub(super) struct Done {
    pub(super) begun: Duration,
    pub(super) ended: Duration,
    /// The highest revision that any client had been told of when it began.
    pub(super) known: u64,
    pub(super) what: What,
}

/// A counter that one client counts with.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Tally {
    pub(super) done: i64,
    /// When the next one was sent first, if it was.
    pub(super) open_since: Option<Duration>,
}

/// A session of one client.
#[derive(Debug, Clone, Copy)]
pub(super) struct Lease {
    pub(super) session: u64,
    pub(super) time: Duration,
    /// When it was renewed last, at the earliest.
    pub(super) renewed: Duration,
}
