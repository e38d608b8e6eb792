//! Tracks a command from submission until its result is delivered.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::errors::ClientWriteError;
use openraft::raft::ClientWriteResult;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use crate::command::Command;
use crate::command::reply::ApplyResult;
use crate::consensus::metrics::ConsensusMetrics;
use crate::telemetry::stages::TracedWrite;
use crate::types::raft::{Responder, TypeConfig};
use crate::types::write_outcome::{CommittedWrite, ProposeError, ProposeResult};

/// Flag shared by a queued command and its caller. Whichever takes it first decides whether the
/// command is proposed or withdrawn.
#[derive(Clone, Default)]
pub(crate) struct ProposalClaim(Arc<AtomicBool>);

impl ProposalClaim {
    /// Tries to take the claim. Returns `true` if it was not already taken.
    pub(crate) fn try_claim(&self) -> bool {
        !self.0.swap(true, Ordering::AcqRel)
    }
}

/// A command that is waiting to be proposed. It holds a proposal permit until its result is
/// delivered. The result is delivered exactly once, even if the proposal is dropped during
/// shutdown.
pub(crate) struct Proposal {
    command: Option<Command>,
    respond: Option<Box<dyn FnOnce(ProposeResult) + Send>>,
    started: Instant,
    metrics: Arc<ConsensusMetrics>,
    /// Lets the caller withdraw the command. `None` if it cannot be withdrawn.
    claim: Option<ProposalClaim>,
    /// Whether the command was passed to openraft, after which this node no longer controls its
    /// outcome.
    proposed: bool,
    traced: Option<Box<TracedWrite>>,
    _permit: OwnedSemaphorePermit,
}

impl Proposal {
    pub(crate) fn new(
        command: Command,
        respond: impl FnOnce(ProposeResult) + Send + 'static,
        claim: Option<ProposalClaim>,
        metrics: Arc<ConsensusMetrics>,
        traced: Option<Box<TracedWrite>>,
        permit: OwnedSemaphorePermit,
    ) -> Self {
        Self {
            command: Some(command),
            respond: Some(Box::new(respond)),
            started: Instant::now(),
            metrics,
            claim,
            proposed: false,
            traced,
            _permit: permit,
        }
    }

    /// Returns the time since the proposal was created.
    pub(crate) fn age(&self) -> Duration {
        self.started.elapsed()
    }

    /// Returns the command and the responder that openraft calls with its result, or `None` if the
    /// command was withdrawn. `batch_guard` is held until the responder runs.
    pub(crate) fn propose<R: Send + 'static>(
        mut self,
        batch_guard: R,
    ) -> Option<(Command, Responder<ClientWriteResult<TypeConfig>>)> {
        if self.claim.as_ref().is_some_and(|claim| !claim.try_claim()) {
            return None;
        }
        let command = self.command.take()?;
        self.proposed = true;
        if let Some(traced) = &mut self.traced {
            traced.mark_proposed();
        }
        let responder = Responder(Box::new(move |result| {
            self.complete(result);
            drop(batch_guard);
        }));
        Some((command, responder))
    }

    fn complete(mut self, result: ClientWriteResult<TypeConfig>) {
        let outcome = match result {
            Ok(written) => {
                self.metrics
                    .propose_duration_seconds
                    .observe(self.started.elapsed().as_secs_f64());
                if let Some(traced) = self.traced.take() {
                    traced.finish_applied(written.log_id.index);
                }
                let ApplyResult { reply, replay_of } = written.data;
                let revision = replay_of.unwrap_or(written.log_id.index);
                Ok(CommittedWrite {
                    revision,
                    reply,
                    replayed: replay_of.is_some(),
                })
            }
            // In openraft 0.10 alpha 37, this means that nothing was appended. An entry that was
            // appended and later truncated gets `LogEntryDiscarded` instead.
            Err(ClientWriteError::ForwardToLeader(forward)) => {
                Err(ProposeError::NotLeader(forward.leader_id))
            }
            Err(other) => Err(ProposeError::OutcomeUnknown(other.to_string())),
        };
        self.deliver_result(outcome);
    }

    /// Delivers the result, unless that has already happened.
    fn deliver_result(&mut self, outcome: ProposeResult) {
        if let Some(respond) = self.respond.take() {
            self.metrics.count_proposal(&outcome);
            if let (Some(traced), Err(error)) = (self.traced.take(), &outcome) {
                traced.finish_failed(format!("{error:?}"));
            }
            respond(outcome);
        }
    }
}

impl Drop for Proposal {
    fn drop(&mut self) {
        self.deliver_result(Err(match self.proposed {
            true => ProposeError::OutcomeUnknown("the node stopped".to_owned()),
            false => ProposeError::NotLeader(None),
        }));
    }
}
