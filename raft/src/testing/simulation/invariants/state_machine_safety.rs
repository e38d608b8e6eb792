//! State machine safety: all nodes have the same state at the same log index.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::store::api::introspection::NodeInternals;
use crate::testing::simulation::invariants::Invariant;

#[derive(Default)]
pub(super) struct StateMachineSafety {
    hashes: BTreeMap<u64, (u64, &'static str)>,
}

impl Invariant for StateMachineSafety {
    fn inspect_node(
        &mut self,
        node: &'static str,
        internals: &NodeInternals,
        _: Duration,
    ) -> Result<(), String> {
        let (hash, other) = *self
            .hashes
            .entry(internals.applied_index)
            .or_insert((internals.hash, node));
        match hash == internals.hash {
            true => Ok(()),
            false => Err(format!(
                "state machine safety: {other} and {node} differ at log index {}",
                internals.applied_index
            )),
        }
    }
}
