//! Rebuilds the state at each revision from watch events and checks every response against it.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::Duration;

use super::{Change, Key, Operation, Request, Response, Violation};

/// The revision and value of every key at one revision.
type State = HashMap<Key, (u64, i64)>;

/// A key and its new value.
type Effect = (Key, Option<i64>);

/// Checks the responses to key operations and transactions against `changes`, which must be
/// complete and in revision order. Returns the violations, and the revisions of writes that were
/// applied but got no response.
pub fn check(
    operations: &[Operation],
    changes: &[Change],
) -> (Vec<Violation>, BTreeMap<usize, u64>) {
    let mut replay = Replay::new(operations);
    let mut groups = changes.chunk_by(|a, b| a.revision == b.revision).peekable();
    for (revision, is_observation, i) in key_operations_by_revision(operations) {
        // A write applies to the state before its revision. An observation sees the state including
        // its revision.
        let is_before = |group: &&[Change]| {
            group[0].revision < revision || is_observation && group[0].revision == revision
        };
        while let Some(group) = groups.next_if(is_before) {
            replay.apply(group, None);
        }
        if is_observation {
            replay.check_observation(i);
            continue;
        }
        match groups.next_if(|group| group[0].revision == revision) {
            Some(group) => replay.apply(group, Some(i)),
            None => replay.report(
                format!(
                    "lost: a write was acknowledged at revision {revision}, but that revision \
                     does not contain its changes"
                ),
                vec![i],
            ),
        }
    }
    groups.for_each(|group| replay.apply(group, None));
    (replay.violations, replay.applied)
}

/// Returns the key operations with a known revision, sorted by revision. Observations sort after
/// the write with the same revision.
fn key_operations_by_revision(operations: &[Operation]) -> Vec<(u64, bool, usize)> {
    // Age list operations also have a revision, but do not touch keys.
    let on_keys = |operation: &Operation| {
        !matches!(operation.request, Request::Append { .. } | Request::ListAges(_))
    };
    let all = operations.iter().enumerate().filter(|(_, operation)| on_keys(operation));
    let mut lookups: Vec<_> = all
        .filter_map(|(i, operation)| Some((operation.revision()?, operation.is_observation(), i)))
        .collect();
    lookups.sort_unstable();
    lookups
}

#[derive(Default)]
struct Replay<'a> {
    operations: &'a [Operation],
    /// Index of the operation that wrote each value.
    by_value: HashMap<i64, usize>,
    /// Deletes with an unknown outcome, per key, in start order.
    deletions: HashMap<Key, VecDeque<usize>>,
    state: State,
    /// For each key with a TTL, the operation that set it and the TTL.
    ttls: HashMap<Key, (usize, Duration)>,
    /// Revisions of writes with an unknown outcome that turned out to be applied.
    applied: BTreeMap<usize, u64>,
    violations: Vec<Violation>,
}

impl<'a> Replay<'a> {
    fn new(operations: &'a [Operation]) -> Self {
        let mut replay = Self { operations, ..Self::default() };
        let mut order: Vec<usize> = (0..operations.len()).collect();
        order.sort_unstable_by_key(|i| operations[*i].begin);
        for i in order {
            match operations[i].request {
                Request::Delete(key) if operations[i].response == Response::Unknown => {
                    replay.deletions.entry(key).or_default().push_back(i);
                }
                request => _ = request.value().map(|value| replay.by_value.insert(value, i)),
            }
        }
        replay
    }

    fn report(&mut self, description: String, operations: Vec<usize>) {
        self.violations.push(Violation { description, operations });
    }

    /// Applies the changes of one revision. `known` is the operation whose response reported this
    /// revision, if any.
    fn apply(&mut self, group: &[Change], known: Option<usize>) {
        let revision = group[0].revision;
        if group.iter().all(|change| change.is_expiry) {
            group.iter().for_each(|change| self.check_expiry(change));
        } else {
            match known.or_else(|| self.find_writer(group)) {
                Some(i) => self.check_write(group, i, known.is_some()),
                None => {
                    self.report(
                        format!(
                            "revision {revision} changed {}, but no client requested that change",
                            group[0].key
                        ),
                        vec![],
                    );
                }
            }
        }
        for change in group {
            match change.value {
                Some(value) => _ = self.state.insert(change.key, (revision, value)),
                None => _ = self.state.remove(&change.key),
            }
        }
    }

    /// Finds the operation responsible for changes that no response accounts for.
    fn find_writer(&mut self, group: &[Change]) -> Option<usize> {
        // Counter values are not unique to an operation.
        let mut unique = group.iter().filter(|change| !matches!(change.key, Key::Counter(_)));
        let by_value = unique.find_map(|change| self.by_value.get(&change.value?).copied());
        by_value.or_else(|| self.deletions.get_mut(&group[0].key)?.pop_front())
    }

    /// Checks the changes of a revision against the expected effects of operation `i`.
    fn check_write(&mut self, group: &[Change], i: usize, is_known: bool) {
        let (revision, operation) = (group[0].revision, &self.operations[i]);
        let applied_twice = |first| format!("applied twice: at revisions {first} and {revision}");
        let violation = match operation.response {
            Response::Unknown => self.applied.insert(i, revision).map(applied_twice),
            Response::Applied { revision: first } => (!is_known).then(|| applied_twice(first)),
            _ => Some(format!("a rejected write was applied at revision {revision}")),
        };
        if let Some(description) = violation {
            self.report(description, vec![i]);
        }
        if let Request::Put { key, ttl, only_if, .. } = operation.request {
            if only_if.is_some_and(|expected| expected != self.state.get(&key).copied()) {
                self.report(
                    format!("applied at revision {revision} although its condition did not hold"),
                    vec![i],
                );
            }
            match ttl {
                Some(ttl) => _ = self.ttls.insert(key, (i, ttl)),
                None => _ = self.ttls.remove(&key),
            }
        }
        let mut expected = self.effects(i);
        let mut actual: Vec<_> = group.iter().map(|change| (change.key, change.value)).collect();
        expected.sort_unstable();
        actual.sort_unstable();
        if expected != actual {
            let description = format!(
                "revision {revision} changed {actual:?}, but should have changed {expected:?}"
            );
            self.report(description, vec![i]);
        }
    }

    /// Returns the changes that operation `i` makes when applied to the current state.
    fn effects(&self, i: usize) -> Vec<Effect> {
        let sum = |counter: u32, by: i64| {
            let key = Key::Counter(counter);
            (key, Some(self.state.get(&key).map_or(0, |(_, value)| *value) + by))
        };
        match self.operations[i].request {
            Request::Put { key, value, .. } => vec![(key, Some(value))],
            Request::Delete(key) if self.state.contains_key(&key) => vec![(key, None)],
            Request::Transfer { from, to, client, value } => {
                vec![sum(from, -1), sum(to, 1), (Key::Marker(client), Some(value))]
            }
            _ => Vec::new(),
        }
    }

    /// Checks that an expired key had a TTL and did not expire early.
    fn check_expiry(&mut self, change: &Change) {
        match self.ttls.remove(&change.key) {
            Some((i, ttl)) if change.arrived_at < self.operations[i].begin + ttl => {
                let early = self.operations[i].begin + ttl - change.arrived_at;
                self.report(
                    format!("a key with a TTL of {ttl:?} expired at least {early:?} early"),
                    vec![i],
                );
            }
            Some(_) => {}
            None => self.report(format!("{} expired although it had no TTL", change.key), vec![]),
        }
    }

    /// Compares the state observed by operation `i` with the replayed state.
    fn check_observation(&mut self, i: usize) {
        let operation = &self.operations[i];
        let Some(key) = operation.request.key() else {
            return;
        };
        let (stored, mut found) = (self.state.get(&key).copied(), None);
        let description = match (operation.request, &operation.response, stored) {
            (Request::Get(_), Response::Found { value, .. }, _) if *value != stored => {
                found = *value;
                format!("a read returned {value:?}, but the key held {stored:?} (revision, value)")
            }
            (Request::Put { only_if, .. }, Response::ConditionFailed { current, .. }, _)
                if stored.map(|(revision, _)| revision) != *current || only_if == Some(stored) =>
            {
                format!(
                    "a write was rejected with current revision {current:?}, but the key held \
                     {stored:?}"
                )
            }
            (Request::Delete(_), Response::ConditionFailed { .. }, Some(stored)) => {
                format!("a delete found no key, but the key held {stored:?} (revision, value)")
            }
            _ => return,
        };
        // Include the writers of the observed value and of the expected value.
        let values = [found, stored].into_iter().flatten();
        let writers = values.filter_map(|(_, value)| self.by_value.get(&value).copied());
        let mut involved: Vec<usize> = writers.chain([i]).collect();
        involved.dedup();
        self.report(description, involved);
    }
}
