//! Confirms an attempt that has read a recent view and commits nothing.
//!
//! Its result is valid if its reads are the same in a current view, where the transaction then takes
//! effect. Otherwise the closure runs again. The node has just caught up, so that attempt is current
//! without another round trip, and constant writes cannot starve it.
//!
//! A view is current if the leader was asked at any time after the transaction began. For a request that is
//! expected to only read, the node therefore asks before the closure runs, and the two overlap.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{self, BoxFuture};
use hearthdb_state::command::key::Key;
use hearthdb_state::state::contents::{State, View};
use hearthdb_store::backend::{CommitOutcome, ReadSet};
use parking_lot::Mutex;

use crate::request::problem::Problem;
use crate::transactions::attempt::LocalAttempt;
use crate::transactions::local_store::LocalStore;
use crate::transactions::read_set::is_unchanged_in;

/// After a closure that has run for longer, the node asks again. The early request has used up a part of its
/// timeout, and would save little.
const EARLY_REQUEST_AGE_MAX: Duration = Duration::from_millis(100);

/// A request for a current view, which is on its way to the leader. The mutex only makes it `Sync`.
pub(super) struct EarlyRequest(Mutex<BoxFuture<'static, Result<View, Problem>>>);

impl EarlyRequest {
    /// The attempt must have its view already, so that the result is not older than that.
    pub(super) fn send(store: Arc<LocalStore>) -> Self {
        let mut request = async move { store.current_view(&store.caller().await?).await }.boxed();
        // The first poll hands it to a task of the node, which needs no further one until it has the response.
        if let Some(result) = request.as_mut().now_or_never() {
            request = future::ready(result).boxed();
        }
        Self(Mutex::new(request))
    }
}

/// `reads` is `None` if the result depends on more than a read set.
pub(super) async fn confirm(
    attempt: LocalAttempt,
    reads: Option<ReadSet>,
) -> Result<CommitOutcome, Problem> {
    let LocalAttempt {
        store, caller, view, permit: _permit, once_key, early_request, started, ..
    } = attempt;
    let once_revision = |view: &State| Some(view.get(once_key.get().map(Key::as_ref)?)?.revision);
    let applied_index = view.applied_index();
    let revision = view.revision();
    let policy = Arc::clone(&view.policy);
    let old_once_revision = once_revision(&view);
    // The wait may be long, and a view keeps overwritten values in memory.
    drop(view);

    let current = match early_request.filter(|_| started.elapsed() < EARLY_REQUEST_AGE_MAX) {
        Some(EarlyRequest(request)) => request.into_inner().await?,
        None => store.current_view(&caller).await?,
    };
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
