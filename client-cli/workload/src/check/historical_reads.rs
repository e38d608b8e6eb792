//! Reads keys at past revisions after the workload, and checks the results against watch events.

use hearth_client::client::Client;
use hearth_client::error::{Code, Error};
use hearth_client::kv::Consistency;

use super::streams::parse_number;
use super::{Change, Key, ObservedValue, Violation};

/// Maximum number of changes to sample. Each takes two reads.
const SAMPLES_MAX: usize = 50;

/// The result of reading a key at a past revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HistoricalRead {
    /// The key.
    pub key: Key,
    /// The requested revision.
    pub revision: u64,
    /// The key's revision and value. A value that is not a number is recorded as `i64::MIN`.
    pub value: ObservedValue,
}

/// Reads the keys of evenly spaced changes just before and just after each change, using `clients`
/// in turn. Skips compacted revisions.
pub(super) async fn sample(
    clients: &[Client],
    changes: &[Change],
    prefix: &str,
) -> Result<Vec<HistoricalRead>, Error> {
    let step = changes.len().div_ceil(SAMPLES_MAX).max(1);
    let mut reads = Vec::new();
    for (change, client) in changes.iter().step_by(step).zip(clients.iter().cycle()) {
        let (key, name) = (change.key, format!("{prefix}{}", change.key));
        for revision in [change.revision.saturating_sub(1), change.revision] {
            let found = client.kv_get_at(&name, revision, Consistency::Linearizable);
            let value = match found.await {
                Err(error) if error.has_code(Code::Compacted) => continue,
                found => found?
                    .map(|value| (value.revision, parse_number(&value.bytes).unwrap_or(i64::MIN))),
            };
            reads.push(HistoricalRead { key, revision, value });
        }
    }
    Ok(reads)
}

/// Checks that each read returned the last change to its key at or before its revision. `changes`
/// must be complete and in revision order.
pub fn check(reads: &[HistoricalRead], changes: &[Change]) -> Vec<Violation> {
    let violation = |&HistoricalRead { key, revision, value }: &HistoricalRead| {
        let earlier = &changes[..changes.partition_point(|change| change.revision <= revision)];
        let last = earlier.iter().rfind(|change| change.key == key);
        let stored = last.and_then(|change| Some((change.revision, change.value?)));
        (stored != value).then(|| Violation {
            description: format!(
                "a read of {key} at past revision {revision} returned {value:?}, but the key held \
                 {stored:?} (revision, value)"
            ),
            operations: Vec::new(),
        })
    };
    reads.iter().filter_map(violation).collect()
}
