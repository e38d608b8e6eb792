//! The node's part of a live query: it provides the views, and waits between them.
//!
//! After a run, the query keeps its read set and no view. It opens a
//! [read watch](hearthdb_state::watch::read_watch::ReadWatch) on those reads, and then validates them as the
//! [confirmation](super::confirm) of a transaction does. The watch sees every change after the
//! validation, so none is missed. The validation decides, so a needless wakeup yields no result.
//!
//! A rerun then waits for the end of [`RUN_INTERVAL_MIN`], and for its [turn](turns). It takes its view
//! afterwards, so one run covers all changes until then.

mod turns;

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use hearthdb_monitoring::metrics::{counter, gauge};
use hearthdb_state::command::key::KeyRange;
use hearthdb_state::state::contents::View;
use hearthdb_state::state::policy::Action;
use hearthdb_state::watch::read_watch::ReadWatch;
use hearthdb_store::backend::{ReadSet, Run, SharedQueries, Sharing, Turn, WirePosition};
use prometheus::{IntCounter, IntGauge};
use tokio::time::Instant;

use crate::request::caller::Caller;
use crate::request::node_state::NodeState;
use crate::request::problem::Problem;
use crate::request::streams::StreamPermit;
use crate::transactions::attempt::LocalAttempt;
use crate::transactions::convert::to_range;
use crate::transactions::live::turns::RerunTurns;
use crate::transactions::local_store::LocalStore;
use crate::transactions::position::cluster_tag;
use crate::transactions::read_set::{is_unchanged_in, read_keys_of};
use crate::transactions::setup;
use crate::transactions::view::Freshness;

/// Minimum time from the start of a query's run to that of its next.
const RUN_INTERVAL_MIN: Duration = Duration::from_millis(50);

/// The state that the live queries of one node share.
pub(super) struct LiveQueries {
    turns: RerunTurns,
    shared: Arc<SharedQueries>,
    reruns: IntCounter,
    shared_subscribers: IntGauge,
}

impl LiveQueries {
    pub(super) fn register(node: &NodeState) -> prometheus::Result<Self> {
        Ok(Self {
            turns: RerunTurns::new(node.hosted.runtime.clone()),
            shared: Arc::default(),
            reruns: counter(
                &node.registry,
                "hearth_live_query_reruns_total",
                "Number of times that a live query ran again. A shared query counts once for all its \
                 subscribers.",
            )?,
            shared_subscribers: gauge(
                &node.registry,
                "hearth_live_query_shared_subscribers",
                "Number of open subscriptions to shared queries.",
            )?,
        })
    }
}

pub(super) struct LocalSubscription {
    store: Arc<LocalStore>,
    /// The revision that the next view must include. After a run, it is the latest at which the result
    /// was valid. `None` until the leader has been asked.
    revision: Option<u64>,
    last_run_at: Option<Instant>,
    /// It is dropped in the next turn, because a change may wake thousands of queries at once.
    completed_watch: Option<ReadWatch>,
    access_changes: BoxStream<'static, ()>,
    is_shared: bool,
    /// It also bounds the number of views, so a run needs no permit of its own. A fork has none.
    _permit: Option<StreamPermit>,
}

impl LocalSubscription {
    pub(super) async fn open(store: Arc<LocalStore>) -> Result<Self, Problem> {
        let caller = store.caller().await?;
        let permit = LocalStore::admit_stream(&caller)?;
        setup::wait_for_indexes(&caller.node).await;
        Ok(Self::new(store, &caller, Some(permit)))
    }

    fn new(store: Arc<LocalStore>, caller: &Caller, permit: Option<StreamPermit>) -> Self {
        let access_changes = if caller.authorization.is_application() {
            stream::pending().boxed()
        } else {
            caller.authorization.changes(&caller.node).boxed()
        };
        Self {
            store,
            revision: None,
            last_run_at: None,
            completed_watch: None,
            access_changes,
            is_shared: false,
            _permit: permit,
        }
    }

    fn queries(&self) -> &LiveQueries {
        &self.store.scheduler.live_queries
    }

    /// Begins a run, on a view that is no older than that of any earlier one.
    pub(super) async fn begin(&mut self) -> Result<Run, Problem> {
        let is_rerun = self.last_run_at.is_some();
        if let Some(due) = self.last_run_at.map(|last| last + RUN_INTERVAL_MIN)
            && due > Instant::now()
        {
            tokio::time::sleep_until(due).await;
        }
        // For a client, a new permission must not reveal what was deleted before it was granted.
        if self.revision.is_none() || is_rerun && !self.store.authorization.is_application() {
            self.catch_up().await?;
        }
        let mut turn = None;
        if is_rerun {
            turn = Some(self.wait_for_turn().await);
            self.completed_watch = None;
            self.queries().reruns.inc();
        }
        self.last_run_at = Some(Instant::now());

        // Nothing here waits for the leader, because that would take up the turn.
        let caller = self.store.caller().await?;
        let store = caller.store().await?;
        if store.has_stopped_watchers() {
            return Err(Problem::stopped());
        }
        let view = store.view_at_least(store.local_view()?.0, self.revision.unwrap_or(0)).await?;
        let position = WirePosition { revision: view.revision(), cluster: cluster_tag(store) };
        self.revision = Some(position.revision);
        self.store.record_read(position.revision);
        let attempt = LocalAttempt::new(Arc::clone(&self.store), caller, view, Freshness::Current)?;
        Ok(Run { attempt: Box::new(attempt), position, turn })
    }

    /// Makes every later view include the writes that were acknowledged before this call.
    async fn catch_up(&mut self) -> Result<Caller, Problem> {
        let caller = self.store.caller().await?;
        self.revision = Some(self.store.current_view(&caller).await?.revision());
        Ok(caller)
    }

    pub(super) fn wait_for_turn(&self) -> BoxFuture<'static, Turn> {
        self.queries().turns.wait(self.store.authorization.principal_name())
    }

    /// Waits until the `reads` of the last run would have other results.
    pub(super) async fn changed(&mut self, reads: &ReadSet) -> Result<(), Problem> {
        // The futures are boxed, because the query keeps this one for as long as it waits.
        while let Some(mut watch) = Box::pin(self.watch_if_unchanged(reads)).await? {
            self.completed_watch = None;
            loop {
                tokio::select! {
                    () = &mut watch => break,
                    _ = self.access_changes.next() => self.authorize(reads)?,
                }
            }
            self.completed_watch = Some(watch);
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

    pub(super) async fn share(&mut self) -> Result<Sharing, Problem> {
        let caller = self.catch_up().await?;
        self.is_shared = true;
        self.queries().shared_subscribers.inc();
        Ok(Sharing {
            queries: Arc::clone(&self.queries().shared),
            authorization: format!("{} {:?}", caller.authorization.identifier(), self.store.fence),
            runtime: caller.node.hosted.runtime.clone(),
        })
    }

    pub(super) async fn reuse(
        &mut self,
        reads: &ReadSet,
        revision: u64,
    ) -> Result<Option<u64>, Problem> {
        let caller = self.store.caller().await?;
        let view = watched_view(&caller, self.revision.max(Some(revision))).await?;
        self.store.check_fence(&view)?;
        let confirmed = if Some(revision) >= self.revision {
            revision
        } else if is_unchanged_in(&view, reads, revision) {
            view.revision()
        } else {
            return Ok(None);
        };
        // The run may precede a change of the permissions, which has no revision.
        if !caller.authorization.is_application() {
            self.authorize(reads)?;
        }
        self.store.record_read(confirmed);
        Ok(Some(confirmed))
    }

    pub(super) fn fork(&self) -> Result<Self, Problem> {
        let caller = Caller::upgrade(&self.store.scheduler.node, &self.store.authorization)?;
        let mut fork = Self::new(Arc::clone(&self.store), &caller, None);
        fork.revision = self.revision;
        fork.last_run_at = self.last_run_at;
        Ok(fork)
    }

    fn authorize(&self, reads: &ReadSet) -> Result<(), Problem> {
        let caller = Caller::upgrade(&self.store.scheduler.node, &self.store.authorization)?;
        caller.check()?;
        let keys = read_keys_of(reads)?;
        keys.iter().try_for_each(|range| caller.authorize(Action::Read, "key", range))
    }
}

impl Drop for LocalSubscription {
    fn drop(&mut self) {
        if self.is_shared {
            self.queries().shared_subscribers.dec();
        }
    }
}

/// Returns a view that includes `revision`. Fails if the node is stopping, or can neither show that it
/// is up to date nor reach a leader in time.
pub(super) async fn watched_view(caller: &Caller, revision: Option<u64>) -> Result<View, Problem> {
    let store = caller.store().await?;
    if store.has_stopped_watchers() {
        return Err(Problem::stopped());
    }
    let view = store.view_for_watch().await?;
    Ok(store.view_at_least(view, revision.unwrap_or(0)).await?)
}
