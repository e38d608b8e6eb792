//! Leader completeness: a leader's log contains every entry that any node has applied, and so
//! every acknowledged write.

use std::collections::BTreeSet;

use crate::store::api::introspection::NodeInternals;
use crate::testing::simulation::invariants::Invariant;

#[derive(Default)]
pub(super) struct LeaderCompleteness {
    terms: BTreeSet<u64>,
    /// The highest log index that any node had applied as of the previous step.
    committed_index: u64,
    /// The same, including the current step.
    applied_index: u64,
}

impl Invariant for LeaderCompleteness {
    fn inspect_node(
        &mut self,
        node: &'static str,
        internals: &NodeInternals,
    ) -> Result<(), String> {
        self.applied_index = self.applied_index.max(internals.applied_index);
        if internals.is_leader
            && self.terms.insert(internals.term)
            && internals.last_log_index < self.committed_index
        {
            let (term, last, committed) =
                (internals.term, internals.last_log_index, self.committed_index);
            return Err(format!(
                "leader completeness: {node} leads term {term}, but its log ends at {last} and \
                 {committed} was committed"
            ));
        }
        Ok(())
    }

    fn after_step(&mut self) -> Result<(), String> {
        self.committed_index = self.applied_index;
        Ok(())
    }
}
