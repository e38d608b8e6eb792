//! Linearizable reads, which wait for a read index and also confirm how fresh this node's view is.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hearthdb_state::command::level::{LEVEL_OLDEST, UPGRADE_ADVICE};
use hearthdb_state::state::contents::View;
use hearthdb_state::threads::coalesce::Coalescer;
use tokio::sync::SetOnce;
use tokio::time::Instant;

use crate::clock::cluster_clock::BootTime;
use crate::clock::freshness::Freshness;
use crate::consensus::state_machine::StateHandle;
use crate::store::leader_router::{LeaderRouter, READ_INDEX_TIMEOUT};

/// A local read requests a new read index if freshness was last confirmed longer ago than this.
pub(super) const FRESHNESS_REFRESH_AGE: Duration = Duration::from_millis(250);

/// Serves linearizable reads and records when they last confirmed this node's freshness.
pub(crate) struct ReadBarrier {
    pub(super) read_index: Coalescer<Result<u64, ()>>,
    pub(super) state: StateHandle,
    pub(super) freshness: Freshness,
    is_refreshing: AtomicBool,
    /// The cluster's feature level, if a read has found it to be below [`LEVEL_OLDEST`].
    unsupported_level: SetOnce<u16>,
}

impl ReadBarrier {
    pub(super) fn new(router: Arc<LeaderRouter>, state: StateHandle) -> Self {
        let request = move || {
            let router = Arc::clone(&router);
            async move {
                let started = Instant::now();
                let index = router.try_read_index().await;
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
            state,
            freshness: Freshness::new(),
            is_refreshing: AtomicBool::new(false),
            unsupported_level: SetOnce::new(),
        }
    }

    /// Returns a view that includes every write acknowledged before the call, or `None` if no
    /// leader provided a read index or the cluster's feature level is unsupported.
    pub(super) async fn view(&self) -> Option<View> {
        let requested_at = BootTime::now();
        let index = self.read_index.request().await?.ok()?;
        let view = self.state.view_at(index).await;
        // Only a current view tells an old cluster from old entries that are being replayed. The
        // level never decreases, so one successful check is enough.
        if !self.state.is_confirmed() && !view.is_discarded && view.feature_level() < LEVEL_OLDEST {
            // An error means that another read was first.
            self.unsupported_level.set(view.feature_level()).unwrap_or_default();
            return None;
        }
        self.freshness.record_read_index(requested_at);
        self.state.confirm(&view);
        Some(view)
    }

    /// Waits until a read finds the cluster below [`LEVEL_OLDEST`], and returns the error.
    pub(super) async fn wait_for_unsupported_level(&self) -> String {
        let level = self.unsupported_level.wait().await;
        format!(
            "the cluster is at feature level {level}, but this version requires level \
             {LEVEL_OLDEST}. {UPGRADE_ADVICE}"
        )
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
