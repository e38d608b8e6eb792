//! A linearizability checker for a single key that does not rely on revisions.
//!
//! This module defines the model of a register. Porcupine searches for a linearization.

use std::cell::Cell;
use std::time::Duration;

use porcupine_rs::Model;

use super::{ObservedValue, Operation, Request, Response};

/// Maximum number of operations on one key, which limits the size of each state in the search.
pub const OPERATIONS_MAX: usize = 128;
/// Maximum number of model transitions to try. Each stores at most one state, so this limits memory
/// as well as time. Porcupine's own timeout does not limit memory, and is not deterministic.
const TRANSITIONS_MAX: usize = 2_000_000;

thread_local! {
    /// Transitions that the current search may still try. Without a timeout, Porcupine searches on
    /// the calling thread.
    static BUDGET: Cell<usize> = const { Cell::new(0) };
}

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

#[derive(Debug, Clone, Copy)]
enum Action {
    /// Sets the value.
    Write(Option<i64>),
    /// Sets the second value if the key holds the first.
    WriteIf(Option<i64>, i64),
    /// Observes this value.
    Read(Option<i64>),
    /// Observes any value other than this one.
    ReadNotEqual(Option<i64>),
    /// Follows all completed operations. Operations ordered after it never took effect.
    End,
}

/// The state of one key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Register {
    Value(Option<i64>),
    /// The state after [`Action::End`].
    Ended,
}

impl Model for Register {
    type State = Self;
    type Op = Action;
    type Metadata = ();

    fn init() -> Self {
        Self::Value(None)
    }

    fn step(state: &Self, action: &Action) -> (bool, Self) {
        let Self::Value(value) = *state else {
            return (true, *state);
        };
        // Rejecting every transition ends the search.
        if BUDGET.replace(BUDGET.get().saturating_sub(1)) == 0 {
            return (false, *state);
        }
        match *action {
            Action::Write(new) => (true, Self::Value(new)),
            Action::WriteIf(seen, new) => (value == seen, Self::Value(Some(new))),
            Action::Read(found) => (value == found, *state),
            Action::ReadNotEqual(other) => (value != other, *state),
            Action::End => (true, Self::Ended),
        }
    }
}

/// Checks whether `operations` are linearizable. They must be the complete history of a key that
/// did not exist initially.
pub fn check<'a>(operations: impl Iterator<Item = &'a Operation>) -> Outcome {
    let steps: Vec<Step> = operations.filter_map(to_step).collect();
    if steps.len() > OPERATIONS_MAX {
        return Outcome::Undecided;
    }
    let operation = |call_time, return_time, op| porcupine_rs::Operation::<Register> {
        client_id: None,
        call_time,
        return_time,
        op,
        metadata: None,
    };
    let nanos = |time: Duration| i64::try_from(time.as_nanos()).unwrap_or(i64::MAX);
    // Each write with an unknown outcome doubles the search, so omit those that nothing observed.
    let history: Vec<_> = steps
        .iter()
        .filter(|step| step.end.is_some() || steps.iter().any(|other| other.may_observe(step)))
        .map(|step| operation(nanos(step.begin), step.end.map_or(i64::MAX, nanos), step.action))
        .chain([operation(i64::MAX, i64::MAX, Action::End)])
        .collect();
    BUDGET.set(TRANSITIONS_MAX);
    match porcupine_rs::check_operations(&history) {
        true => Outcome::Linearizable,
        false if BUDGET.get() == 0 => Outcome::Undecided,
        false => Outcome::NotLinearizable,
    }
}

/// Shrinks the non-linearizable history given by `indices` to a minimal non-linearizable subset.
///
/// Removing a read from a linearizable history keeps it linearizable. The same holds for a write
/// whose value is never observed, provided that the history has no failed conditional writes.
pub fn minimize(operations: &[Operation], mut indices: Vec<usize>) -> Vec<usize> {
    for writes in [false, true] {
        for position in (0..indices.len()).rev() {
            let candidate = indices[position];
            let action_of = |i: usize| to_step(&operations[i]).map(|step| step.action);
            if matches!(action_of(candidate), Some(Action::Write(_) | Action::WriteIf(..)))
                != writes
            {
                continue;
            }
            let value = operations[candidate].request.value();
            let depends = |i: &usize| match action_of(*i) {
                Some(Action::Read(found) | Action::WriteIf(found, _)) => found == value,
                Some(Action::ReadNotEqual(_)) => true,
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

/// Converts an operation to a step. Returns `None` if the operation carries no information.
fn to_step(operation: &Operation) -> Option<Step> {
    let value_of = |seen: ObservedValue| seen.map(|(_, value)| value);
    let is_known = operation.response != Response::Unknown;
    let action = match (operation.request, &operation.response) {
        (_, Response::Rejected) | (Request::Get(_), Response::Unknown) => return None,
        (Request::Get(_), Response::Found { value, .. }) => Action::Read(value_of(*value)),
        (Request::Put { only_if: Some(seen), .. }, Response::ConditionFailed { .. }) => {
            Action::ReadNotEqual(value_of(seen))
        }
        (Request::Put { only_if: Some(seen), value, .. }, _) => {
            Action::WriteIf(value_of(seen), value)
        }
        (Request::Put { value, .. }, _) => Action::Write(Some(value)),
        (Request::Delete(_), Response::ConditionFailed { .. }) => Action::Read(None),
        (Request::Delete(_), Response::Applied { .. } | Response::Unknown) => Action::Write(None),
        _ => return None,
    };
    Some(Step { begin: operation.begin, end: is_known.then_some(operation.end), action })
}

impl Step {
    /// Returns whether this step's result may depend on `write`.
    fn may_observe(&self, write: &Step) -> bool {
        let written = match write.action {
            Action::Write(new) => new,
            Action::WriteIf(_, new) => Some(new),
            _ => return false,
        };
        self.end.is_none_or(|end| end >= write.begin)
            && match self.action {
                Action::Read(found) | Action::WriteIf(found, _) => found == written,
                Action::ReadNotEqual(other) => other != written,
                Action::Write(_) | Action::End => false,
            }
    }
}
