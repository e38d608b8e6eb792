//! The turn of a queue to run its interrupted jobs.
//!
//! One lock covers all queues, so that two bad jobs cannot crash two voters at once. The lock of a node that
//! dies lasts until its session expires. The next queue then finds that no voter is spare.

use std::sync::Arc;

use hearthdb_raft::RaftStore;
use hearthdb_server::status::jobs::{INTERRUPTED_LOCK, is_paused, state_range};
use hearthdb_store::queue::layout::{JobState, QueueKeys};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::jobs::POLL_INTERVAL;
use crate::jobs::members::can_lose_this_node;
use crate::jobs::session::Session;

/// A queue starts jobs for this many polls, and gives up its turn when those have ended.
const POLLS_MAX: u32 = 8;

/// The permission to start interrupted jobs. The lock is held for as long as a clone exists.
#[derive(Clone, Default)]
pub(super) struct Turn(Arc<()>);

/// Keeps a turn in `offered` while the interrupted jobs of a queue may start.
pub(super) async fn offer(
    raft: &RaftStore,
    session: &Session,
    keys: QueueKeys<'_>,
    offered: watch::Sender<Option<Turn>>,
) -> ! {
    let is_wanted = || {
        let Ok(view) = raft.unchecked_view() else { return false };
        view.count_client_keys(&state_range(keys, JobState::Interrupted)) > 0
            && view
                .job_holding(&keys.lock())
                .is_some_and(|entry| entry.request.session == session.id)
            && !is_paused(&view, keys)
    };
    let is_free =
        || raft.unchecked_view().is_ok_and(|view| view.job_holding(INTERRUPTED_LOCK).is_none());
    loop {
        sleep(POLL_INTERVAL).await;
        if !(is_wanted() && is_free() && can_lose_this_node(raft).await) {
            continue;
        }
        match session.try_lock(INTERRUPTED_LOCK, keys.0).await {
            Ok(Some(_)) => {
                let turn = Turn::default();
                for _ in 0..POLLS_MAX {
                    if !(is_wanted() && can_lose_this_node(raft).await) {
                        break;
                    }
                    offered.send_replace(Some(turn.clone()));
                    sleep(POLL_INTERVAL).await;
                }
                offered.send_replace(None);
                while Arc::strong_count(&turn.0) > 1 {
                    sleep(POLL_INTERVAL).await;
                }
            }
            Ok(None) => continue,
            Err(error) => tracing::warn!(queue = keys.0, "cannot resume jobs; retrying: {error:#}"),
        }
        session.unlock(INTERRUPTED_LOCK).await;
        // The other queues come first.
        sleep(POLL_INTERVAL).await;
    }
}
