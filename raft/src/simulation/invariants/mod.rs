//! The invariants checked by the simulation, one per file.

mod applied_once;
mod founded_once;
mod leaders_have_all;
mod locks_stay_held;
mod nothing_lost;
mod one_leader_a_term;
mod purged_behind_state;
mod reads_are_fresh;
mod revocation_is_final;
mod same_state;
mod sessions_live;
mod times_to_live;
mod watches_are_current;
mod whole_transactions;

use std::time::Duration;

use crate::simulation::history::HistoryEntry;
use crate::state::contents::View;
use crate::store::inside::NodeInternals;

/// An invariant. Each method returns a description of the violation, if there is one.
pub(super) trait Invariant {
    /// Inspects a node between two simulation steps.
    fn look(&mut self, _node: &'static str, _inside: &NodeInternals, _now: Duration) -> Result<(), String> {
        Ok(())
    }

    /// Called after all nodes have been inspected. `acknowledged` is the highest revision returned to a client.
    fn looked(&mut self, _acknowledged: u64) -> Result<(), String> {
        Ok(())
    }

    /// Checks a completed client operation.
    fn done(&mut self, _done: &HistoryEntry) -> Result<(), String> {
        Ok(())
    }

    /// Checks a node's final state.
    fn end(&mut self, _view: &View) -> Result<(), String> {
        Ok(())
    }
}

pub(super) fn all() -> Vec<Box<dyn Invariant>> {
    vec![
        Box::<applied_once::AppliedOnce>::default(),
        Box::<founded_once::SingleCluster>::default(),
        Box::<leaders_have_all::LeaderCompleteness>::default(),
        Box::<locks_stay_held::LocksStayHeld>::default(),
        Box::<nothing_lost::Durability>::default(),
        Box::<one_leader_a_term::ElectionSafety>::default(),
        Box::<purged_behind_state::PurgeSafety>::default(),
        Box::<reads_are_fresh::ReadFreshness>::default(),
        Box::<revocation_is_final::RevocationIsFinal>::default(),
        Box::<same_state::StateMachineSafety>::default(),
        Box::<sessions_live::SessionTtl>::default(),
        Box::<times_to_live::KeyTtl>::default(),
        Box::<watches_are_current::WatchesAreCurrent>::default(),
        Box::<whole_transactions::AtomicTransactions>::default(),
    ]
}
