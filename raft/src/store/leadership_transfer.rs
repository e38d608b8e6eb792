//! Leadership transfer, used at shutdown and when the leader's storage is impaired.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use tokio::sync::watch;

use crate::consensus::state_machine::Raft;
use crate::store::leader_router::{LeaderRouter, Leadership};
use crate::transport::peers::Peers;

/// Maximum time that a leader waits for its successor at shutdown. This is the timeout of
/// [`RaftStore::transfer_leadership`](crate::store::RaftStore::transfer_leadership).
pub const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for a voter to report whether it is quarantined.
const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_millis(300);

/// A helper that transfers leadership to another voter.
pub(crate) struct LeadershipTransfer {
    raft: Raft,
    peers: Arc<Peers>,
    leadership: watch::Receiver<Leadership>,
}

impl LeadershipTransfer {
    pub(super) fn new(
        raft: Raft,
        peers: Arc<Peers>,
        leadership: watch::Receiver<Leadership>,
    ) -> Self {
        Self { raft, peers, leadership }
    }

    /// Returns whether this node is the leader.
    pub(crate) fn is_leader(&self) -> bool {
        self.leadership.borrow().is_leader
    }

    /// If this node is the leader, transfers leadership to the most up-to-date voter and waits for
    /// completion, with a timeout. If that voter becomes unreachable, for example because all nodes
    /// are shutting down, tries the next one. Returns when no eligible voter is left.
    pub(super) async fn transfer_and_wait(&self, router: &LeaderRouter) {
        let mut leadership = self.leadership.clone();
        let transferred =
            leadership.wait_for(|current| !current.is_leader && current.leader.is_some());
        let attempts = async {
            let mut tried = Vec::new();
            while let Some(successor) = self.start(&tried).await {
                router.wait_until_unreachable(successor).await;
                tried.push(successor);
            }
        };
        tokio::select! {
            _ = transferred => {}
            () = attempts => {}
            () = tokio::time::sleep(TRANSFER_TIMEOUT) => {
                tracing::warn!("leadership transfer did not complete within {TRANSFER_TIMEOUT:?}");
            }
        }
    }

    /// If this node is the leader, starts a transfer to the most up-to-date voter that is neither
    /// in `tried` nor quarantined, and returns that voter's ID. The voter takes over as soon as its
    /// log is durable.
    pub(crate) async fn start(&self, tried: &[u64]) -> Option<u64> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let replication = metrics.replication.filter(|_| self.leadership.borrow().is_leader)?;
        let membership = metrics.membership_config.membership();
        let voters: Vec<u64> = membership.voter_ids().collect();
        let mut others: Vec<_> = replication
            .into_iter()
            .filter(|(id, _)| *id != metrics.id && voters.contains(id) && !tried.contains(id))
            .collect();
        others.sort_by_key(|(_, matched)| Reverse(*matched));
        let mut successor = None;
        for (id, _) in others {
            let Some(member) = membership.get_node(&id) else {
                continue;
            };
            // A pending transfer blocks writes, so skip voters that would reject it. A voter that
            // does not respond may just be busy.
            if !matches!(
                self.peers.is_healthy(id, &member.peer, HEALTH_CHECK_TIMEOUT).await,
                Ok(false)
            ) {
                successor = Some(id);
                break;
            }
        }
        let successor = successor?;
        match self.raft.trigger().transfer_leader(successor).await {
            Ok(()) => Some(successor),
            Err(error) => {
                tracing::warn!(%error, "failed to transfer leadership");
                None
            }
        }
    }
}
