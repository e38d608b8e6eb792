//! A linearizability checker for a single key that does not rely on revisions.
//!
//! Implements the search by Wing and Gong (Testing and Verifying Concurrent Objects, 1993) with
//! Lowe's memoization (Testing for Linearizability, 2017). Each visited state, a set of linearized
//! operations and the resulting value, is explored only once.

use std::collections::HashSet;
use std::time::Duration;

use super::{ObservedValue, Operation, Request, Response};

/// Maximum number of operations on one key. Each takes one bit in a `u128`.
pub const OPERATIONS_MAX: usize = 128;
/// Maximum number of states to visit before giving up.
const TRIES_MAX: usize = 200_000;

/// The result of the search.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// A valid linearization exists.
    Linearizable,
    /// No valid linearization exists.
    NotLinearizable,
    /// The history has too many operations or too many states to search.
    Undecided,
}

/// An operation reduced to what this checker needs.
struct Step {
    begin: Duration,
    /// `None` if the operation may have taken effect at any time, or never.
    end: Option<Duration>,
    action: Action,
}

#[derive(Clone, Copy)]
enum Action {
    /// Sets the value.
    Write(Option<i64>),
    /// Sets the second value if the key holds the first.
    WriteIf(Option<i64>, i64),
    /// Observes this value.
    Read(Option<i64>),
    /// Observes any value other than this one.
    ReadOther(Option<i64>),
}

/// Checks whether `operations` are linearizable. They must be the complete history of a key that
/// did not exist initially.
pub fn check<'a>(operations: impl Iterator<Item = &'a Operation>) -> Outcome {
    let mut steps: Vec<Step> = operations.filter_map(step).collect();
    if steps.len() > OPERATIONS_MAX {
        return Outcome::Undecided;
    }
    steps.sort_unstable_by_key(|step| step.begin);
    let certain = bits(steps.iter().map(|step| step.end.is_some()));
    let (mut visited, mut stack) = (HashSet::from([(0, None)]), vec![(0_u128, None)]);
    while let Some((done, value)) = stack.pop() {
        if done & certain == certain {
            return Outcome::Linearizable;
        }
        if visited.len() > TRIES_MAX {
            return Outcome::Undecided;
        }
        let remaining = || {
            steps
                .iter()
                .enumerate()
                .filter(|(i, _)| done & (1 << i) == 0)
        };
        // An operation cannot be ordered before one that finished before it started.
        let first_end = remaining()
            .filter_map(|(_, step)| step.end)
            .min()
            .unwrap_or(Duration::MAX);
        for (i, step) in remaining().take_while(|(_, step)| step.begin <= first_end) {
            if let Some(next) = step.action.apply(value) {
                let next = (done | 1 << i, next);
                if visited.insert(next) {
                    stack.push(next);
                }
            }
        }
    }
    Outcome::NotLinearizable
}

/// Shrinks the non-linearizable history given by `indices` to a minimal non-linearizable subset.
///
/// Removing a read from a linearizable history keeps it linearizable. The same holds for a write
/// whose value is never observed, provided that the history has no failed conditional writes.
pub fn minimize(operations: &[Operation], mut indices: Vec<usize>) -> Vec<usize> {
    for writes in [false, true] {
        for position in (0..indices.len()).rev() {
            let candidate = indices[position];
            let action_of = |i: usize| step(&operations[i]).map(|step| step.action);
            if matches!(
                action_of(candidate),
                Some(Action::Write(_) | Action::WriteIf(..))
            ) != writes
            {
                continue;
            }
            let value = operations[candidate].request.value();
            let depends = |i: &usize| match action_of(*i) {
                Some(Action::Read(found) | Action::WriteIf(found, _)) => found == value,
                Some(Action::ReadOther(_)) => true,
                _ => false,
            };
            if writes && indices.iter().any(depends) {
                continue;
            }
            indices.remove(position);
            if check(indices.iter().map(|i| &operations[*i])) != Outcome::NotLinearizable {
                indices.insert(position, candidate);
            }
        }
    }
    indices
}

fn bits(set: impl Iterator<Item = bool>) -> u128 {
    set.enumerate()
        .fold(0, |bits, (i, is_set)| bits | u128::from(is_set) << i)
}

/// Converts an operation to a step. Returns `None` if the operation carries no information.
fn step(operation: &Operation) -> Option<Step> {
    let value_of = |seen: ObservedValue| seen.map(|(_, value)| value);
    let is_known = operation.response != Response::Unknown;
    let action = match (operation.request, &operation.response) {
        (_, Response::Rejected) | (Request::Get(_), Response::Unknown) => return None,
        (Request::Get(_), Response::Found { value, .. }) => Action::Read(value_of(*value)),
        (
            Request::Put {
                only_if: Some(seen),
                ..
            },
            Response::ConditionFailed { .. },
        ) => Action::ReadOther(value_of(seen)),
        (
            Request::Put {
                only_if: Some(seen),
                value,
                ..
            },
            _,
        ) => Action::WriteIf(value_of(seen), value),
        (Request::Put { value, .. }, _) => Action::Write(Some(value)),
        (Request::Delete(_), Response::ConditionFailed { .. }) => Action::Read(None),
        (Request::Delete(_), Response::Applied { .. }) => Action::Write(None),
        (Request::Delete(_), Response::Unknown) => Action::Write(None),
        _ => return None,
    };
    Some(Step {
        begin: operation.begin,
        end: is_known.then_some(operation.end),
        action,
    })
}

impl Action {
    /// Returns the value after this action, or `None` if the action is impossible when the key
    /// holds `value`.
    fn apply(self, value: Option<i64>) -> Option<Option<i64>> {
        match self {
            Self::Write(new) => Some(new),
            Self::WriteIf(seen, new) => (value == seen).then_some(Some(new)),
            Self::Read(found) => (value == found).then_some(value),
            Self::ReadOther(other) => (value != other).then_some(value),
        }
    }
}
