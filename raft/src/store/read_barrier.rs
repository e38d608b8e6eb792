//! Linearizable reads, which wait for a read index and also confirm how fresh this node's view is.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hearthdb_io::threads::coalesce::Coalescer;
use hearthdb_state::command::level::LEVEL_OLDEST;
use hearthdb_state::state::contents::View;
use tokio::sync::SetOnce;
use tokio::time::Instant;

use crate::clock::cluster_clock::BootTime;
use crate::clock::freshness::Freshness;
use crate::consensus::state_machine::StateHandle;
use crate::store::leader_router::{LeaderRouter, READ_INDEX_TIMEOUT};

/// A local read requests a new read index if freshness was last confirmed longer ago than this.
pub(super) const FRESHNESS_REFRESH_AGE: Duration = Duration::from_millis(250);

/// Interval at which a node that serves [recent views](crate::RaftStore::recent_view) confirms its
/// freshness. With [`RECENT_VIEW_AGE_MAX`], it leaves time for a failover.
const KEEP_FRESH_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum staleness of a [recent view](crate::RaftStore::recent_view).
pub(super) const RECENT_VIEW_AGE_MAX: Duration = Duration::from_secs(2);

/// Serves linearizable reads and records when they last confirmed this node's freshness.
pub(crate) struct ReadBarrier {
    pub(super) read_index: Coalescer<Result<u64, ()>>,
    /// For the reads that no expired key affects.
    ungated_index: Coalescer<Result<u64, ()>>,
    pub(super) state: StateHandle,
    pub(super) freshness: Freshness,
    is_refreshing: AtomicBool,
    /// Set by the first request for a recent view.
    has_recent_readers: SetOnce<()>,
}

impl ReadBarrier {
    pub(super) fn new(router: Arc<LeaderRouter>, state: StateHandle) -> Self {
        let shared = Arc::clone(&router);
        let request_ungated = move || {
            let router = Arc::clone(&shared);
            async move { router.try_read_index(false).await }
        };
        let request = move || {
            let router = Arc::clone(&router);
            async move {
                let started = Instant::now();
                let index = router.try_read_index(true).await;
                // Record the latency only on success. A failure either is immediate or takes the
                // full timeout.
                if index.is_ok() {
                    let elapsed = started.elapsed().as_secs_f64();
                    router.metrics.read_index_duration_seconds.observe(elapsed);
                }
                index
            }
        };
        Self {
            read_index: Coalescer::pipelined(request, Result::is_ok),
            ungated_index: Coalescer::pipelined(request_ungated, Result::is_ok),
            state,
            freshness: Freshness::new(),
            is_refreshing: AtomicBool::new(false),
            has_recent_readers: SetOnce::new(),
        }
    }

    /// Returns a view that includes every write acknowledged before the call, or `None` if no
    /// leader provided a read index or the leader has yet to raise the cluster to [`LEVEL_OLDEST`].
    pub(super) async fn view(&self) -> Option<View> {
        let requested_at = BootTime::now();
        let index = self.read_index.request().await?.ok()?;
        let view = self.state.view_at(index).await?;
        // The access rules and the library assume that level. It never decreases, so one successful
        // check is enough.
        if !self.state.is_confirmed() && view.feature_level() < LEVEL_OLDEST {
            return None;
        }
        self.freshness.record_read_index(requested_at);
        self.state.confirm();
        Some(view)
    }

    /// Returns whether the state has every write that was acknowledged [`RECENT_VIEW_AGE_MAX`] ago.
    pub(super) fn is_recent(&self) -> bool {
        if !self.has_recent_readers.initialized() {
            // An error means that another read was first.
            self.has_recent_readers.set(()).unwrap_or_default();
        }
        self.state.is_confirmed()
            && self.freshness.staleness_max().is_some_and(|age| age <= RECENT_VIEW_AGE_MAX)
    }

    /// From the first call of [`ReadBarrier::is_recent`], keeps it true for as long as a leader
    /// responds. On a quiet node, every read would otherwise be the first in a while.
    pub(super) async fn keep_fresh(self: Arc<Self>) {
        self.has_recent_readers.wait().await;
        loop {
            tokio::time::sleep(KEEP_FRESH_INTERVAL).await;
            if self.freshness.staleness_max().is_none_or(|age| age >= KEEP_FRESH_INTERVAL) {
                // After a timeout, a new read index proves more than the old one would.
                drop(tokio::time::timeout(RECENT_VIEW_AGE_MAX, self.catch_up()).await);
            }
        }
    }

    /// Like [`ReadBarrier::view`], but takes no view, which would make the next writes copy their paths,
    /// and slow background work.
    pub(super) async fn catch_up(&self) -> Option<()> {
        let requested_at = BootTime::now();
        let index = self.read_index.request().await?.ok()?;
        self.state.subscribe().wait_for(|applied| *applied >= index).await.ok()?;
        if self.state.is_confirmed() {
            self.freshness.record_read_index(requested_at);
        }
        Some(())
    }

    /// Like [`ReadBarrier::catch_up`], but the state may then have keys that have expired.
    pub(super) async fn catch_up_ungated(&self) -> Option<()> {
        let index = self.ungated_index.request().await?.ok()?;
        self.state.subscribe().wait_for(|applied| *applied >= index).await.ok().map(drop)
    }

    pub(super) fn refresh_in_background(self: &Arc<Self>) {
        if self.is_refreshing.swap(true, Ordering::Relaxed) {
            return;
        }
        let reads = Arc::clone(self);
        tokio::spawn(async move {
            // Use a timeout, because this node may obtain a read index that it cannot catch up to.
            drop(tokio::time::timeout(READ_INDEX_TIMEOUT, reads.view()).await);
            reads.is_refreshing.store(false, Ordering::Relaxed);
        });
    }
}
