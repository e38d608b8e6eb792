//! Makes the calls of the application's setup wait for the cluster, instead of fail.
//!
//! A setup runs while its cluster may still be forming, and an error would leave the node without
//! its application until the next restart.

use std::sync::Weak;
use std::sync::atomic::Ordering;
use std::time::Duration;

use hearthdb_state::state::contents::State;
use tokio::time::{sleep, timeout};

use crate::request::health::{UNCONFIRMED_REASON, wait_until_ready};
use crate::request::node_state::NodeState;
use crate::request::problem::{Code, Outcome, Problem};
use crate::status::application_health::STALE_REASON;

const RETRY_DELAY: Duration = Duration::from_millis(100);

fn is_setting_up(node: &NodeState) -> bool {
    node.hosted.is_setting_up.load(Ordering::Relaxed)
        && !node.is_stopping()
        && !node.store.is_compute_only
}

/// During the setup, waits until the store is open.
pub(super) async fn wait_for_store(node: &Weak<NodeState>) {
    if node.upgrade().is_some_and(|node| is_setting_up(&node) && node.store.get().is_none()) {
        wait_until_ready(node, &["disk"]).await;
    }
}

/// Waits until the release may write, as long as a call waits for a leader. Fails if it is stale.
pub(super) async fn wait_for_admission(node: &NodeState) -> Result<(), Problem> {
    loop {
        let admission = node.hosted.health.wait_for_admission();
        match timeout(node.timeouts.request_timeout, admission).await {
            Ok(true) => return Ok(()),
            Ok(false) => return Err(Problem::new(Code::NoLeader, STALE_REASON)),
            Err(_) if is_setting_up(node) => {}
            Err(_) => return Err(Problem::new(Code::NoLeader, UNCONFIRMED_REASON)),
        }
    }
}

/// Runs `call`. During the setup, repeats it for as long as it fails for lack of a leader.
pub(super) async fn retry_during_setup<T, F>(
    node: &NodeState,
    call: impl Fn() -> F,
) -> Result<T, Problem>
where
    F: Future<Output = Result<T, Problem>>,
{
    let mut may_have_applied = false;
    loop {
        let problem = match call().await {
            Ok(value) => return Ok(value),
            Err(problem) => problem,
        };
        let is_outage = matches!(problem.code(), Code::NoLeader | Code::OutcomeUnknown);
        if !(is_outage && problem.is_retryable() && is_setting_up(node)) {
            return Err(if may_have_applied { problem.with_unknown_outcome() } else { problem });
        }
        may_have_applied |= problem.outcome() == Outcome::Unknown;
        // Boxed, so that it does not enlarge the future of every call.
        Box::pin(sleep(RETRY_DELAY)).await;
    }
}

/// Returns whether the setup is running, and one of its indexes is not ready in `view`.
pub(super) fn needs_indexes(node: &NodeState, view: &State) -> bool {
    is_setting_up(node) && node.hosted.indexes.is_pending(view)
}

/// During the setup, waits until the declared indexes are ready, as after a drop.
pub(super) async fn wait_for_indexes(node: &NodeState) {
    let must_wait = || {
        node.store.get().is_some_and(|store| {
            store.unchecked_view().map_or(is_setting_up(node), |view| needs_indexes(node, &view))
        })
    };
    if must_wait() {
        tracing::warn!("the setup waits for its indexes. See hearth index list");
    }
    while must_wait() {
        Box::pin(sleep(RETRY_DELAY)).await;
    }
}
