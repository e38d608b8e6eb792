//! Keeps the leader from proposing a compaction behind a hold of the history.
//!
//! The state machine applies every compaction, as it must for the logs of earlier releases. The node that
//! receives a request does check for a hold, but one may be placed before the command is in the log. Only
//! the leader knows their order:
//!
//! | A hold is | A compaction that does not [override](hearthdb_state::command::context::WriteContext::override_hold) it |
//! |---|---|
//! | proposed later | is proposed, so the response to the hold shows its result |
//! | proposed, but not applied | must be sent again |
//! | applied | is not proposed, and its reply has the unchanged compacted revision |

use std::sync::Arc;

use hearthdb_state::command::op::Op;
use hearthdb_state::command::reply::Reply;
use hearthdb_state::state::contents::View;
use hearthdb_state::types::write_outcome::{CommittedWrite, ProposeError, ProposeResult};
use parking_lot::Mutex;

use crate::consensus::batcher::ProposalBatcher;
use crate::consensus::proposal::Proposal;

/// Exists for as long as a hold that this leader has proposed may still be applied.
pub(super) type PendingHold = Arc<()>;

#[derive(Default)]
pub(super) struct HoldGate {
    /// Each pending hold has a clone. The lock makes a decision and its proposal one step.
    pending: Mutex<PendingHold>,
}

impl HoldGate {
    /// Returns whether `op` is a hold or a compaction, which [`Self::propose`] must order.
    pub(super) fn applies_to(op: &Op) -> bool {
        matches!(op, Op::Compact { .. } | Op::HoldHistory { .. })
    }

    /// Proposes a hold or a compaction, or responds instead. The result of `view` must include the
    /// entries of all earlier leaders. `now_ms` is the cluster clock, if it is known.
    pub(super) fn propose(
        &self,
        mut proposal: Proposal,
        batcher: &ProposalBatcher,
        now_ms: Option<u64>,
        view: impl FnOnce() -> Result<View, ProposeError>,
    ) {
        let pending = self.pending.lock();
        let response = match proposal.decoded.op {
            Op::HoldHistory { .. } => {
                proposal.caller.pending_hold = Some(Arc::clone(&pending));
                None
            }
            // A new cluster is at revision 1, so compacting that discards nothing.
            Op::Compact { revision: 0 | 1, .. } => None,
            _ if proposal.decoded.context.overrides_hold() => None,
            _ if Arc::strong_count(&pending) > 1 => Some(Err(ProposeError::NotLeader(None))),
            Op::Compact { revision, .. } => refusal(revision, now_ms, view()),
            _ => None,
        };
        match response {
            Some(response) => proposal.caller.respond(response),
            None => batcher.propose(proposal),
        }
    }
}

/// Returns the response to a compaction to `revision`, unless it may be proposed.
fn refusal(
    revision: u64,
    now_ms: Option<u64>,
    view: Result<View, ProposeError>,
) -> Option<ProposeResult> {
    let view = match view {
        Ok(view) => view,
        Err(error) => return Some(Err(error)),
    };
    let compacted_revision = view.compacted_revision();
    let is_held = view.history_hold_ms(now_ms.unwrap_or(view.clock_ms)).is_some();
    (is_held && revision > compacted_revision).then(|| {
        let reply = Reply::Compacted { revision: compacted_revision };
        Ok(CommittedWrite { revision: view.revision(), reply, replayed: false })
    })
}
