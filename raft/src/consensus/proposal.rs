//! Tracks a command from submission until its result is delivered.

use hearthdb_monitoring::traces;
use hearthdb_state::command::{Command, DecodedCommand};
use hearthdb_state::types::write_outcome::{ProposeError, ProposeResult};
use tokio::sync::oneshot;
use tokio::time::Instant;
use tracing::Span;

use crate::consensus::bulk_delete::LargeDeleteGuard;
use crate::consensus::hold_gate::PendingHold;
use crate::consensus::write_cost::WriteCost;

/// A validated command that is waiting to be proposed.
pub(crate) struct Proposal {
    pub(crate) command: Command,
    pub(crate) decoded: DecodedCommand,
    pub(crate) cost: WriteCost,
    pub(crate) caller: Caller,
}

/// The destination of a command's result.
pub(crate) enum Recipient {
    /// A task on this node.
    Local(oneshot::Sender<ProposeResult>),
    /// A function that responds to the peer that forwarded the command. It must not block.
    Peer(Box<dyn FnOnce(ProposeResult) + Send>),
}

/// The submitter of a command. It receives exactly one result, even if it is dropped during
/// shutdown.
pub(crate) struct Caller {
    /// `None` once the result has been delivered.
    recipient: Option<Recipient>,
    pub(crate) submitted_at: Instant,
    /// The command is withdrawn if it has not been proposed by this time.
    pub(crate) deadline: Instant,
    /// Whether the command was passed to openraft, after which this node no longer controls its
    /// outcome.
    is_proposed: bool,
    /// Set if the request is traced.
    span: Option<Span>,
    /// It outlives a timeout, because the command may still be applied.
    pub(super) large_delete: Option<LargeDeleteGuard>,
    /// So does this.
    pub(super) pending_hold: Option<PendingHold>,
}

impl Caller {
    pub(crate) fn new(
        recipient: Recipient,
        submitted_at: Instant,
        deadline: Instant,
        span: Option<Span>,
    ) -> Self {
        let recipient = Some(recipient);
        Self {
            recipient,
            submitted_at,
            deadline,
            is_proposed: false,
            span,
            large_delete: None,
            pending_hold: None,
        }
    }

    /// Records that the command is being passed to openraft.
    pub(crate) fn mark_proposed(&mut self) {
        self.is_proposed = true;
    }

    /// Records that the command was applied in the entry at `log_index`.
    pub(crate) fn mark_applied(&mut self, log_index: u64) {
        // Before the response, after which the client may send its next delete.
        self.large_delete = None;
        self.pending_hold = None;
        if let Some(span) = self.span.take() {
            span.record("hearth.log_index", log_index.cast_signed());
        }
    }

    /// Returns whether the result has yet to be delivered.
    pub(crate) fn is_waiting(&self) -> bool {
        self.recipient.is_some()
    }

    /// Returns whether the command came from this node. A peer enforces its own timeout.
    pub(crate) fn is_local(&self) -> bool {
        matches!(self.recipient, Some(Recipient::Local(_)))
    }

    /// Delivers the result, unless that has already happened.
    pub(crate) fn respond(&mut self, outcome: ProposeResult) {
        if let (Some(span), Err(error)) = (self.span.take(), &outcome) {
            let description = format!("{error:?}");
            let variant = description.split(['(', ' ']).next().unwrap_or_default();
            traces::record_failure(&span, variant, &description);
        }
        match self.recipient.take() {
            // The task may have stopped waiting.
            Some(Recipient::Local(sender)) => drop(sender.send(outcome)),
            Some(Recipient::Peer(respond)) => respond(outcome),
            None => {}
        }
    }
}

impl Drop for Caller {
    fn drop(&mut self) {
        if self.is_waiting() {
            self.respond(Err(if self.is_proposed {
                node_stopped()
            } else {
                ProposeError::NotLeader(None)
            }));
        }
    }
}

/// Returns the error for a command that was in flight when Raft stopped.
pub(crate) fn node_stopped() -> ProposeError {
    ProposeError::OutcomeUnknown("the node stopped".to_owned())
}
