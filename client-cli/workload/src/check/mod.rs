//! Recorded client histories and the consistency checkers behind `hearth check`.
//!
//! **Approach.** Every response carries a revision. A write that changes data creates a new
//! revision. A read, or a write that changes nothing, reports the revision of the state that it
//! observed. Revisions therefore define the order, and there is no need to search for a
//! linearization. Watch streams report what each revision changed. [`replay`] rebuilds the state at
//! each revision and checks every response against it, and [`historical_reads`] does the same for
//! reads at past revisions. [`order`] checks revisions against real time: an operation that starts
//! after another has finished must be ordered after it. etcd's robustness tests use the same
//! approach (`tests/robustness/model/replay.go`).
//!
//! The workload does not use `/v1/batch`, in which several writes may share a new revision.
//!
//! [`search`] is a second checker that ignores revisions. It searches for a linearization of a
//! short single-key history (Wing and Gong 1993, with the memoization of Lowe 2017). Both checkers
//! must agree.
//!
//! **Indeterminate writes.** A write without a response may have been applied, at most once, at any
//! time after it was sent. A write rejected with `not_applied` was not applied.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

pub mod ages;
pub mod clients;
pub mod compute;
mod etcd;
pub mod historical_reads;
pub mod lists;
pub mod order;
pub mod record;
pub mod replay;
pub mod search;
pub mod streams;
pub mod timeline;

/// A key used by the check. Every key holds a number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Key {
    /// A key that is written, read and deleted.
    Register(u32),
    /// A counter. Each transaction updates two of them.
    Counter(u32),
    /// A per-client key that identifies the client's most recent transaction.
    Marker(u32),
    /// A key written with a TTL.
    Expiring(u32),
    /// A sentinel key, written once after all other operations.
    End,
}

/// A request issued by a client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Request {
    /// Sets a key to a value unique to this request.
    Put {
        /// The key.
        key: Key,
        /// The value.
        value: i64,
        /// Precondition: the key must still be in this previously observed state.
        only_if: Option<ObservedValue>,
        /// TTL of the key.
        ttl: Option<Duration>,
    },
    /// Deletes a key.
    Delete(Key),
    /// Reads a key.
    Get(Key),
    /// Decrements one counter, increments another and sets a marker, all in one transaction.
    Transfer {
        /// The counter to decrement.
        from: u32,
        /// The counter to increment.
        to: u32,
        /// The client whose marker is set.
        client: u32,
        /// The marker value, unique to this request.
        value: i64,
    },
    /// Appends an age to a list. No other request appends the same age to the same list.
    Append {
        /// The list number.
        list: u32,
        /// The age.
        age: u8,
    },
    /// Reads an age list.
    ListAges(u32),
    /// Requests a sum of random numbers from a node.
    ComputeSum,
    /// Runs a node's local program.
    RunLocalProgram,
}

/// The observed revision and value of a key, or `None` if the key did not exist.
pub type ObservedValue = Option<(u64, i64)>;

/// The result of a request. Where present, `revision` is the revision at which the request took
/// effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Response {
    /// The write was applied.
    Applied {
        /// The revision of the write.
        revision: u64,
    },
    /// The write changed nothing because its condition failed or the key to delete did not exist.
    ConditionFailed {
        /// The revision of the observed state.
        revision: u64,
        /// The key's actual revision, if the key exists.
        current: Option<u64>,
    },
    /// The result of reading a key.
    Found {
        /// The revision of the observed state.
        revision: u64,
        /// The key's revision and value.
        value: ObservedValue,
    },
    /// The result of reading an age list.
    Listed {
        /// The revision of the observed state.
        revision: u64,
        /// The complete list.
        ages: Vec<u8>,
    },
    /// A computed sum or an exit code. Not associated with any revision.
    Computed(u32),
    /// The request was rejected and had no effect.
    Rejected,
    /// The outcome is unknown: a write may or may not have been applied.
    Unknown,
}

/// The API through which a request was sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Api {
    /// Hearth's own API.
    Http,
    /// The etcd v3 API, over gRPC.
    Etcd,
}

/// A request and its response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Operation {
    /// Zero-based index of the client that sent the request.
    pub client: u32,
    /// The API that the client used.
    pub api: Api,
    /// The request.
    pub request: Request,
    /// The response.
    pub response: Response,
    /// Time at which the request was sent, relative to the start of the check.
    pub begin: Duration,
    /// Time at which the response arrived or the client gave up.
    pub end: Duration,
}

/// A change to a key, as reported by a watch stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Change {
    /// The revision. All changes made by one transaction share a revision.
    pub revision: u64,
    /// The key.
    pub key: Key,
    /// The new value, or `None` if the key was removed.
    pub value: Option<i64>,
    /// Whether the key was removed because its TTL expired.
    pub is_expiry: bool,
    /// Arrival time, relative to the start of the check.
    pub arrived_at: Duration,
}

/// A violation of a consistency guarantee.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// A one-sentence description of the violation.
    pub description: String,
    /// History indices of a minimal set of operations that demonstrates the violation.
    pub operations: Vec<usize>,
}

impl Key {
    /// Parses the [`Display`](fmt::Display) form of a key.
    fn parse(text: &str) -> Option<Self> {
        let (kind, number) = text.split_once('/').unwrap_or((text, "0"));
        let number = number.parse().ok()?;
        Some(match kind {
            "register" => Self::Register(number),
            "counter" => Self::Counter(number),
            "marker" => Self::Marker(number),
            "passing" => Self::Expiring(number),
            "end" => Self::End,
            _ => return None,
        })
    }
}

impl fmt::Display for Key {
    /// Formats the key as it is stored, without the check's key prefix.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Register(number) => write!(f, "register/{number:08}"),
            Self::Counter(number) => write!(f, "counter/{number:08}"),
            Self::Marker(number) => write!(f, "marker/{number:08}"),
            Self::Expiring(number) => write!(f, "passing/{number:08}"),
            Self::End => f.write_str("end"),
        }
    }
}

impl Operation {
    /// Returns the revision at which the operation took effect, if known.
    pub fn revision(&self) -> Option<u64> {
        match self.response {
            Response::Applied { revision }
            | Response::ConditionFailed { revision, .. }
            | Response::Found { revision, .. }
            | Response::Listed { revision, .. } => Some(revision),
            Response::Computed(_) | Response::Rejected | Response::Unknown => None,
        }
    }

    /// Returns the human-readable category of the operation.
    pub fn category(&self) -> &'static str {
        match self.api {
            Api::Http => self.request.category(),
            Api::Etcd => "keys (etcd API)",
        }
    }

    /// Returns whether the operation is known to have only observed the state. Such an operation
    /// shares its revision with the preceding write.
    pub fn is_observation(&self) -> bool {
        !self.request.is_write() || matches!(self.response, Response::ConditionFailed { .. })
    }
}

impl Request {
    /// Returns whether the request modifies the store when applied.
    pub fn is_write(&self) -> bool {
        !matches!(self, Self::Get(_) | Self::ListAges(_) | Self::ComputeSum | Self::RunLocalProgram)
    }

    /// Returns the unique value written by this request, if any.
    pub fn value(&self) -> Option<i64> {
        match self {
            Self::Put { value, .. } | Self::Transfer { value, .. } => Some(*value),
            _ => None,
        }
    }

    /// Returns the key of a single-key request.
    pub fn key(&self) -> Option<Key> {
        match self {
            Self::Put { key, .. } | Self::Delete(key) | Self::Get(key) => Some(*key),
            _ => None,
        }
    }

    /// Returns the human-readable category of the request.
    fn category(&self) -> &'static str {
        match self {
            Self::Put { key: Key::Expiring(_), .. } | Self::Get(Key::Expiring(_)) => {
                "times to live"
            }
            Self::Put { .. } | Self::Delete(_) | Self::Get(_) => "keys",
            Self::Transfer { .. } => "transactions",
            Self::Append { .. } | Self::ListAges(_) => "ages",
            Self::ComputeSum => "sums",
            Self::RunLocalProgram => "local programs",
        }
    }
}

/// Runs the checkers on a history and returns all violations. `changes` comes from a single watch
/// stream, and `lists` holds the final age lists.
pub fn check_history(
    operations: &[Operation],
    changes: &[Change],
    lists: &BTreeMap<u32, Vec<u8>>,
) -> Vec<Violation> {
    let (mut violations, applied) = replay::check(operations, changes);
    violations.extend(ages::check(operations, lists));
    violations.extend(order::check(operations, &applied));
    violations.extend(compute::check(operations));
    violations
}

#[cfg(test)]
mod tests;
