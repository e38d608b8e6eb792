//! Agreement among the voters that the leader has failed, and the choice of the one that campaigns.
//! See [`failure_detector`](crate::store::failover::failure_detector).

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hearthdb_state::types::member::Member;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::TransferLeaderRequest;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};

use crate::consensus::election_gate::ElectionGate;
use crate::consensus::state_machine::Raft;
use crate::store::leader_router::LeaderRouter;
use crate::transport::rpc::topic::{Encoding, Topic};

/// The topic of the requests that voters send each other about a dead leader.
pub(super) const TOPIC: Topic<Leader, CandidateRank> =
    Topic::new("raft/leader-died", Encoding::JSON, Encoding::JSON);

/// Timeout for another voter to detect the failure too and respond.
const AGREEMENT_TIMEOUT: Duration = Duration::from_millis(250);
/// Time to wait for the remaining voters once a majority has responded, because one of them may
/// have the newest log.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(20);

/// A leader and its term.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Leader {
    pub(super) id: u64,
    pub(super) term: u64,
}

/// A voter's rank as a candidate. The newest log wins, and the lowest ID breaks ties.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct CandidateRank {
    /// Whether the voter is willing to campaign.
    #[serde(rename = "stands")]
    may_campaign: bool,
    /// Term and index of the voter's last log entry.
    last: Option<(u64, u64)>,
    id: Reverse<u64>,
}

/// Both sides of the agreement: queries the other voters, and responds to their queries.
pub(super) struct Failover {
    raft: Raft,
    router: Arc<LeaderRouter>,
    elections: Arc<ElectionGate>,
    /// The leader whose failure this node has detected.
    detected: watch::Sender<Option<Leader>>,
}

impl Failover {
    pub(super) fn new(raft: Raft, router: Arc<LeaderRouter>, elections: Arc<ElectionGate>) -> Self {
        Self { raft, router, elections, detected: watch::Sender::new(None) }
    }

    /// Sets the leader whose failure this node confirms to other voters. Returns the previous one.
    pub(super) fn set_detected(&self, leader: Option<Leader>) -> Option<Leader> {
        self.detected.send_replace(leader)
    }

    /// Campaigns if a majority of voters has detected the leader's failure and this node is the
    /// best candidate among them.
    pub(super) async fn attempt(&self, leader: Leader, member: &Member) {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let membership = metrics.membership_config.membership();
        let voters: Vec<u64> = membership.voter_ids().collect();
        let Some(own_rank) = self.local_rank().await.filter(|_| voters.contains(&metrics.id))
        else {
            return;
        };
        let others = membership
            .nodes()
            .filter(|(id, _)| voters.contains(id) && **id != metrics.id && **id != leader.id);
        let mut pending: FuturesUnordered<_> = others
            .map(|(id, voter)| self.router.query(*id, voter, &TOPIC, &leader, AGREEMENT_TIMEOUT))
            .collect();
        let (mut ranks, mut deadline) = (vec![own_rank], Instant::now() + AGREEMENT_TIMEOUT);
        while let Ok(Some(response)) = timeout_at(deadline, pending.next()).await {
            // An error means that the voter is unreachable, or has not detected the failure.
            ranks.extend(response);
            if ranks.len() > voters.len() / 2 {
                deadline = deadline.min(Instant::now() + STRAGGLER_TIMEOUT);
            }
        }
        let is_agreed = ranks.len() > voters.len() / 2;
        if is_agreed && ranks.iter().max() == Some(&own_rank) && own_rank.may_campaign {
            self.campaign(leader, member).await;
        }
    }

    /// Handles another voter's request. Returns this node's rank if it has detected the same
    /// failure.
    ///
    /// # Errors
    /// Returns a short description if this node has not detected the failure.
    pub(super) async fn handle_request(&self, leader: Leader) -> Result<CandidateRank, String> {
        let mut detected = self.detected.subscribe();
        let same = timeout(AGREEMENT_TIMEOUT / 2, detected.wait_for(|it| *it == Some(leader)));
        if !same.await.is_ok_and(|detected| detected.is_ok()) {
            return Err("this node has not detected a leader failure".to_owned());
        }
        Ok(self.local_rank().await.ok_or("the node is stopping")?)
    }

    async fn local_rank(&self) -> Option<CandidateRank> {
        let last = self.raft.with_raft_state(|state| state.log_ids.last().copied()).await.ok()?;
        let last = last.map(|id| (id.committed_leader_id().term, id.index));
        Some(CandidateRank {
            may_campaign: self.elections.may_campaign(),
            last,
            id: Reverse(*self.raft.node_id()),
        })
    }

    /// Campaigns as if the leader had transferred leadership, so that the other voters may vote for
    /// this node immediately. Does nothing if any node, including this one, has campaigned since
    /// `leader` was elected.
    async fn campaign(&self, leader: Leader, member: &Member) {
        let Ok(vote) = self.raft.with_raft_state(|state| *state.vote_ref()).await else {
            return;
        };
        if vote.leader_id.term != leader.term || vote.leader_id.voted_for != leader.id {
            return;
        }
        tracing::info!(
            leader = %member,
            "the leader has died or gone silent; starting an election immediately"
        );
        // Pass no log ID. openraft 0.10.2 would wait for that entry to be durable, and it
        // considers nothing durable between startup and the first message from a leader. The voters
        // still compare logs, as in any election.
        let request = TransferLeaderRequest::new(vote, *self.raft.node_id(), None);
        match self.raft.handle_transfer_leader(request).await {
            Ok(Ok(())) => {}
            result => tracing::debug!(?result, "failed to start an election after the leader died"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_log_wins_and_lowest_id_breaks_ties() {
        let rank = |may_campaign, last, id| CandidateRank { may_campaign, last, id: Reverse(id) };
        let ranks = [
            rank(true, Some((2, 9)), 3),
            rank(true, Some((3, 5)), 2),
            rank(true, Some((3, 5)), 1),
            rank(true, None, 4),
            rank(false, Some((9, 9)), 5),
        ];
        assert_eq!(ranks.iter().max(), Some(&ranks[2]));
        let sent = serde_json::to_vec(&ranks[2]).unwrap();
        assert_eq!(serde_json::from_slice::<CandidateRank>(&sent).unwrap(), ranks[2]);
    }
}
