//! The invariants checked by the simulation, one per file.

mod applied_once;
mod atomic_transactions;
mod durability;
mod election_safety;
mod exactly_once;
mod foreign_files_unchanged;
mod indexes_match_rows;
mod key_ttl;
mod leader_completeness;
mod locks_stay_held;
mod purge_safety;
mod read_freshness;
mod ready_when_replaced;
mod revocation_is_final;
mod second_cluster_stops;
mod session_ttl;
mod single_cluster;
mod state_machine_safety;
mod strict_serializability;
mod watches_are_current;

use hearthdb_state::state::contents::View;

use crate::simulation::history::{HistoryEntry, Observation};
use crate::store::api::introspection::NodeInternals;

/// The result of a check that found no violation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    /// The input could have violated the invariant.
    Held,
    /// The input says nothing about the invariant.
    Skipped,
}

/// The result of a check. The error describes the violation.
pub(super) type Verdict = Result<Outcome, String>;

fn held_if(is_relevant: bool) -> Outcome {
    if is_relevant { Outcome::Held } else { Outcome::Skipped }
}

/// A property that must hold under every fault.
pub(super) trait Invariant {
    /// Inspects a node between two simulation steps.
    fn inspect_node(&mut self, _node: &'static str, _internals: &NodeInternals) -> Verdict {
        Ok(Outcome::Skipped)
    }

    /// Called after all nodes have been inspected.
    fn after_step(&mut self) -> Verdict {
        Ok(Outcome::Skipped)
    }

    /// Checks a completed client operation.
    fn check_operation(&mut self, _entry: &HistoryEntry) -> Verdict {
        Ok(Outcome::Skipped)
    }

    /// Checks a node's reaction to a step of the operator.
    fn check_observation(&mut self, _node: &str, _observation: &Observation) -> Verdict {
        Ok(Outcome::Skipped)
    }

    /// Checks a node's current state, which may be stale.
    fn check_view(&mut self, _view: &View) -> Verdict {
        Ok(Outcome::Skipped)
    }

    /// Checks a node's final state.
    fn check_final_state(&mut self, view: &View) -> Verdict {
        self.check_view(view)
    }
}

/// Returns every invariant with its name.
pub(super) fn all() -> Vec<(&'static str, Box<dyn Invariant>)> {
    vec![
        ("applied once", Box::<applied_once::AppliedOnce>::default()),
        ("atomic transactions", Box::<atomic_transactions::AtomicTransactions>::default()),
        ("durability", Box::<durability::Durability>::default()),
        ("election safety", Box::<election_safety::ElectionSafety>::default()),
        ("exactly once", Box::<exactly_once::ExactlyOnce>::default()),
        (
            "foreign files unchanged",
            Box::<foreign_files_unchanged::ForeignFilesUnchanged>::default(),
        ),
        ("indexes match rows", Box::<indexes_match_rows::IndexesMatchRows>::default()),
        ("key TTL", Box::<key_ttl::KeyTtl>::default()),
        ("leader completeness", Box::<leader_completeness::LeaderCompleteness>::default()),
        ("locks stay held", Box::<locks_stay_held::LocksStayHeld>::default()),
        ("purge safety", Box::<purge_safety::PurgeSafety>::default()),
        ("read freshness", Box::<read_freshness::ReadFreshness>::default()),
        ("ready when replaced", Box::<ready_when_replaced::ReadyWhenReplaced>::default()),
        ("revocation is final", Box::<revocation_is_final::RevocationIsFinal>::default()),
        ("second cluster stops", Box::<second_cluster_stops::SecondClusterStops>::default()),
        ("session TTL", Box::<session_ttl::SessionTtl>::default()),
        ("single cluster", Box::<single_cluster::SingleCluster>::default()),
        ("state machine safety", Box::<state_machine_safety::StateMachineSafety>::default()),
        ("strict serializability", Box::<strict_serializability::StrictSerializability>::default()),
        ("watches are current", Box::<watches_are_current::WatchesAreCurrent>::default()),
    ]
}
