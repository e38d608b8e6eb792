//! The way to the leader, wherever it is.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hearth_monitoring::traces::{TraceContext, Tracer};
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::command::Command;
use crate::consensus::local::Local;
use crate::consensus::member::Member;
use crate::consensus::outcome::{Outcome, WriteRefusal};
use crate::membership::change::{ChangeRequest, Changed};
use crate::membership::leading::Leading;
use crate::membership::refusal::ChangeRefusal;
use crate::peer::hello::Lane;
use crate::peer::link::CallError;
use crate::peer::message::{RequestV1, ResponseV1};
use crate::peer::peers::Peers;
use crate::state::machine::Raft;
use crate::store::gauges::RaftGauges;
use crate::store::status::MemberReport;

/// How long a member may take to report on itself.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);

/// How often a member is asked whether it is still there.
const GONE_TICK: Duration = Duration::from_millis(50);

/// How long one question for a read index may take: everybody who waits shares it, so a leader that
/// hangs must not hold them for their whole time.
pub(super) const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(1);

/// Pause before the leader that is known is tried again, when nothing changed meanwhile.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// Who leads, as far as this node knows.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Leadership {
    pub(super) term: u64,
    /// Shared: every write looks.
    pub(super) leader: Option<(u64, Arc<Member>)>,
    pub(super) here: bool,
}

/// Finds the leader, for writes and for read indexes.
pub(super) struct Routes {
    pub(super) leadership: watch::Receiver<Leadership>,
    pub(super) local: Arc<Local>,
    pub(super) peers: Arc<Peers>,
    /// Takes the parts of requests that are traced.
    pub(super) tracer: Option<Arc<Tracer>>,
}

impl Routes {
    /// One attempt to have `command` applied. `NotLeader` means that it was not proposed.
    pub(super) async fn write_once(&self, command: Command, deadline: Instant) -> Outcome {
        // This process may have been stopped since the time was looked at, and the answers to repeated writes forgotten.
        if Instant::now() >= deadline {
            return Err(WriteRefusal::NotLeader(None));
        }
        let leadership = self.leadership.borrow().clone();
        let (id, member) = match leadership.leader {
            _ if leadership.here => return self.local.propose_until(command, deadline).await,
            Some(leader) => leader,
            None => return Err(WriteRefusal::NotLeader(None)),
        };
        let link = self.peers.link(Lane::Forward, id, &member.peer);
        let request = RequestV1::Write { command: command.bytes() };
        let timeout = deadline.saturating_duration_since(Instant::now());
        let span = self.tracer.as_ref().and_then(|tracer| tracer.current_part("forward"));
        let answer = match span {
            None => link.call(&request, timeout).await,
            Some(mut span) => {
                span.asks_another();
                span.note("hearth.leader", member.name.clone());
                let TraceContext { trace_id, span_id } = span.context();
                let traced = RequestV1::WriteTraced { command: command.bytes(), trace_id, span_id };
                link.call(&traced, timeout).await
            }
        };
        let (result, label) = match answer {
            Ok(ResponseV1::Write(Ok(written))) => (Ok(written.into()), "applied"),
            Ok(ResponseV1::Write(Err(refusal))) => (Err(refusal.into()), "refused"),
            Ok(other) => {
                let reason = format!("{member}: unexpected answer to a write: {other:?}");
                (Err(WriteRefusal::OutcomeUnknown(reason)), "unknown")
            }
            Err(CallError::NotSent(reason) | CallError::TooOld(reason)) => {
                tracing::debug!(leader = %member, reason, "a write could not be forwarded");
                (Err(WriteRefusal::NotLeader(None)), "not_sent")
            }
            Err(CallError::Unanswered(reason)) => (Err(WriteRefusal::OutcomeUnknown(reason)), "unknown"),
        };
        self.local.note_forwarded(label);
        result
    }

    /// One attempt to have the leader make a change of the members.
    pub(super) async fn change_once(
        &self,
        leading: &Leading,
        request: &ChangeRequest,
        deadline: Instant,
    ) -> Result<Changed, ChangeRefusal> {
        let leadership = self.leadership.borrow().clone();
        let (id, member) = match leadership.leader {
            _ if leadership.here => return leading.make(request, deadline).await,
            Some(leader) => leader,
            None => return Err(ChangeRefusal::NotLeader(None)),
        };
        let link = self.peers.link(Lane::Vital, id, &member.peer);
        let timeout = deadline.saturating_duration_since(Instant::now());
        match link.call(&RequestV1::Change(request.clone()), timeout).await {
            Ok(ResponseV1::Change(made)) => made,
            Ok(other) => {
                Err(ChangeRefusal::OutcomeUnknown(format!("{member}: unexpected answer: {other:?}")))
            }
            Err(CallError::NotSent(_)) => Err(ChangeRefusal::NotLeader(None)),
            Err(CallError::TooOld(_)) => {
                let reason = format!("{member} leads, and runs an earlier release: upgrade it first");
                Err(ChangeRefusal::Level(reason))
            }
            Err(CallError::Unanswered(reason)) => Err(ChangeRefusal::OutcomeUnknown(reason)),
        }
    }

    /// One question for a read index, here or at the leader.
    pub(super) async fn read_index_once(&self) -> Result<u64, ()> {
        let leadership = self.leadership.borrow().clone();
        let (id, member) = match leadership.leader {
            _ if leadership.here => return self.local.read_index.get_for_all().await.map_err(|_| ()),
            Some(leader) => leader,
            None => return Err(()),
        };
        let link = self.peers.link(Lane::Vital, id, &member.peer);
        match link
            .call(&RequestV1::ReadIndex { held: self.local.read_index.held_vote() }, READ_INDEX_TIMEOUT)
            .await
        {
            Ok(ResponseV1::ReadIndex(Ok(index))) => Ok(index),
            refused => {
                tracing::debug!(leader = %member, ?refused, "no read index");
                Err(())
            }
        }
    }

    pub(super) async fn report(&self, id: u64, member: &Member) -> Result<MemberReport, String> {
        let link = self.peers.link(Lane::Vital, id, &member.peer);
        match link.call(&RequestV1::Status, REPORT_TIMEOUT).await {
            Ok(ResponseV1::Status(status)) => Ok((*status).into()),
            Ok(other) => Err(format!("unexpected answer: {other:?}")),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Asks a member something that is not Raft's business; see [`crate::peer::questions`].
    ///
    /// # Errors
    /// Why there is no answer, as a phrase.
    pub(super) async fn ask(
        &self,
        id: u64,
        member: &Member,
        topic: &str,
        question: &[u8],
        timeout: Duration,
    ) -> Result<Bytes, String> {
        let link = self.peers.link(Lane::Ask, id, &member.peer);
        match link.call(&RequestV1::Ask { topic, question }, timeout).await {
            Ok(ResponseV1::Answer(answer)) => Ok(answer),
            Ok(ResponseV1::Failed(reason)) => Err(reason),
            Ok(other) => Err(format!("unexpected answer: {other:?}")),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Waits until a member does not answer.
    pub(super) async fn gone(&self, id: u64) {
        let member = self.local.raft.metrics().borrow_watched().membership_config.get_node(&id).cloned();
        let Some(member) = member else { return };
        while self.report(id, &member).await.is_ok() {
            tokio::time::sleep(GONE_TICK).await;
        }
    }

    /// Waits until who leads changes, or a moment.
    pub(super) async fn pause(&self) {
        let mut leadership = self.leadership.clone();
        leadership.mark_unchanged();
        // A change, its end, or the pause: each is a reason to look again.
        drop(tokio::time::timeout(RETRY_PAUSE, leadership.changed()).await);
    }
}

/// Follows openraft's metrics with what routing needs. `last_term` is the one of the last vote before this start.
pub(super) fn watch_leadership(
    raft: &Raft,
    gauges: &RaftGauges,
    last_term: u64,
) -> (watch::Receiver<Leadership>, JoinHandle<()>) {
    let (sender, receiver) = watch::channel(Leadership::default());
    let mut metrics = raft.server_metrics();
    let own_id = *raft.node_id();
    let (elections, leader_changes) = (gauges.elections.clone(), gauges.leader_changes.clone());
    let mut stood_in_term = last_term;
    let task = tokio::spawn(async move {
        loop {
            let now = metrics.borrow_watched().clone();
            // Who stands votes for itself, in a term that is new.
            let vote = &now.vote.leader_id;
            if vote.voted_for == own_id && vote.term > stood_in_term {
                stood_in_term = vote.term;
                elections.inc();
            }
            let leader = now.current_leader.and_then(|id| {
                now.membership_config.get_node(&id).map(|member| (id, Arc::new(member.clone())))
            });
            let leadership = Leadership {
                term: now.vote.leader_id.term,
                here: now.state == ServerState::Leader && now.current_leader == Some(own_id),
                leader,
            };
            // openraft names a leader before its term is on disk, beside the term before. Both are there a moment later.
            let is_settled = now.current_leader.is_none_or(|id| id == vote.voted_for);
            sender.send_if_modified(|before| {
                if *before == leadership {
                    return false;
                }
                // A leader whose address has changed is the same one.
                let id = |of: &Leadership| of.leader.as_ref().map(|(id, _)| *id);
                if id(&leadership).is_some()
                    && (id(before), before.term) != (id(&leadership), leadership.term)
                    && is_settled
                {
                    leader_changes.inc();
                    let leader = leadership.leader.as_ref().map(|(_, member)| member.name.as_str());
                    tracing::info!(leader, term = leadership.term, "a leader was elected");
                } else if before.leader.is_some() && leadership.leader.is_none() {
                    tracing::warn!(term = leadership.term, "the leader is lost");
                }
                *before = leadership;
                true
            });
            if metrics.changed().await.is_err() {
                return;
            }
        }
    });
    (receiver, task)
}
