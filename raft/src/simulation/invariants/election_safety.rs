//! Election safety: each term has at most one leader.

use std::collections::BTreeMap;

use crate::simulation::invariants::Outcome::{Held, Skipped};
use crate::simulation::invariants::{Invariant, Verdict};
use crate::store::api::introspection::NodeInternals;

#[derive(Default)]
pub(super) struct ElectionSafety {
    leaders: BTreeMap<u64, &'static str>,
}

impl Invariant for ElectionSafety {
    fn inspect_node(&mut self, node: &'static str, internals: &NodeInternals) -> Verdict {
        if !internals.is_leader {
            return Ok(Skipped);
        }
        let leader = *self.leaders.entry(internals.term).or_insert(node);
        if leader == node {
            Ok(Held)
        } else {
            Err(format!("election safety: {leader} and {node} both lead term {}", internals.term))
        }
    }
}
