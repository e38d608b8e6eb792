//! The log is never purged beyond the last checkpoint.

use crate::simulation::invariants::{Invariant, Verdict, held_if};
use crate::store::api::introspection::NodeInternals;

#[derive(Default)]
pub(super) struct PurgeSafety;

impl Invariant for PurgeSafety {
    fn inspect_node(&mut self, node: &'static str, internals: &NodeInternals) -> Verdict {
        let NodeInternals { purged_index: purged, checkpoint_index: checkpointed, .. } = internals;
        if purged <= checkpointed {
            Ok(held_if(*purged > 0))
        } else {
            Err(format!(
                "purge safety: {node} has purged its log up to {purged}, but its checkpoint only \
                 reaches {checkpointed}"
            ))
        }
    }
}
