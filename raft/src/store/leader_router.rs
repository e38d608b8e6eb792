//! Routes requests to the leader, whether it is this node or a peer.

use std::sync::Arc;
use std::time::Duration;

use hearthdb_monitoring::supervisor::essential;
use hearthdb_monitoring::traces::{self, TraceContext};
use hearthdb_state::command::Command;
use hearthdb_state::types::member::Member;
use hearthdb_state::types::write_outcome::{ProposeError, ProposeResult};
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tracing::Instrument;

use crate::consensus::history_check::HistoryCheck;
use crate::consensus::metrics::ConsensusMetrics;
use crate::consensus::proposer::Proposer;
use crate::consensus::read_index::ReadIndex;
use crate::consensus::state_machine::Raft;
use crate::membership::reconfiguration::MembershipManager;
use crate::messages::member_change::{ChangeOutcome, ChangeRequest};
use crate::messages::member_change_error::ChangeError;
use crate::store::metrics::RaftGauges;
use crate::store::status::MemberReport;
use crate::transport::handshake::message::Channel;
use crate::transport::peers::Peers;
use crate::transport::rpc::link::CallError;
use crate::transport::rpc::message::{ApplicationV1, RequestV1, ResponseV1};
use crate::transport::rpc::topic::Topic;

/// Timeout for a member's status report.
pub(super) const REPORT_TIMEOUT: Duration = Duration::from_millis(500);

/// Polling interval while waiting for a member to become unreachable.
const REACHABILITY_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Timeout for one read index request. All waiting reads share the request, so an unresponsive
/// leader must not use up their entire timeout.
pub(super) const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(1);

/// Delay before retrying the known leader if leadership has not changed.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// This node's view of the current leader.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Leadership {
    pub(super) term: u64,
    /// The leader's ID and member record. The record is shared because every write reads it.
    pub(super) leader: Option<(u64, Arc<Member>)>,
    pub(super) is_leader: bool,
}

impl Leadership {
    pub(super) fn leader_id(&self) -> Option<u64> {
        self.leader.as_ref().map(|(id, _)| *id)
    }
}

/// A router that sends writes and read index requests to the leader.
pub(crate) struct LeaderRouter {
    pub(super) leadership: watch::Receiver<Leadership>,
    pub(super) raft: Raft,
    pub(super) proposer: Arc<Proposer>,
    pub(super) read_index: Arc<ReadIndex>,
    pub(super) history: Arc<HistoryCheck>,
    pub(super) metrics: Arc<ConsensusMetrics>,
    pub(super) peers: Arc<Peers>,
}

impl LeaderRouter {
    /// Makes one attempt to apply `command`. `NotLeader` means that the command was not proposed.
    pub(super) async fn try_write(&self, command: Command, deadline: Instant) -> ProposeResult {
        // The process may have been paused since the caller checked the deadline, and the cached
        // response for a retried write may have expired in the meantime.
        if Instant::now() >= deadline {
            return Err(ProposeError::NotLeader(None));
        }
        let remote_leader = match &*self.leadership.borrow() {
            leadership if leadership.is_leader => None,
            Leadership { leader: None, .. } => return Err(ProposeError::NotLeader(None)),
            Leadership { leader, .. } => leader.clone(),
        };
        let Some((id, member)) = remote_leader else {
            return self.proposer.propose_until(command, deadline).await;
        };
        let link = self.peers.link(Channel::Forward, id, &member.peer);
        let timeout = deadline.saturating_duration_since(Instant::now());
        let response = match traces::current() {
            None => link.call(&RequestV1::Write { command: command.bytes() }, timeout).await,
            Some(parent) => {
                let span = tracing::info_span!(
                    target: traces::TARGET,
                    "forward",
                    otel.kind = "client",
                    hearth.leader = member.name,
                );
                let TraceContext { trace_id, span_id, state } =
                    span.in_scope(traces::current).unwrap_or(parent);
                let call = async {
                    let (command, state) = (command.bytes(), state.as_str());
                    let traced = RequestV1::WriteTracedV2 { command, trace_id, span_id, state };
                    link.call(&traced, timeout).await
                };
                // Boxed, so that it does not enlarge the future of untraced writes.
                Box::pin(call.instrument(span)).await
            }
        };
        let (result, label) = match response {
            Ok(ResponseV1::Write(Ok(written))) => (Ok(written.into()), "applied"),
            Ok(ResponseV1::Write(Err(rejection))) => (Err(rejection.into()), "refused"),
            Ok(other) => {
                let reason = format!("{member}: unexpected response to a write: {other:?}");
                (Err(ProposeError::OutcomeUnknown(reason)), "unknown")
            }
            Err(CallError::NotSent(reason) | CallError::UnsupportedByPeer(reason)) => {
                tracing::debug!(leader = %member, reason, "failed to forward a write");
                (Err(ProposeError::NotLeader(None)), "not_sent")
            }
            Err(CallError::NoResponse(reason)) => {
                (Err(ProposeError::OutcomeUnknown(reason)), "unknown")
            }
        };
        self.metrics.count_forwarded(label);
        result
    }

    /// Like [`LeaderRouter::try_write`], but gives up soon after another node has become the
    /// leader. A deposed leader that is cut off from its successor never learns the outcome.
    pub(super) async fn try_idempotent_write(
        &self,
        command: Command,
        deadline: Instant,
    ) -> ProposeResult {
        let mut leadership = self.leadership.clone();
        let leader = leadership.borrow().leader_id();
        let replaced = async {
            let has_successor = |it: &Leadership| it.leader.is_some() && it.leader_id() != leader;
            leadership.wait_for(has_successor).await.map(drop).ok()?;
            // After a leadership transfer, a definite response is about to arrive.
            tokio::time::sleep(Duration::from_millis(self.raft.config().heartbeat_interval)).await;
            Some(ProposeError::OutcomeUnknown("the leader was replaced".to_owned()))
        };
        tokio::select! {
            biased;
            result = self.try_write(command, deadline) => result,
            Some(error) = replaced => Err(error),
        }
    }

    /// Makes one attempt to perform a membership change through the leader.
    pub(super) async fn try_change_membership(
        &self,
        membership: &MembershipManager,
        request: &ChangeRequest,
        deadline: Instant,
    ) -> Result<ChangeOutcome, ChangeError> {
        let leadership = self.leadership.borrow().clone();
        let (id, member) = match leadership.leader {
            _ if leadership.is_leader => return membership.execute(request, deadline).await,
            Some(leader) => leader,
            None => return Err(ChangeError::NotLeader(None)),
        };
        let link = self.peers.link(Channel::Control, id, &member.peer);
        let timeout = deadline.saturating_duration_since(Instant::now());
        match link.call(&RequestV1::Change(request.clone()), timeout).await {
            Ok(ResponseV1::Change(result)) => result,
            Ok(other) => Err(ChangeError::OutcomeUnknown(format!(
                "{member}: unexpected response: {other:?}"
            ))),
            Err(CallError::NotSent(_) | CallError::UnsupportedByPeer(_)) => {
                Err(ChangeError::NotLeader(None))
            }
            Err(CallError::NoResponse(reason)) => Err(ChangeError::OutcomeUnknown(reason)),
        }
    }

    /// Makes one attempt to get a read index, locally or from the leader. Unless it `is_gated`, it does not wait
    /// for the [removal of expired keys](crate::consensus::expiry_gate).
    pub(super) async fn try_read_index(&self, is_gated: bool) -> Result<u64, ()> {
        let leadership = self.leadership.borrow().clone();
        let (id, member) = match leadership.leader {
            _ if leadership.is_leader && is_gated => {
                return self.read_index.request_index_uncoalesced().await.map_err(|_| ());
            }
            _ if leadership.is_leader => {
                return self.read_index.ungated_index(None).await.map_err(|_| ());
            }
            Some(leader) => leader,
            None => return Err(()),
        };
        let link = self.peers.link(Channel::Control, id, &member.peer);
        let (sender_vote, timeout) =
            (self.read_index.current_vote(), self.peers.timeout(READ_INDEX_TIMEOUT));
        let gated = RequestV1::ReadIndex { sender_vote };
        let ungated = RequestV1::UngatedReadIndex { sender_vote };
        let mut response = link.call(if is_gated { &gated } else { &ungated }, timeout).await;
        if let Err(CallError::UnsupportedByPeer(_)) = response {
            response = link.call(&gated, timeout).await;
        }
        match response {
            Ok(ResponseV1::ReadIndex(Ok(index))) => {
                self.history.verify(id).await.then_some(index).ok_or(())
            }
            response => {
                tracing::debug!(leader = %member, ?response, "failed to get a read index");
                Err(())
            }
        }
    }

    pub(super) async fn fetch_report(
        &self,
        id: u64,
        member: &Member,
    ) -> Result<MemberReport, String> {
        let link = self.peers.link(Channel::Control, id, &member.peer);
        match link.call(&RequestV1::Status, self.peers.timeout(REPORT_TIMEOUT)).await {
            Ok(ResponseV1::Status(status)) => Ok((*status).into()),
            Ok(other) => Err(format!("unexpected response: {other:?}")),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Returns none for a member that does not respond, which its report shows.
    pub(super) async fn fetch_aside_directories(&self, id: u64, member: &Member) -> Vec<String> {
        let link = self.peers.link(Channel::Control, id, &member.peer);
        match link.call(&RequestV1::AsideDirectories, self.peers.timeout(REPORT_TIMEOUT)).await {
            Ok(ResponseV1::AsideDirectories(paths)) => paths,
            _ => Vec::new(),
        }
    }

    /// Returns the application of a member, if it responds in time and its release reports one.
    pub(super) async fn fetch_application(
        &self,
        id: u64,
        member: &Member,
    ) -> Option<ApplicationV1> {
        let link = self.peers.link(Channel::Control, id, &member.peer);
        match link.call(&RequestV1::Application, self.peers.timeout(REPORT_TIMEOUT)).await {
            Ok(ResponseV1::Application(application)) => Some(application),
            _ => None,
        }
    }

    /// Sends an application-level request to a member. See [`crate::transport::rpc::admin`].
    ///
    /// # Errors
    /// Returns a short description of the failure.
    pub(super) async fn query<Request, Response>(
        &self,
        id: u64,
        member: &Member,
        topic: &Topic<Request, Response>,
        request: &Request,
        timeout: Duration,
    ) -> Result<Response, String> {
        let link = self.peers.link(Channel::Admin, id, &member.peer);
        topic.call(&link, request, timeout).await.map_err(|error| error.to_string())?
    }

    /// Waits until a member stops responding.
    pub(super) async fn wait_until_unreachable(&self, id: u64) {
        let member = self.raft.metrics().borrow_watched().membership_config.get_node(&id).cloned();
        let Some(member) = member else { return };
        while self.fetch_report(id, &member).await.is_ok() {
            tokio::time::sleep(REACHABILITY_POLL_INTERVAL).await;
        }
    }

    /// Waits for a leadership change or a short delay, whichever comes first.
    pub(super) async fn wait_before_retry(&self) {
        let mut leadership = self.leadership.clone();
        leadership.mark_unchanged();
        wait_for_change(&mut leadership, RETRY_DELAY).await;
    }
}

/// Waits until `leadership` changes or `delay` has passed. The channel closes if Raft fails, which
/// must not turn the caller's retries into a busy loop.
pub(super) async fn wait_for_change(leadership: &mut watch::Receiver<Leadership>, delay: Duration) {
    tokio::select! {
        biased;
        Ok(()) = leadership.changed() => {}
        () = tokio::time::sleep(delay) => {}
    }
}

/// Spawns a task that derives the leadership status from openraft's metrics. `last_term` is the
/// term of the last vote before this startup.
pub(super) fn watch_leadership(
    raft: &Raft,
    gauges: &RaftGauges,
    last_term: u64,
    failure: watch::Sender<Option<String>>,
) -> (watch::Receiver<Leadership>, JoinHandle<()>) {
    let (sender, receiver) = watch::channel(Leadership::default());
    let mut metrics = raft.server_metrics();
    let own_id = *raft.node_id();
    let (elections, leader_changes) = (gauges.elections.clone(), gauges.leader_changes.clone());
    let mut last_campaign_term = last_term;
    let task = async move {
        loop {
            let current = metrics.borrow_watched().clone();
            // A candidate votes for itself in a new term.
            let vote = &current.vote.leader_id;
            if vote.voted_for == own_id && vote.term > last_campaign_term {
                last_campaign_term = vote.term;
                elections.inc();
            }
            let leader = current.current_leader.and_then(|id| {
                current.membership_config.get_node(&id).map(|member| (id, Arc::new(member.clone())))
            });
            let leadership = Leadership {
                term: current.vote.leader_id.term,
                is_leader: current.state == ServerState::Leader
                    && current.current_leader == Some(own_id),
                leader,
            };
            // openraft reports a new leader together with the previous term until the new term is
            // durable. The two become consistent shortly afterwards.
            let is_settled = current.current_leader.is_none_or(|id| id == vote.voted_for);
            sender.send_if_modified(|before| {
                if *before == leadership {
                    return false;
                }
                // An address change alone is not a leader change.
                let id = Leadership::leader_id;
                if id(&leadership).is_some()
                    && (id(before), before.term) != (id(&leadership), leadership.term)
                    && is_settled
                {
                    leader_changes.inc();
                    let leader = leadership.leader.as_ref().map(|(_, member)| member.name.as_str());
                    tracing::info!(leader, term = leadership.term, "a leader was elected");
                } else if before.leader.is_some() && leadership.leader.is_none() {
                    tracing::warn!(term = leadership.term, "lost the leader");
                }
                *before = leadership;
                true
            });
            if metrics.changed().await.is_err() {
                return;
            }
        }
    };
    (receiver, tokio::spawn(essential("leadership", failure, task)))
}

#[cfg(test)]
#[cfg(feature = "simulation")]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn simulated_retry_is_delayed_after_raft_has_failed() {
        let (mut closed, started) = (watch::channel(Leadership::default()).1, Instant::now());
        wait_for_change(&mut closed, RETRY_DELAY).await;
        assert_eq!(started.elapsed(), RETRY_DELAY);
    }
}
