//! The store's watch API.

use hearthdb_state::command::key::KeyRange;
use hearthdb_state::mvcc::range::was_quiet;
use hearthdb_state::state::contents::{State, View};
use hearthdb_state::state::event::EventId;
use hearthdb_state::watch::read_watch::ReadWatch;
use hearthdb_state::watch::watcher::Watcher;

use crate::store::RaftStore;
use crate::store::errors::{ReadError, WatchError};

impl RaftStore {
    /// Watches the keys in `range`. Every change that follows the event ID `after` is
    /// delivered exactly once, in revision order. The ID may come from any node. If it is `None`, the
    /// watch starts after the last entry that this node has applied.
    ///
    /// # Errors
    /// Returns [`WatchError::Compacted`] if `after` is older than the compacted revision.
    /// Returns [`WatchError::Read`] if the node cannot confirm that it is up to date, or
    /// does not apply `after` within the request timeout.
    pub async fn watch(
        &self,
        range: KeyRange,
        after: Option<EventId>,
    ) -> Result<Watcher, WatchError> {
        let view = self.view_for_watch().await?;
        self.view_at_least(view, after.map_or(0, EventId::revision)).await?;
        self.open_watcher(range, after)
    }

    /// Like [`RaftStore::watch`], but needs no leader, and the revision `after` may be any distance in
    /// the future. It may also precede an automatic compaction that discarded no event in `range`.
    ///
    /// # Errors
    /// Returns [`WatchError::Compacted`] if an event after `after` may have been compacted, and
    /// [`WatchError::Read`] if the state or the history is unreadable.
    pub async fn watch_local(
        &self,
        range: KeyRange,
        mut after: Option<u64>,
    ) -> Result<Watcher, WatchError> {
        loop {
            let compacted = match self.open_watcher(range.clone(), after.map(EventId::end_of)) {
                Err(compacted @ WatchError::Compacted { .. }) => compacted,
                opened => return opened,
            };
            let (view, range, start) = (self.local_view()?.0, range.clone(), after.unwrap_or(0));
            after = Some(view.compacted_revision());
            if !self.scan(false, move || was_quiet(&view, &range, start)).await? {
                return Err(compacted);
            }
        }
    }

    /// Returns a revision whose events are available to all watchers. No view taken and no event
    /// delivered before this call has a later one.
    pub fn watched_revision(&self) -> u64 {
        // See `open_watcher` for why this takes the lock.
        self.state.with_state(State::revision).unwrap_or_else(|| self.revision())
    }

    /// Opens a watch on ranges of keys or, where they have the name of an index, of its positions. It
    /// sees every change that the views taken after this call lack.
    pub fn watch_reads(&self, reads: Vec<(Option<&str>, KeyRange)>) -> ReadWatch {
        self.watches.watch_reads(reads)
    }

    /// Returns a view, provided that this node is up to date enough to serve watches.
    ///
    /// # Errors
    /// See [`RaftStore::linearizable_view`].
    pub async fn view_for_watch(&self) -> Result<View, ReadError> {
        if let Some(reason) = self.membership.removal_reason() {
            return Err(ReadError::Removed(reason));
        }
        self.bounded_staleness_view(self.options.election_timeout_max).await
    }

    fn open_watcher(&self, range: KeyRange, after: Option<EventId>) -> Result<Watcher, WatchError> {
        // A batch becomes visible before its events are recorded. Both happen under the state lock.
        let watcher = self.state.with_state(|_| self.watches.watch(range, after));
        watcher.ok_or(ReadError::NoState)?.map_err(|oldest| WatchError::Compacted {
            after: after.unwrap_or(EventId::end_of(0)),
            oldest,
        })
    }

    /// Stops all current and future watchers with
    /// [`WatchOutcome::Stopped`](hearthdb_state::watch::watcher::WatchOutcome::Stopped).
    pub fn stop_watchers(&self) {
        self.watches.stop();
    }

    /// Returns whether the watchers have been stopped, by a shutdown or a quarantine.
    pub fn has_stopped_watchers(&self) -> bool {
        self.watches.is_stopped()
    }

    /// Returns this node's estimate of the cluster clock, which governs TTLs, in milliseconds since
    /// the Unix epoch. It is never earlier than the timestamp of the last applied command.
    pub fn now_ms(&self) -> u64 {
        self.clock_ms_at_least(self.state.clock_ms())
    }
}
