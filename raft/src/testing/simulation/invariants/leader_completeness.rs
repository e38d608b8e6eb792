//! Leader completeness: a leader's log contains every previously acknowledged write.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::store::api::introspection::NodeInternals;
use crate::testing::simulation::invariants::Invariant;

#[derive(Default)]
pub(super) struct LeaderCompleteness {
    terms: BTreeSet<u64>,
    /// The highest acknowledged revision as of the previous step.
    acknowledged: u64,
}

impl Invariant for LeaderCompleteness {
    fn inspect_node(
        &mut self,
        node: &'static str,
        internals: &NodeInternals,
        _: Duration,
    ) -> Result<(), String> {
        if internals.is_leader
            && self.terms.insert(internals.term)
            && internals.last_log_index < self.acknowledged
        {
            let (term, last, acknowledged) =
                (internals.term, internals.last_log_index, self.acknowledged);
            return Err(format!(
                "leader completeness: {node} leads term {term}, but its log ends at {last} and \
                 {acknowledged} was acknowledged"
            ));
        }
        Ok(())
    }

    fn after_step(&mut self, acknowledged: u64) -> Result<(), String> {
        self.acknowledged = acknowledged;
        Ok(())
    }
}
