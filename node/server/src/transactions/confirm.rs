//! Confirms an attempt that has read a recent view and commits nothing.
//!
//! Its result is valid if its reads are the same in a current view, where the transaction then takes
//! effect. Otherwise the closure runs again. The node has just caught up, so that attempt is current
//! without another round trip, and constant writes cannot starve it.

use std::sync::Arc;

use hearthdb_state::command::key::Key;
use hearthdb_state::state::contents::State;
use hearthdb_store::backend::{CommitOutcome, ReadSet};

use crate::request::problem::Problem;
use crate::transactions::attempt::LocalAttempt;
use crate::transactions::read_set::is_unchanged_in;

/// `reads` is `None` if the result depends on more than a read set.
pub(super) async fn confirm(
    attempt: LocalAttempt,
    reads: Option<ReadSet>,
) -> Result<CommitOutcome, Problem> {
    let LocalAttempt { store, caller, view, permit: _permit, once_key, .. } = attempt;
    let once_revision = |view: &State| Some(view.get(once_key.get().map(Key::as_ref)?)?.revision);
    let applied_index = view.applied_index();
    let revision = view.revision();
    let policy = Arc::clone(&view.policy);
    let old_once_revision = once_revision(&view);
    // The wait may be long, and a view keeps overwritten values in memory.
    drop(view);

    let current = store.current_view(&caller).await?;
    caller.check()?;
    store.check_fence(&current)?;
    let is_unchanged = |reads: &ReadSet| {
        Arc::ptr_eq(&current.policy, &policy)
            && once_revision(&current) == old_once_revision
            && is_unchanged_in(&current, reads, revision)
    };
    let is_same_state = current.applied_index() == applied_index;
    let is_valid = reads.is_some_and(|reads| is_same_state || is_unchanged(&reads));
    Ok(if is_valid { CommitOutcome::Committed } else { CommitOutcome::Stale })
}
