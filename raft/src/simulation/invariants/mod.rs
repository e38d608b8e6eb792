//! What always holds; each in a file of its own.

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

use crate::simulation::history::Done;
use crate::state::contents::View;
use crate::store::inside::Inside;

/// Each method says what is wrong, if anything is.
pub(super) trait Invariant {
    /// A node between two steps.
    fn look(&mut self, _node: &'static str, _inside: &Inside, _now: Duration) -> Result<(), String> {
        Ok(())
    }

    /// All nodes were looked at. Clients have been told of revisions up to `acknowledged`.
    fn looked(&mut self, _acknowledged: u64) -> Result<(), String> {
        Ok(())
    }

    /// A client was told something.
    fn done(&mut self, _done: &Done) -> Result<(), String> {
        Ok(())
    }

    /// What a node has after everything.
    fn end(&mut self, _view: &View) -> Result<(), String> {
        Ok(())
    }
}

pub(super) fn all() -> Vec<Box<dyn Invariant>> {
    vec![
        Box::<applied_once::AppliedOnce>::default(),
        Box::<founded_once::FoundedOnce>::default(),
        Box::<leaders_have_all::LeadersHaveAll>::default(),
        Box::<locks_stay_held::LocksStayHeld>::default(),
        Box::<nothing_lost::NothingLost>::default(),
        Box::<one_leader_a_term::OneLeaderATerm>::default(),
        Box::<purged_behind_state::PurgedBehindState>::default(),
        Box::<reads_are_fresh::ReadsAreFresh>::default(),
        Box::<revocation_is_final::RevocationIsFinal>::default(),
        Box::<same_state::SameState>::default(),
        Box::<sessions_live::SessionsLive>::default(),
        Box::<times_to_live::TimesToLive>::default(),
        Box::<watches_are_current::WatchesAreCurrent>::default(),
        Box::<whole_transactions::WholeTransactions>::default(),
    ]
}
