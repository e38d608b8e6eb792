//! This node's knowledge of the access policy.

use std::sync::Arc;

use hearthdb_state::state::policy::Policy;
use tokio::sync::watch;

use crate::store::RaftStore;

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
}
