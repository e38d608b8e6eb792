//! The history of client operations and their results, and the observations of the operator.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use hearthdb_state::state::contents::View;

use crate::simulation::list_append::Transaction;

/// Counters that are always incremented in one transaction, and so must always be equal.
pub(super) const LINKED_COUNTERS: [&str; 3] = ["together/a", "together/b", "together/c"];
/// The prefix of the counters that exactly-once requests increment, by request.
pub(super) const REQUEST_EFFECTS: &str = "requested/";
/// The same for the jobs that those requests enqueue.
pub(super) const JOB_EFFECTS: &str = "completed/";
/// The lock of the queue, and the prefix of its rows.
pub(super) const QUEUE: &str = "hearth/queues/mail";

/// Returns a value that consists of `copies` copies of `label`, each on its own line.
pub(super) fn labelled_value(label: &str, copies: usize) -> Bytes {
    vec![label; copies].join("\n").into()
}

/// Returns the label of a [`labelled_value`]. Any other value is returned in full.
pub(super) fn label_of(value: &[u8]) -> String {
    let value = String::from_utf8_lossy(value);
    let first = value.lines().next().unwrap_or_default();
    if value.lines().all(|line| line == first) { first.to_owned() } else { value.to_string() }
}

/// Returns the revision and the label of the value of `key`.
pub(super) fn read_label(view: &View, key: &str) -> Option<(u64, String)> {
    let record = view.pin(key)?;
    Some((record.revision, label_of(&record.read_blocking().unwrap())))
}

/// The reason a write was not acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WriteFailure {
    NotApplied,
    /// The write may or may not have been applied.
    Unknown,
}

/// A client operation and its result. Values are represented by their labels, which are unique.
#[derive(Debug, Clone)]
pub(super) enum ClientOp {
    /// A put. A successful result is its revision.
    Put { key: String, value: String, result: Result<u64, WriteFailure> },
    /// A put with a TTL.
    PutWithTtl { key: String, ttl: Duration, result: Result<u64, WriteFailure> },
    /// A linearizable read at `revision`. `found` holds the key's revision and value.
    Read { key: String, revision: u64, found: Option<(u64, String)> },
    /// Like `Read`, but at a revision in the history.
    HistoricalRead { key: String, revision: u64, found: Option<(u64, String)> },
    /// The result of a counter increment, retried as needed. `increment_count` is the number of
    /// increments so far, and `sum` is the returned value.
    Incremented { counter: String, increment_count: i64, sum: i64, revision: u64 },
    /// Recorded before sending a transaction, without retries, that increments each of
    /// [`LINKED_COUNTERS`].
    LinkedAddSent,
    /// A session renewal, which reports whether the session is alive. `earliest_expiry` is the
    /// earliest time at which it may expire.
    Renewed { session: u64, earliest_expiry: Duration, is_alive: bool },
    /// The result of incrementing the linked counters: their new values and the revision.
    LinkedAdd { result: Result<([i64; 3], u64), WriteFailure> },
    /// A cancelled lock wait. `granted` is the state of its queue entry afterwards, while the
    /// session was still open.
    AbandonedWait { token: u64, was_granted: bool, cancelled: bool, granted: Option<bool> },
    /// A list-append transaction. It replaces an earlier record with the same ID.
    Transacted { id: u64, transaction: Transaction },
    /// An exactly-once request was performed or replayed.
    Responded { request: u64, response: String },
    /// Revoked an API token.
    Revoked { id: String, revision: u64 },
    /// Wrote with an API token.
    UsedToken { id: String, revision: u64 },
    /// The state machine rejected a write with an API token.
    RefusedToken { id: String },
    /// An open watcher has received every event up to this revision.
    Watching { position: u64 },
}

impl ClientOp {
    /// Returns the highest revision that this operation revealed to the client, or 0 if none.
    pub(super) fn revision(&self) -> u64 {
        match self {
            Self::Put { result, .. } | Self::PutWithTtl { result, .. } => result.unwrap_or(0),
            Self::Read { revision, .. }
            | Self::HistoricalRead { revision, .. }
            | Self::Incremented { revision, .. }
            | Self::Revoked { revision, .. }
            | Self::UsedToken { revision, .. } => *revision,
            Self::LinkedAddSent
            | Self::Transacted { .. }
            | Self::Responded { .. }
            | Self::Renewed { .. }
            | Self::AbandonedWait { .. }
            | Self::RefusedToken { .. }
            | Self::Watching { .. } => 0,
            Self::LinkedAdd { result } => result.map_or(0, |(_, revision)| revision),
        }
    }
}

/// A completed operation.
#[derive(Debug, Clone)]
pub(super) struct HistoryEntry {
    pub(super) started: Duration,
    pub(super) ended: Duration,
    /// The highest revision acknowledged to any client when the operation started.
    pub(super) known_revision: u64,
    pub(super) op: ClientOp,
}

/// A client's progress in incrementing its counter.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct CounterProgress {
    pub(super) increment_count: i64,
    /// Time at which the pending increment was first sent, if there is one.
    pub(super) pending_since: Option<Duration>,
}

/// A client's session.
#[derive(Debug, Clone, Copy)]
pub(super) struct Lease {
    pub(super) session: u64,
    pub(super) ttl: Duration,
    /// A lower bound on the time of the last renewal.
    pub(super) renewed_at: Duration,
}

/// The contents of the files in a directory, by relative path.
pub(super) type Files = BTreeMap<PathBuf, Vec<u8>>;

/// A node's reaction to a step of the operator.
pub(super) enum Observation {
    /// A directory that a process must not use, before and after it was at that process's path.
    ForeignFiles { before: Files, after: Files },
    /// A node of a second cluster, after a member of the first has had the time to call it.
    CalledByOlderCluster { is_superseded: bool, has_data: bool },
    /// The same, but the second cluster is more than an hour old.
    CalledAfterFirstHour { has_exited: bool },
    /// A node that started with an empty disk has just become ready.
    ReplacementReady { is_committed: bool },
}
