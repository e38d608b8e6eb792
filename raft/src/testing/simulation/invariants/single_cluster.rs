//! The nodes bootstrap exactly one cluster, despite any faults.

use std::time::Duration;

use crate::store::api::introspection::NodeInternals;
use crate::testing::simulation::invariants::Invariant;

#[derive(Default)]
pub(super) struct SingleCluster {
    cluster_id: Option<u128>,
}

impl Invariant for SingleCluster {
    fn look(
        &mut self,
        node: &'static str,
        inside: &NodeInternals,
        _: Duration,
    ) -> Result<(), String> {
        match *self.cluster_id.get_or_insert(inside.cluster_id) == inside.cluster_id {
            true => Ok(()),
            false => Err(format!(
                "single cluster: {node} belongs to a second cluster"
            )),
        }
    }
}
