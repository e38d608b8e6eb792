//! The origin of the replicated part of the policy: a member's store, or the copy that a compute-only
//! node follows.

use std::sync::Arc;

use arc_swap::Guard;
use hearthdb_raft::{PolicyFollower, RaftStore};
use hearthdb_state::state::contents::View;
use hearthdb_state::state::policy::Policy;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::request::buffers::Requester;
use crate::request::node_state::NodeState;
use crate::request::problem::{Code, Problem};

#[derive(Clone, Copy)]
pub(super) enum PolicySource<'a> {
    Store(&'a RaftStore),
    Follower(&'a PolicyFollower),
    /// The store is not open yet, or the node has no cluster.
    None,
}

impl NodeState {
    pub(super) fn policy_source(&self) -> PolicySource<'_> {
        match (self.store.get(), &self.access.follower) {
            (Some(store), _) => PolicySource::Store(store),
            (None, Some(follower)) => PolicySource::Follower(follower),
            (None, None) => PolicySource::None,
        }
    }

    /// Waits until the local policy includes every change from before this call, or fails with 503.
    pub(super) async fn refresh_policy(&self, requester: Requester<'_>) -> Result<(), Problem> {
        let Some(follower) = &self.access.follower else {
            return self.store().await?.linearizable_view(requester).await.map(drop);
        };
        let limit = self.timeouts.request_timeout;
        timeout(limit, follower.refresh()).await.map_err(|_| {
            let detail = format!(
                "no member sent the access policy to this compute-only node within {limit:?}. Retry \
                 later, or see the node's log"
            );
            Problem::new(Code::NoLeader, detail)
        })
    }
}

impl PolicySource<'_> {
    /// Returns whether a leader has confirmed the policy since this node started.
    pub(super) fn is_known(self) -> bool {
        match self {
            Self::Store(store) => store.is_policy_known(),
            Self::Follower(follower) => follower.is_policy_known(),
            Self::None => false,
        }
    }

    pub(super) fn policy(self) -> Guard<Arc<Policy>> {
        match self {
            Self::Store(store) => store.policy(),
            Self::Follower(follower) => follower.policy(),
            Self::None => Guard::from_inner(Arc::default()),
        }
    }

    /// Returns a view with the stored tokens and logins.
    pub(super) fn view(self) -> Option<View> {
        match self {
            Self::Store(store) => store.unchecked_view().ok(),
            Self::Follower(follower) => follower.view(),
            Self::None => None,
        }
    }

    pub(super) fn now_ms(self) -> u64 {
        match self {
            Self::Store(store) => store.now_ms(),
            Self::Follower(follower) => follower.now_ms(),
            Self::None => 0,
        }
    }

    pub(super) fn changes(self) -> Option<watch::Receiver<()>> {
        match self {
            Self::Store(store) => Some(store.policy_changes()),
            Self::Follower(follower) => Some(follower.policy_changes()),
            Self::None => None,
        }
    }
}
