//! The nodes bootstrap exactly one cluster, unless an operator empties all listed nodes.

use crate::simulation::invariants::Outcome::Held;
use crate::simulation::invariants::{Invariant, Verdict};
use crate::store::api::introspection::NodeInternals;

#[derive(Default)]
pub(super) struct SingleCluster {
    cluster_id: Option<u128>,
}

impl Invariant for SingleCluster {
    fn inspect_node(&mut self, node: &'static str, internals: &NodeInternals) -> Verdict {
        if *self.cluster_id.get_or_insert(internals.cluster_id) == internals.cluster_id {
            Ok(Held)
        } else {
            Err(format!("single cluster: {node} belongs to a second cluster"))
        }
    }
}
