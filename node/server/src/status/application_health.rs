//! Whether the application runs on this node. The node is a healthy member either way.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};

use hearthdb_monitoring::metrics::gauge_vec;
use prometheus::{IntGaugeVec, Registry};
use tokio::sync::watch;

/// The reason why a node with [`ApplicationState::Stale`] is not ready, and the remedy.
pub const STALE_REASON: &str = "this release is stale: two later ones have started in the cluster, and it \
    could undo their changes. The node runs only the store. Deploy the newest release, or give this one \
    a new version. To run it anyway, save a backup, and restart with --force-backfills";

/// Maximum length of a setup's error in the status. The log has all of it.
const SETUP_ERROR_CHARS_MAX: usize = 512;

/// The condition of the application. One whose setup is in progress counts as running.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ApplicationState {
    Running,
    /// Its runtime makes no progress.
    Blocked,
    SetupFailed,
    /// Its release was stale when the node started.
    Stale,
    /// The setting `store_only` keeps it from starting.
    StoreOnly,
}

impl ApplicationState {
    const LABELS: [(Self, &str); 5] = [
        (Self::Running, "running"),
        (Self::Blocked, "blocked"),
        (Self::SetupFailed, "setup_failed"),
        (Self::Stale, "stale"),
        (Self::StoreOnly, "store_only"),
    ];
}

/// Evidence that the application's runtime has polled a task. Clones share it.
#[derive(Clone, Default)]
pub struct Progress(Arc<AtomicBool>);

impl Progress {
    #[inline]
    pub fn record(&self) {
        // All threads can share the cache line while it is only read.
        if !self.0.load(Relaxed) {
            self.0.store(true, Relaxed);
        }
    }

    /// Returns whether there was progress since the last call.
    pub fn take(&self) -> bool {
        self.0.swap(false, Relaxed)
    }
}

/// The state of the application, for the readiness checks, the metrics and the jobs.
pub struct ApplicationHealth {
    pub progress: Progress,
    /// Whether another member could serve the requests of this node while it is blocked.
    pub has_substitute: AtomicBool,
    state: watch::Sender<ApplicationState>,
    /// Whether the release may write. Its changes also announce `is_refused`.
    is_admitted: watch::Sender<bool>,
    /// Whether the release is stale. Every request reads it, so it needs no lock.
    is_refused: AtomicBool,
    /// It may name a row, or quote a setting.
    pub(crate) setup_error: OnceLock<String>,
    gauges: IntGaugeVec,
}

impl ApplicationHealth {
    pub(crate) fn register(registry: &Registry) -> prometheus::Result<Self> {
        let help = "1 for the state of this node's application, and 0 for the others: running, \
                    blocked, setup_failed, stale and store_only.";
        let health = Self {
            progress: Progress::default(),
            has_substitute: AtomicBool::new(false),
            state: watch::Sender::new(ApplicationState::Running),
            is_admitted: watch::Sender::new(true),
            is_refused: AtomicBool::new(false),
            setup_error: OnceLock::new(),
            gauges: gauge_vec(registry, "hearth_application_state", help, "state")?,
        };
        health.set_state(ApplicationState::Running);
        Ok(health)
    }

    pub fn state(&self) -> ApplicationState {
        *self.state.borrow()
    }

    pub fn set_state(&self, state: ApplicationState) {
        for (other, label) in ApplicationState::LABELS {
            self.gauges.with_label_values(&[label]).set((other == state).into());
        }
        self.state.send_replace(state);
    }

    /// Records that the setup has failed, until the node restarts.
    pub fn fail_setup(&self, error: &str) {
        self.setup_error.get_or_init(|| error.chars().take(SETUP_ERROR_CHARS_MAX).collect());
        self.set_state(ApplicationState::SetupFailed);
    }

    /// Returns whether the cluster has confirmed that the release is not stale.
    pub fn is_admitted(&self) -> bool {
        *self.is_admitted.borrow() && !self.is_refused()
    }

    pub fn set_admitted(&self, is_admitted: bool) {
        self.is_admitted.send_replace(is_admitted);
    }

    #[inline]
    pub fn is_refused(&self) -> bool {
        self.is_refused.load(Relaxed)
    }

    /// Turns a stale release off until the node restarts.
    pub fn refuse(&self) {
        self.set_state(ApplicationState::Stale);
        self.is_refused.store(true, Relaxed);
        self.set_admitted(false);
    }

    /// Returns `true` once the release is admitted, or `false` once it is refused.
    pub async fn wait_for_admission(&self) -> bool {
        let is_decided = |is_admitted: &bool| *is_admitted || self.is_refused();
        // This cannot fail, because `self` owns the sender.
        drop(self.is_admitted.subscribe().wait_for(is_decided).await);
        !self.is_refused()
    }

    /// Waits until the application is in `state`.
    pub async fn wait_for(&self, state: ApplicationState) {
        // This cannot fail, because `self` owns the sender.
        drop(self.state.subscribe().wait_for(|current| *current == state).await);
    }
}
