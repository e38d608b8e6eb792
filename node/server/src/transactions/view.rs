//! Chooses the view for a read or an attempt.
//!
//! | View | Includes | Round trips | Used for |
//! |---|---|--:|---|
//! | Current | every write that was acknowledged before the call | 1 | reads, and attempts after a conflict |
//! | Recent | those of two seconds ago, and the client's [position](super::position) | 0 | first attempts, and local reads |

use hearthdb_raft::RaftStore;
use hearthdb_state::state::contents::View;
use hearthdb_store::backend::Progress;

use crate::request::caller::Caller;
use crate::request::problem::Problem;
use crate::transactions::local_store::LocalStore;
use crate::transactions::position::Position;
use crate::transactions::setup;

/// The guarantee that a view has. See the module documentation.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Freshness {
    Current,
    Recent,
}

impl LocalStore {
    /// Returns the view for a read outside a transaction.
    pub(super) async fn read_view(&self, caller: &Caller) -> Result<View, Problem> {
        if self.reads_locally()
            && let Some(view) = self.recent_view(caller, 0).await?
        {
            return caller.check().map(|_| view);
        }
        let view = setup::retry_during_setup(&caller.node, || caller.linearizable_view()).await?;
        self.record_read(view.revision());
        Ok(view)
    }

    /// Returns the view for an attempt that is not part of a round.
    pub(super) async fn attempt_view(
        &self,
        caller: &Caller,
        progress: &Progress,
    ) -> Result<(View, Freshness), Problem> {
        if progress.conflicts == 0 && progress.has_caught_up {
            let (view, _) = caller.store().await?.local_view()?;
            self.record_read(view.revision());
            return Ok((view, Freshness::Current));
        }
        let reads_locally = self.reads_locally();
        let may_write = !progress.is_read_only && !self.is_current;
        if progress.conflicts == 0 && (reads_locally || may_write) {
            // A follower gets the response to a write before it applies that write. The next
            // transaction of the same client would have a conflict with it.
            let own_writes = if reads_locally { 0 } else { self.scheduler.written_revision() };
            let view = self.recent_view(caller, own_writes).await?;
            if let Some(view) = view.filter(|view| self.check_fence(view).is_ok()) {
                return Ok((view, Freshness::Recent));
            }
        }
        Ok((self.current_view(caller).await?, Freshness::Current))
    }

    /// Returns a linearizable view, for a caller that has been admitted.
    pub(super) async fn current_view(&self, caller: &Caller) -> Result<View, Problem> {
        let read = || async { Ok(RaftStore::linearizable_view(caller.store().await?).await?) };
        let view = setup::retry_during_setup(&caller.node, read).await?;
        self.record_read(view.revision());
        Ok(view)
    }

    /// Returns a recent view that includes `revision`, unless only the leader can provide one.
    async fn recent_view(&self, caller: &Caller, revision: u64) -> Result<Option<View>, Problem> {
        let revision = revision.max(self.position().map_or(0, |position| position.required()));
        let Some(store) = caller.node.store.get().filter(|_| revision != Position::UNKNOWN) else {
            return Ok(None);
        };
        let Some(view) = store.recent_view(revision).await? else { return Ok(None) };
        self.record_read(view.revision());
        if self.reads_locally() {
            self.scheduler.local_reads.inc();
        }
        Ok(Some(view))
    }
}
