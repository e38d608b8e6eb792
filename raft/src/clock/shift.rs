//! The time that a test has skipped.

use tokio::sync::watch;

/// The milliseconds by which a test has advanced the cluster clock and the wall clock. The default is
/// zero, and cannot change.
///
/// All nodes of a cluster must share one shift. Each adds it to its own readings, and leaves it out of
/// the readings that it sends to its peers or saves as anchors. A change therefore takes effect on all
/// nodes at once, and does not look like drift or downtime. Timers and sessions ignore it.
#[derive(Debug, Clone, Default)]
pub struct ClockShift(Option<watch::Receiver<u64>>);

impl ClockShift {
    /// Follows `shift_ms`, which must never decrease.
    pub fn new(shift_ms: watch::Receiver<u64>) -> Self {
        Self(Some(shift_ms))
    }

    /// Returns the current shift in milliseconds.
    pub fn as_ms(&self) -> u64 {
        self.0.as_ref().map_or(0, |shift_ms| *shift_ms.borrow())
    }

    /// Waits until the shift exceeds `seen_ms`, which may be never.
    pub async fn wait_until_above(&self, seen_ms: u64) {
        if let Some(mut shift_ms) = self.0.clone()
            && shift_ms.wait_for(|shift_ms| *shift_ms > seen_ms).await.is_ok()
        {
            return;
        }
        std::future::pending().await
    }
}
