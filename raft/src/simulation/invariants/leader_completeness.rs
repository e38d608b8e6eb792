//! Leader completeness: a leader's log contains every entry that was committed in its own or an
//! earlier term (Ongaro and Ousterhout, 2014, figure 3).
//!
//! It may lack those of later terms: after a slow fsync or a delayed vote, a node can first appear
//! as the leader when its successor has already committed entries. The term that a node reports can
//! lag behind its applied index, so a commit is attributed to the highest term of any node. A
//! leader is therefore not checked against the entries applied after any node exceeded its term.

use std::collections::{BTreeMap, BTreeSet};

use crate::simulation::invariants::Outcome::Skipped;
use crate::simulation::invariants::{Invariant, Verdict, held_if};
use crate::store::api::introspection::NodeInternals;

#[derive(Default)]
pub(super) struct LeaderCompleteness {
    terms: BTreeSet<u64>,
    /// The highest term of any node. No entry was committed in a later one.
    latest_term: u64,
    /// The highest log index that any node has applied.
    applied_index: u64,
    /// `applied_index` at the end of the last step in which each term was the latest.
    committed_by_term: BTreeMap<u64, u64>,
}

impl Invariant for LeaderCompleteness {
    fn inspect_node(&mut self, node: &'static str, internals: &NodeInternals) -> Verdict {
        let (term, last) = (internals.term, internals.last_log_index);
        self.latest_term = self.latest_term.max(term);
        self.applied_index = self.applied_index.max(internals.applied_index);
        let committed =
            self.committed_by_term.range(..=term).next_back().map_or(0, |(_, index)| *index);
        let is_new_leader = internals.is_leader && self.terms.insert(term);
        if is_new_leader && last < committed {
            return Err(format!(
                "leader completeness: {node} leads term {term}, but its log ends at {last} and \
                 {committed} was committed"
            ));
        }
        Ok(held_if(is_new_leader && committed > 0))
    }

    fn after_step(&mut self) -> Verdict {
        self.committed_by_term.insert(self.latest_term, self.applied_index);
        Ok(Skipped)
    }
}

#[test]
fn leader_may_lack_only_entries_committed_in_later_terms() {
    for (term, last_log_index, is_complete) in
        [(4, 9, false), (5, 19, false), (6, 19, false), (6, 20, true), (4, 10, true)]
    {
        let mut invariant = LeaderCompleteness::default();
        for (term, applied_index) in [(3, 10), (5, 20)] {
            let follower = NodeInternals { term, applied_index, ..Default::default() };
            invariant.inspect_node("n1", &follower).unwrap();
            invariant.after_step().unwrap();
        }
        let leader = NodeInternals { term, last_log_index, is_leader: true, ..Default::default() };
        assert_eq!(invariant.inspect_node("n2", &leader).is_ok(), is_complete, "{leader:?}");
    }
}
