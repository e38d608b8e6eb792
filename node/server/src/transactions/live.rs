//! The node's part of a live query: it provides the views, and waits between them.
//!
//! After a run, the query keeps its read set and no view. It opens a
//! [read watch](hearthdb_state::watch::read_watch::ReadWatch) on those reads, and then validates them as the
//! [confirmation](super::confirm) of a transaction does. The watch sees every change after the
//! validation, so none is missed. The validation decides, so a needless wakeup yields no result.

use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use hearthdb_state::command::key::KeyRange;
use hearthdb_state::state::contents::View;
use hearthdb_state::state::policy::Action;
use hearthdb_state::watch::read_watch::ReadWatch;
use hearthdb_store::backend::ReadSet;

use crate::request::caller::Caller;
use crate::request::problem::Problem;
use crate::request::streams::StreamPermit;
use crate::transactions::attempt::LocalAttempt;
use crate::transactions::convert::to_range;
use crate::transactions::local_store::LocalStore;
use crate::transactions::read_set::{is_unchanged_in, read_keys_of};
use crate::transactions::setup;
use crate::transactions::view::Freshness;

pub(super) struct LocalSubscription {
    store: Arc<LocalStore>,
    /// The latest revision at which the last result was valid. `None` before the first run.
    revision: Option<u64>,
    access_changes: BoxStream<'static, ()>,
    /// It also bounds the number of views, so a run needs no permit of its own.
    _permit: StreamPermit,
}

impl LocalSubscription {
    pub(super) async fn open(store: Arc<LocalStore>) -> Result<Self, Problem> {
        let caller = store.caller().await?;
        let permit = caller.node.streams.acquire(caller.principal_name())?;
        setup::wait_for_indexes(&caller.node).await;
        let access_changes = if caller.authorization.is_application() {
            stream::pending().boxed()
        } else {
            caller.authorization.changes(&caller.node).boxed()
        };
        Ok(Self { store, revision: None, access_changes, _permit: permit })
    }

    /// Begins a run, on a view that is no older than that of any earlier one.
    pub(super) async fn begin(&mut self) -> Result<LocalAttempt, Problem> {
        let caller = self.store.caller().await?;
        // For a client, a new permission must not reveal what was deleted before it was granted.
        let view = if self.revision.is_some() && caller.authorization.is_application() {
            watched_view(&caller, self.revision).await?
        } else {
            self.store.current_view(&caller).await?
        };
        self.revision = Some(view.revision());
        self.store.record_read(view.revision());
        LocalAttempt::new(Arc::clone(&self.store), caller, view, Freshness::Current)
    }

    /// Waits until the `reads` of the last run would have other results.
    pub(super) async fn changed(&mut self, reads: &ReadSet) -> Result<(), Problem> {
        // The futures are boxed, because the query keeps this one for as long as it waits.
        while let Some(mut watch) = Box::pin(self.watch_if_unchanged(reads)).await? {
            loop {
                tokio::select! {
                    () = &mut watch => break,
                    _ = self.access_changes.next() => self.authorize(reads)?,
                }
            }
        }
        Ok(())
    }

    async fn watch_if_unchanged(&mut self, reads: &ReadSet) -> Result<Option<ReadWatch>, Problem> {
        let caller = self.store.caller().await?;
        // The first validation spares most queries that were woken the cost of a watch.
        if !self.validate(&caller, reads).await? {
            return Ok(None);
        }
        let store = caller.store().await?;
        let keys = reads.keys.iter().map(|(key, _)| (None, KeyRange::single(key)));
        let ranges = reads.ranges.iter().map(|(read, _)| (read.index.as_deref(), to_range(read)));
        let watch = store.watch_reads(keys.chain(ranges).collect());
        Ok(self.validate(&caller, reads).await?.then_some(watch))
    }

    async fn validate(&mut self, caller: &Caller, reads: &ReadSet) -> Result<bool, Problem> {
        let view = watched_view(caller, self.revision).await?;
        self.store.check_fence(&view)?;
        let previous = self.revision.replace(view.revision());
        Ok(previous.is_some_and(|revision| is_unchanged_in(&view, reads, revision)))
    }

    fn authorize(&self, reads: &ReadSet) -> Result<(), Problem> {
        let caller = Caller::upgrade(&self.store.scheduler.node, &self.store.authorization)?;
        caller.check()?;
        let keys = read_keys_of(reads)?;
        keys.iter().try_for_each(|range| caller.authorize(Action::Read, "key", range))
    }
}

/// Returns a view that includes `revision`. Fails if the node is stopping, or can neither show that it
/// is up to date nor reach a leader in time.
async fn watched_view(caller: &Caller, revision: Option<u64>) -> Result<View, Problem> {
    let store = caller.store().await?;
    if store.has_stopped_watchers() {
        return Err(Problem::stopped());
    }
    let view = store.view_for_watch().await?;
    Ok(store.view_at_least(view, revision.unwrap_or(0)).await?)
}
