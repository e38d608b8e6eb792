//! Views of the state at each consistency level.

use std::time::Duration;

use hearthdb_monitoring::traces;
use hearthdb_state::state::contents::{State, View};
use hearthdb_state::state::indexes::Phase;
use tokio::time::Instant;

use crate::store::RaftStore;
use crate::store::errors::ReadError;
use crate::store::read_barrier::FRESHNESS_REFRESH_AGE;

/// Maximum time for which [`RaftStore::recent_view`] waits for a revision. One that is committed
/// usually arrives within half a round trip.
const REVISION_WAIT_MAX: Duration = Duration::from_millis(50);

impl RaftStore {
    /// Returns this node's latest view without waiting, together with an upper bound on its
    /// staleness. The view may lag the cluster. The bound is `None` if this node has not confirmed
    /// its freshness.
    ///
    /// If the last confirmation is old, a read index is requested in the background for future
    /// calls.
    ///
    /// # Errors
    /// [`ReadError::Quarantined`]; [`ReadError::NoState`].
    pub fn local_view(&self) -> Result<(View, Option<Duration>), ReadError> {
        self.check_not_quarantined()?;
        let staleness_max = self.read_barrier.freshness.staleness_max();
        if staleness_max.is_none_or(|age| age > FRESHNESS_REFRESH_AGE) {
            self.read_barrier.refresh_in_background();
        }
        Ok((self.unchecked_view()?, staleness_max))
    }

    /// Returns this node's latest view even if the node is quarantined. Use it to authorize
    /// requests, not to serve data.
    ///
    /// # Errors
    /// [`ReadError::NoState`].
    pub fn unchecked_view(&self) -> Result<View, ReadError> {
        self.state.view().ok_or(ReadError::NoState)
    }

    /// Returns the feature level of the last membership that this node has applied.
    pub fn feature_level(&self) -> u16 {
        self.state.feature_level()
    }

    /// Returns the memory of this node's state in bytes, without taking a view.
    pub fn memory_bytes(&self) -> u64 {
        self.state.memory_usage().0
    }

    /// Returns whether the index `name` is ready on this node. Unlike a view, this does not make the
    /// next writes copy their paths through the trees.
    pub fn is_index_ready(&self, name: &str) -> bool {
        self.state.indexes().serving(name).is_some_and(|index| index.phase == Phase::Ready)
    }

    /// Rejects reads if the node is quarantined.
    fn check_not_quarantined(&self) -> Result<(), ReadError> {
        self.state.quarantine().cause().map_or(Ok(()), |cause| Err(ReadError::Quarantined(cause)))
    }

    /// Returns a view that is stale by at most `age_max`. Uses the local view if it is provably
    /// that fresh, and falls back to [`RaftStore::linearizable_view`] otherwise.
    ///
    /// # Errors
    /// See [`RaftStore::linearizable_view`].
    pub async fn bounded_staleness_view(&self, age_max: Duration) -> Result<View, ReadError> {
        self.check_not_quarantined()?;
        match self.read_barrier.freshness.staleness_max() {
            Some(age) if age <= age_max => self.unchecked_view(),
            _ => self.linearizable_view().await,
        }
    }

    /// Returns a view that includes `revision`, and every write that was acknowledged two seconds ago,
    /// without asking the leader. Returns `None` if this node has no such view within 50 ms.
    ///
    /// From the first call, the node requests up to four read indexes a second in the background.
    ///
    /// # Errors
    /// [`ReadError::Quarantined`]; [`ReadError::NoState`].
    pub async fn recent_view(&self, revision: u64) -> Result<Option<View>, ReadError> {
        if self.revision() < revision {
            // Boxed, so that it does not enlarge the future of every read.
            let wait = tokio::time::timeout(REVISION_WAIT_MAX, self.wait_for_revision(revision));
            if !matches!(Box::pin(wait).await, Ok(Ok(()))) {
                return Ok(None);
            }
        }
        self.check_not_quarantined()?;
        self.read_barrier.is_recent().then(|| self.unchecked_view()).transpose()
    }

    /// Returns a view that includes every write acknowledged by any node before this call began.
    ///
    /// # Errors
    /// [`ReadError::NoLeader`] after the request timeout; [`ReadError::Removed`];
    /// [`ReadError::Quarantined`]; [`ReadError::NoState`].
    pub async fn linearizable_view(&self) -> Result<View, ReadError> {
        self.linearize(|| self.read_barrier.view()).await
    }

    /// Waits until [`RaftStore::peek`] sees every write that was acknowledged before this call began.
    ///
    /// # Errors
    /// See [`RaftStore::linearizable_view`].
    pub async fn catch_up_with_leader(&self) -> Result<(), ReadError> {
        self.linearize(|| self.read_barrier.catch_up()).await
    }

    /// Like [`RaftStore::catch_up_with_leader`], but does not wait for the removal of expired keys, once a
    /// linearizable read has confirmed the state. Tokens are accepted only after that.
    pub(super) async fn catch_up_ungated(&self) -> Result<(), ReadError> {
        if !self.state.is_confirmed() {
            return self.linearizable_view().await.map(drop);
        }
        self.linearize(|| self.read_barrier.catch_up_ungated()).await
    }

    /// Returns a view whose sessions and tokens are linearizable. It does not wait for the removal of expired
    /// keys, which slow disks can delay for longer than the TTL of a session.
    ///
    /// # Errors
    /// See [`RaftStore::linearizable_view`].
    pub async fn session_view(&self) -> Result<View, ReadError> {
        self.catch_up_ungated().await?;
        self.unchecked_view()
    }

    /// Calls `read` on this node's latest state, even if the node is quarantined. Unlike a view, this does
    /// not make the next writes copy their paths through the trees. They may wait, so `read` must be brief.
    ///
    /// # Errors
    /// [`ReadError::NoState`].
    pub fn peek<T>(&self, read: impl FnOnce(&State) -> T) -> Result<T, ReadError> {
        self.state.peek(read).ok_or(ReadError::NoState)
    }

    /// Repeats `attempt`, which needs a read index, until the request timeout.
    async fn linearize<T, F>(&self, attempt: impl Fn() -> F) -> Result<T, ReadError>
    where
        F: Future<Output = Option<T>>,
    {
        self.check_not_quarantined()?;
        if !self.state.has_state() {
            return Err(ReadError::NoState);
        }
        let _span =
            traces::is_sampled().then(|| tracing::info_span!(target: traces::TARGET, "read index"));
        let started = Instant::now();
        let deadline = started + self.options.request_timeout;
        let no_leader = || match self.membership.removal_reason() {
            Some(reason) => ReadError::Removed(reason),
            None => ReadError::NoLeader { waited: started.elapsed() },
        };
        loop {
            match tokio::time::timeout_at(deadline, attempt()).await.map_err(|_| no_leader())? {
                Some(result) => return Ok(result),
                None if !self.state.has_state() => return Err(ReadError::NoState),
                None if self.membership.removal_reason().is_some() => return Err(no_leader()),
                None => {
                    self.check_not_quarantined()?;
                    let waited =
                        tokio::time::timeout_at(deadline, self.router.wait_before_retry()).await;
                    waited.map_err(|_| no_leader())?;
                }
            }
        }
    }

    /// Returns a view at or after `revision` that is no older than `view`, waiting if necessary.
    ///
    /// # Errors
    /// Returns [`ReadError::RevisionNotReached`] if this node has not applied `revision` within the
    /// request timeout, or [`ReadError::NoState`].
    pub async fn view_at_least(&self, view: View, revision: u64) -> Result<View, ReadError> {
        if view.revision() >= revision {
            return Ok(view);
        }
        // Do not hold the view while waiting, because it keeps overwritten values in memory.
        drop(view);
        let reached = self.state.view_at_revision(revision);
        let view =
            tokio::time::timeout(self.options.request_timeout, reached).await.map_err(|_| {
                ReadError::RevisionNotReached { requested: revision, applied: self.revision() }
            })?;
        view.ok_or(ReadError::NoState)
    }

    /// Waits until this node has applied `revision`. Fails like [`RaftStore::view_at_least`], but is
    /// cheaper because it takes no view.
    pub async fn wait_for_revision(&self, revision: u64) -> Result<(), ReadError> {
        if self.revision() >= revision {
            return Ok(());
        }
        let mut applied = self.state.subscribe();
        let reached = applied.wait_for(|_| self.revision() >= revision);
        tokio::time::timeout(self.options.request_timeout, reached).await.map(drop).map_err(|_| {
            ReadError::RevisionNotReached { requested: revision, applied: self.revision() }
        })
    }

    /// Waits, without a timeout, until a leader with a quorum responds.
    ///
    /// # Errors
    /// [`ReadError::Removed`].
    pub async fn wait_for_leader(&self) -> Result<(), ReadError> {
        while !matches!(self.read_barrier.read_index.request().await, Some(Ok(_))) {
            if let Some(reason) = self.membership.removal_reason() {
                return Err(ReadError::Removed(reason));
            }
            self.router.wait_before_retry().await;
        }
        Ok(())
    }
}
