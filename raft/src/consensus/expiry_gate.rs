//! Holds back reads and writes after an outage, until the keys that expired meanwhile are removed.
//!
//! A key exists until the leader proposes its removal, so an outage leaves expired keys behind. The
//! leader therefore grants a read index, or proposes a client's command, only while this gate is open.
//! [`crate::store::maintenance::key_expiry`] opens it for a second at a time. Any outage thus closes
//! it: a restart, an election, a pause of the process, or a loss of the quorum.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Notify;

use crate::clock::cluster_clock::BootTime;

/// Time for which the gate stays open, and so the longest that the expiry of keys may stand still.
const OPEN_TIME_MS: u64 = 1000;
/// Maximum time for which a request waits. Its sender then retries, perhaps with another leader.
const WAIT_MAX: Duration = Duration::from_millis(100);

/// Open while this node leads, and the expiry of keys keeps up. It starts closed.
pub(crate) struct ExpiryGate {
    origin: BootTime,
    /// Milliseconds since `origin`.
    closes_at_ms: AtomicU64,
    opened: Notify,
}

impl ExpiryGate {
    pub(crate) fn new() -> Self {
        Self { origin: BootTime::now(), closes_at_ms: AtomicU64::new(0), opened: Notify::new() }
    }

    /// Opens the gate for the next second.
    pub(crate) fn open(&self) {
        self.closes_at_ms.store(self.now_ms().saturating_add(OPEN_TIME_MS), Ordering::Release);
        self.opened.notify_waiters();
    }

    pub(crate) fn is_open(&self) -> bool {
        self.now_ms() < self.closes_at_ms.load(Ordering::Acquire)
    }

    /// Returns whether the gate is open, or opens within [`WAIT_MAX`].
    pub(crate) async fn wait(&self) -> bool {
        let opened = self.opened.notified();
        self.is_open() || tokio::time::timeout(WAIT_MAX, opened).await.is_ok()
    }

    fn now_ms(&self) -> u64 {
        BootTime::now().duration_since(self.origin).as_millis().try_into().unwrap_or(u64::MAX)
    }
}
