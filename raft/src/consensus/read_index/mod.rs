//! Read index: the log index that a linearizable read must wait for.
//!
//! **Overview.** A read index is valid if, at some point after the read started, a majority had not
//! voted for a later leader. Nothing that the read must see can then have been committed elsewhere
//! (Ongaro's dissertation, 6.4). The protocol therefore queries the vote that each node holds, and
//! reads it from the log without going through the Raft core. A follower includes its own vote in
//! its request. In a cluster of three, that vote and the leader's form a majority, so one round
//! trip is enough. For its own reads, and in larger clusters, the leader queries the other voters.
//!
//! **Safety.**
//! - A node grants a vote only after the log has it ([`CurrentVote`] changes before that), so a
//!   node that holds the leader's vote has not helped to elect a later leader. Any two majorities
//!   intersect.
//! - Votes are sampled after the reads that they cover have started: by the follower before it
//!   sends its request, by the leader when it receives the request, and by other voters when the
//!   leader queries them.
//! - The index covers everything that any node may have exposed: the entries that this leader has
//!   applied, and hence acknowledged, and those that it advertised as committed, which followers
//!   may have applied first ([`crate::transport::peers::advertised_commit`]).
//! - Entries committed by earlier leaders are covered by an entry that this leader committed in its
//!   own term, with the same vote and in the same process ([`TermCommit`]). A restarted node still
//!   holds its old vote, but does not lead with it and has no such confirmation.
//!
//! Leases are deliberately not used, so correctness does not depend on clocks.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use hearthdb_io::threads::coalesce::Coalescer;
use hearthdb_state::types::id_codec::{LogIdV1, VoteV1};
use hearthdb_state::types::raft::{StoredMembership, TypeConfig};
use hearthdb_storage::log::current_vote::CurrentVote;
use openraft::ServerState;
use openraft::metrics::RaftMetrics;
use parking_lot::Mutex;

use crate::consensus::expiry_gate::ExpiryGate;
use crate::consensus::state_machine::{Raft, StateHandle, latest_membership};
use crate::transport::handshake::message::Channel;
use crate::transport::peers::Peers;
use crate::transport::rpc::message::{ReadRejectionV1, RequestV1, ResponseV1};

/// Time that the leader waits for the other voters' votes. Callers retry after it elapses.
const VOTES_TIMEOUT: Duration = Duration::from_millis(500);

/// Delay before also querying the voters outside the previous quorum. It is many times a typical
/// response time, yet too short for a caller to notice.
const HEDGE_DELAY: Duration = Duration::from_millis(10);

/// Proof that this node, as the leader with `vote`, has committed up to `index`, including an entry
/// of its own term.
#[derive(Debug, Clone, Copy)]
struct TermCommit {
    vote: VoteV1,
    index: u64,
}

/// Provides read indexes on the leader, and reports the vote that this node holds.
pub(crate) struct ReadIndex {
    checker: Arc<QuorumChecker>,
    coalesced: Coalescer<Result<u64, ReadRejectionV1>>,
}

struct QuorumChecker {
    raft: Raft,
    current_vote: Arc<CurrentVote>,
    peers: Arc<Peers>,
    state_handle: StateHandle,
    expiry_gate: Arc<ExpiryGate>,
    term_commit: Mutex<Option<TermCommit>>,
    /// The last quorum that confirmed this node's leadership, including this node.
    last_quorum: Mutex<BTreeSet<u64>>,
}

impl ReadIndex {
    /// Starts the task that queries the other voters. The task stops when this value is dropped.
    pub(crate) fn new(
        raft: Raft,
        current_vote: Arc<CurrentVote>,
        peers: Arc<Peers>,
        state_handle: StateHandle,
        expiry_gate: Arc<ExpiryGate>,
    ) -> Self {
        let checker = Arc::new(QuorumChecker {
            raft,
            current_vote,
            peers,
            state_handle,
            expiry_gate,
            term_commit: Mutex::default(),
            last_quorum: Mutex::default(),
        });
        let shared = Arc::clone(&checker);
        let confirm = move || {
            let checker = Arc::clone(&shared);
            async move { checker.confirm_read_index().await }
        };
        let coalesced = Coalescer::pipelined(confirm, Result::is_ok);
        Self { checker, coalesced }
    }

    /// Returns the vote that this node holds.
    pub(crate) fn current_vote(&self) -> VoteV1 {
        self.checker.current_vote.get()
    }

    /// Returns whether a majority of the known voters, not counting this node, follow the leader
    /// that `vote` names.
    pub(crate) async fn has_quorum_for(&self, vote: VoteV1) -> bool {
        let membership = latest_membership(&self.checker.raft);
        let others = membership.voter_ids().filter(|id| *id != self.checker.own_id());
        let held = join_all(others.map(|id| self.checker.query_vote(&membership, id))).await;
        let followers = held
            .into_iter()
            .filter(|(_, held)| held.is_some_and(|held| held.same_term_and_candidate(&vote)));
        is_quorum(&membership, &followers.map(|(id, _)| id).collect())
    }

    /// Returns a read index for reads that started before this call. Concurrent callers share the
    /// queries to other voters.
    ///
    /// # Errors
    /// Returns [`ReadRejectionV1`] if this node is not the leader, no majority confirmed its
    /// leadership in time, or the [`ExpiryGate`] stays closed.
    pub(crate) async fn request_index(&self) -> Result<u64, ReadRejectionV1> {
        self.coalesced.request().await.unwrap_or(Err(ReadRejectionV1::NotLeader(None)))
    }

    /// Like [`ReadIndex::request_index`], but without coalescing, for a caller that already batches
    /// reads.
    pub(crate) async fn request_index_uncoalesced(&self) -> Result<u64, ReadRejectionV1> {
        self.checker.confirm_read_index().await
    }

    /// Returns a read index for reads on `node`, which reported holding `vote` after they started.
    /// Returns `None` unless the two nodes' votes form a quorum, and the [`ExpiryGate`] is open.
    pub(crate) fn index_for_follower_vote(&self, node: u64, vote: VoteV1) -> Option<u64> {
        let term_commit = self.checker.confirm_with_vote(node, vote)?;
        self.checker.expiry_gate.is_open().then(|| self.checker.read_index(term_commit))
    }

    /// Returns a read index whatever the state of the [`ExpiryGate`], so the state may then have expired keys.
    /// `follower` is a node, and a vote that it is known to have held since the read began.
    pub(crate) async fn ungated_index(
        &self,
        follower: Option<(u64, VoteV1)>,
    ) -> Result<u64, ReadRejectionV1> {
        let checker = &self.checker;
        match follower.and_then(|(node, vote)| checker.confirm_with_vote(node, vote)) {
            Some(term_commit) => Ok(checker.read_index(term_commit)),
            None => checker.confirm_index(checker.term_commit().await?).await,
        }
    }
}

impl QuorumChecker {
    fn own_id(&self) -> u64 {
        *self.raft.node_id()
    }

    /// Returns the recorded commit of this term, if it matches the vote that this node holds.
    fn current_term_commit(&self) -> Option<TermCommit> {
        let term_commit = *self.term_commit.lock();
        term_commit.filter(|term_commit| term_commit.vote == self.current_vote.get())
    }

    /// Returns an index that covers everything acknowledged, or exposed by any node, before this
    /// call.
    fn read_index(&self, term_commit: TermCommit) -> u64 {
        term_commit
            .index
            .max(self.state_handle.applied_index())
            .max(self.peers.advertised_commit.index())
    }

    /// Returns the commit of this term if this node and `node`, which holds `vote`, form a quorum for it.
    fn confirm_with_vote(&self, node: u64, vote: VoteV1) -> Option<TermCommit> {
        self.current_term_commit().filter(|term_commit| {
            vote.same_term_and_candidate(&term_commit.vote)
                && is_quorum(&latest_membership(&self.raft), &[self.own_id(), node].into())
        })
    }

    async fn confirm_read_index(&self) -> Result<u64, ReadRejectionV1> {
        let term_commit = self.term_commit().await?;
        // The index must cover the removals that have opened the gate.
        if !self.expiry_gate.is_open() && !self.expiry_gate.wait().await {
            return Err(ReadRejectionV1::NoQuorum);
        }
        self.confirm_index(term_commit).await
    }

    /// Returns the present read index, once a majority has reported the vote of `term_commit`.
    async fn confirm_index(&self, term_commit: TermCommit) -> Result<u64, ReadRejectionV1> {
        let index = self.read_index(term_commit);
        let membership = latest_membership(&self.raft);
        let mut votes = BTreeSet::from([self.own_id()]);
        if is_quorum(&membership, &votes) {
            return Ok(index);
        }
        // Query the previous quorum first, if it is still sufficient. Query the remaining voters if
        // one of those fails or is slow.
        let previous = self.last_quorum.lock().clone();
        let is_sufficient = is_quorum(&membership, &(&previous | &votes));
        let others: Vec<u64> = membership.voter_ids().filter(|id| *id != self.own_id()).collect();
        let (first, mut rest): (Vec<u64>, _) =
            others.into_iter().partition(|id| !is_sufficient || previous.contains(id));
        let query = |id| self.query_vote(&membership, id);
        let mut pending: FuturesUnordered<_> = first.into_iter().map(query).collect();
        let hedge_timer = tokio::time::sleep(HEDGE_DELAY);
        tokio::pin!(hedge_timer);
        loop {
            tokio::select! {
                Some((id, vote)) = pending.next() => {
                    if vote.is_some_and(|vote| vote.same_term_and_candidate(&term_commit.vote)) {
                        votes.insert(id);
                        if is_quorum(&membership, &votes) {
                            *self.last_quorum.lock() =
                                votes;
                            return Ok(index);
                        }
                    } else {
                        pending.extend(rest.drain(..).map(query));
                    }
                }
                () = &mut hedge_timer, if !rest.is_empty() => {
                    pending.extend(rest.drain(..).map(query))
                },
                else => return Err(ReadRejectionV1::NoQuorum),
            }
        }
    }

    /// Returns the vote that voter `id` holds, or `None` if it does not respond in time.
    async fn query_vote(&self, membership: &StoredMembership, id: u64) -> (u64, Option<VoteV1>) {
        let Some(member) = membership.membership().get_node(&id) else {
            return (id, None);
        };
        let link = self.peers.link(Channel::Control, id, &member.peer);
        match link.call(&RequestV1::CurrentVote, self.peers.timeout(VOTES_TIMEOUT)).await {
            Ok(ResponseV1::CurrentVote(vote)) => (id, Some(vote)),
            other => {
                tracing::debug!(
                    %member,
                    response = ?other,
                    "failed to get a voter's vote for a read index"
                );
                (id, None)
            }
        }
    }

    /// Waits until the first entry of this node's term is committed. Only the first calls in
    /// each term wait.
    async fn term_commit(&self) -> Result<TermCommit, ReadRejectionV1> {
        if let Some(term_commit) = self.current_term_commit() {
            return Ok(term_commit);
        }
        let vote = self.current_vote.get();
        let decided = |metrics: &RaftMetrics<TypeConfig>| {
            !is_leader_with(metrics, vote) || commit_index_in_term(metrics, vote).is_some()
        };
        let metrics = self
            .raft
            .wait(Some(VOTES_TIMEOUT))
            .metrics(decided, "an entry of the current term is committed")
            .await;
        let metrics = metrics.map_err(|_| ReadRejectionV1::NoQuorum)?;
        match commit_index_in_term(&metrics, vote).filter(|_| is_leader_with(&metrics, vote)) {
            Some(index) => {
                let term_commit = TermCommit { vote, index };
                *self.term_commit.lock() = Some(term_commit);
                Ok(term_commit)
            }
            None => Err(ReadRejectionV1::NotLeader(metrics.current_leader)),
        }
    }
}

/// Returns whether this node is the leader with `vote`.
fn is_leader_with(metrics: &RaftMetrics<TypeConfig>, vote: VoteV1) -> bool {
    metrics.state == ServerState::Leader && vote.committed && VoteV1::from(metrics.vote) == vote
}

/// Returns the commit index, if that entry belongs to the term of `vote`.
fn commit_index_in_term(metrics: &RaftMetrics<TypeConfig>, vote: VoteV1) -> Option<u64> {
    let last = metrics.cluster_committed.map(LogIdV1::from)?;
    (last.term == vote.term).then_some(last.index)
}

/// Returns whether `votes` form a majority of the voters. During joint consensus, they must do so
/// in every voter set.
pub(crate) fn is_quorum(membership: &StoredMembership, votes: &BTreeSet<u64>) -> bool {
    let configs = membership.membership().get_joint_config();
    !configs.is_empty()
        && configs.iter().all(|voters| voters.intersection(votes).count() * 2 > voters.len())
}

#[cfg(test)]
mod tests;
