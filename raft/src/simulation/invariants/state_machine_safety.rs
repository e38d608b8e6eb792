//! State machine safety: all nodes have the same state at the same log index.

use std::collections::BTreeMap;

use crate::simulation::invariants::{Invariant, Verdict, held_if};
use crate::store::api::introspection::NodeInternals;

#[derive(Default)]
pub(super) struct StateMachineSafety {
    /// The state hash, revision and compacted revision, by log index.
    states: BTreeMap<u64, ([u64; 3], &'static str)>,
}

impl Invariant for StateMachineSafety {
    fn inspect_node(&mut self, node: &'static str, internals: &NodeInternals) -> Verdict {
        if internals.is_quarantined {
            return Err(format!("state machine safety: {node} is quarantined"));
        }
        if !internals.has_state {
            return Ok(held_if(false));
        }
        let state = [internals.hash, internals.revision, internals.compacted_revision];
        let (expected, other) =
            *self.states.entry(internals.applied_index).or_insert((state, node));
        if state == expected {
            Ok(held_if(other != node))
        } else {
            Err(format!(
                "state machine safety: {other} and {node} differ at log index {}",
                internals.applied_index
            ))
        }
    }
}
