//! This node's knowledge of the access policy.

use std::sync::Arc;

use hearth_state::command::accounts::Accounts;
use hearth_state::command::context::Fence;
use hearth_state::command::level::LEVEL_9;
use hearth_state::command::op::Op;
use hearth_state::command::principal::{Principal, Submitter};
use hearth_state::command::reply::Rejection;
use hearth_state::state::policy::{Action, Policy};
use tokio::sync::watch;

use crate::store::RaftStore;
use crate::store::errors::ReadError;

impl RaftStore {
    /// Returns the last policy that this node applied. It is no older than any view or event that
    /// was obtained before the call. Unlike a view, it costs nothing.
    pub fn policy(&self) -> arc_swap::Guard<Arc<Policy>> {
        self.state.policy()
    }

    /// Returns a receiver that is notified when [`RaftStore::policy`] changes.
    pub fn policy_changes(&self) -> watch::Receiver<()> {
        self.state.policy_changes()
    }

    /// Returns whether a linearizable read has completed since the state was loaded or replaced.
    /// Until then, [`RaftStore::policy`] may be of any age, or empty.
    pub fn is_policy_known(&self) -> bool {
        self.state.is_confirmed()
    }

    /// Returns the feature level that this node has applied.
    pub fn feature_level(&self) -> u16 {
        self.state.feature_level()
    }

    /// Returns the form in which a command carries `principal`. Before feature level 9, the state
    /// machine knows no roles, so they are checked here.
    ///
    /// # Errors
    /// Fails if `principal` may not perform `op`, or its sessions cannot be read.
    pub async fn submitter<E: From<Rejection> + From<ReadError>>(
        &self,
        principal: Principal,
        op: &Op,
        fences: &[Fence],
    ) -> Result<Submitter, E> {
        let is_open = principal == Principal::Anonymous { is_admitted: true };
        let is_level_9 = self.feature_level() >= LEVEL_9;
        // An unnamed compaction would count as the leader's own.
        if is_open && !(is_level_9 && matches!(op, Op::Compact { .. })) {
            return Ok(Submitter::Unnamed);
        } else if is_level_9 {
            return Ok(Submitter::Principal(principal));
        }
        let policy = Arc::clone(&self.policy());
        policy.check_write(&principal, op, fences, self.now_ms())?;
        if !op.session_ids().is_empty() && !policy.allowed(&principal, Action::Administer, None) {
            let view = Box::pin(self.linearizable_view()).await?;
            view.check_sessions(op, |it| view.may_use_session(&principal, Action::Write, it))?;
        }
        let token_id = match &principal {
            Principal::Token { id, .. } => Some(id.clone()),
            Principal::User { name, .. } => {
                Some(Accounts::credential_id(name, policy.user(name).map_or(0, |it| it.generation)))
            }
            _ => None,
        };
        let name = principal.name().unwrap_or_default().to_owned();
        Ok(Submitter::Checked { name, token_id, restricted: policy.has_prefixes(&principal) })
    }
}
