//! The invariants checked by the simulation, one per file.

mod applied_once;
mod atomic_transactions;
mod durability;
mod election_safety;
mod key_ttl;
mod leader_completeness;
mod locks_stay_held;
mod purge_safety;
mod read_freshness;
mod revocation_is_final;
mod session_ttl;
mod single_cluster;
mod state_machine_safety;
mod watches_are_current;

use hearth_state::state::contents::View;

use crate::simulation::history::HistoryEntry;
use crate::store::api::introspection::NodeInternals;

/// An invariant. Each method returns a description of the violation, if there is one.
pub(super) trait Invariant {
    /// Inspects a node between two simulation steps.
    fn inspect_node(
        &mut self,
        _node: &'static str,
        _internals: &NodeInternals,
    ) -> Result<(), String> {
        Ok(())
    }

    /// Called after all nodes have been inspected.
    fn after_step(&mut self) -> Result<(), String> {
        Ok(())
    }

    /// Checks a completed client operation.
    fn check_operation(&mut self, _entry: &HistoryEntry) -> Result<(), String> {
        Ok(())
    }

    /// Checks a node's final state.
    fn check_final_state(&mut self, _view: &View) -> Result<(), String> {
        Ok(())
    }
}

pub(super) fn all() -> Vec<Box<dyn Invariant>> {
    vec![
        Box::<applied_once::AppliedOnce>::default(),
        Box::<single_cluster::SingleCluster>::default(),
        Box::<leader_completeness::LeaderCompleteness>::default(),
        Box::<locks_stay_held::LocksStayHeld>::default(),
        Box::<durability::Durability>::default(),
        Box::<election_safety::ElectionSafety>::default(),
        Box::<purge_safety::PurgeSafety>::default(),
        Box::<read_freshness::ReadFreshness>::default(),
        Box::<revocation_is_final::RevocationIsFinal>::default(),
        Box::<state_machine_safety::StateMachineSafety>::default(),
        Box::<session_ttl::SessionTtl>::default(),
        Box::<key_ttl::KeyTtl>::default(),
        Box::<watches_are_current::WatchesAreCurrent>::default(),
        Box::<atomic_transactions::AtomicTransactions>::default(),
    ]
}
