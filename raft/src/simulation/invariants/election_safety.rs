//! Election safety: each term has at most one leader.

use std::collections::BTreeMap;

use crate::simulation::invariants::Invariant;
use crate::store::api::introspection::NodeInternals;

#[derive(Default)]
pub(super) struct ElectionSafety {
    leaders: BTreeMap<u64, &'static str>,
}

impl Invariant for ElectionSafety {
    fn inspect_node(
        &mut self,
        node: &'static str,
        internals: &NodeInternals,
    ) -> Result<(), String> {
        if !internals.is_leader {
            return Ok(());
        }
        let leader = *self.leaders.entry(internals.term).or_insert(node);
        if leader == node {
            Ok(())
        } else {
            Err(format!("election safety: {leader} and {node} both lead term {}", internals.term))
        }
    }
}
