//! Tracks the in-flight fdatasync so that other threads can observe it. The writer thread cannot
//! report a stall while it is blocked on the disk.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

/// Number of full frames, of 4 MiB each, that may wait for the disk before a leader stops proposing.
const BACKLOG_FRAMES_MAX: usize = 2;

/// The start time of the in-flight write and fdatasync. At most one is in flight at a time.
#[derive(Debug)]
pub struct InFlightSync {
    created: Instant,
    /// Start time in nanoseconds since `created`, or 0 if no sync is in flight. Read on every
    /// write.
    started_ns: AtomicU64,
    is_backlog_full: AtomicBool,
    backlog_drained: Notify,
    /// Duration of the previous sync.
    previous_ms: AtomicU64,
}

impl Default for InFlightSync {
    fn default() -> Self {
        Self {
            created: Instant::now(),
            started_ns: AtomicU64::new(0),
            is_backlog_full: AtomicBool::new(false),
            backlog_drained: Notify::new(),
            previous_ms: AtomicU64::new(0),
        }
    }
}

impl InFlightSync {
    /// Records the start of a sync. The sync ends when the returned guard is dropped.
    pub fn begin(self: &Arc<Self>) -> SyncGuard {
        let started = Instant::now();
        let ns = u64::try_from(started.duration_since(self.created).as_nanos()).unwrap_or(u64::MAX);
        self.started_ns.store(ns.max(1), Ordering::Relaxed);
        SyncGuard { in_flight_sync: Arc::clone(self), started }
    }

    /// Records the number of full frames that wait behind the sync.
    pub(super) fn set_backlog(&self, frames: usize) {
        let is_full = frames >= BACKLOG_FRAMES_MAX;
        if self.is_backlog_full.swap(is_full, Ordering::Relaxed) && !is_full {
            self.backlog_drained.notify_one();
        }
    }

    /// Returns how long the current sync has been in flight, if there is one.
    pub fn elapsed(&self) -> Option<Duration> {
        match self.started_ns.load(Ordering::Relaxed) {
            0 => None,
            ns => Some(self.created.elapsed().saturating_sub(Duration::from_nanos(ns))),
        }
    }
}

/// Guard that marks an fdatasync as in flight until it is dropped.
#[derive(Debug)]
pub struct SyncGuard {
    in_flight_sync: Arc<InFlightSync>,
    started: Instant,
}

impl SyncGuard {
    pub fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }
}

impl Drop for SyncGuard {
    fn drop(&mut self) {
        self.in_flight_sync.started_ns.store(0, Ordering::Relaxed);
        let ms = u64::try_from(self.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.in_flight_sync.previous_ms.store(ms, Ordering::Relaxed);
    }
}

/// Detects when the log or the apply loop has been blocked for longer than a timeout.
#[derive(Clone)]
pub struct StallDetector {
    in_flight_sync: Arc<InFlightSync>,
    apply_blocked_ms: Arc<AtomicU64>,
    pub timeout: Duration,
}

impl StallDetector {
    pub fn new(in_flight_sync: Arc<InFlightSync>, timeout: Duration) -> Self {
        Self { in_flight_sync, apply_blocked_ms: Arc::default(), timeout }
    }

    /// Returns how long the log has been blocked, if that exceeds the timeout. A disk that is
    /// steadily slow gets up to three timeouts, or equally slow nodes would pass leadership around.
    pub fn stalled_for(&self) -> Option<Duration> {
        let limit = (2 * self.previous_sync()).clamp(self.timeout, self.timeout.saturating_mul(3));
        self.in_flight_sync.elapsed().filter(|elapsed| *elapsed > limit)
    }

    /// Returns the duration of the last completed sync, in whole milliseconds.
    pub fn previous_sync(&self) -> Duration {
        Duration::from_millis(self.in_flight_sync.previous_ms.load(Ordering::Relaxed))
    }

    /// Returns whether the disk is slower than the writers. The followers can commit without the
    /// leader's disk, so nothing else limits its unwritten entries.
    pub fn is_backlog_full(&self) -> bool {
        self.in_flight_sync.is_backlog_full.load(Ordering::Relaxed)
    }

    /// Waits until a full backlog has drained. Only one task may wait.
    pub async fn backlog_drained(&self) {
        self.in_flight_sync.backlog_drained.notified().await;
    }

    /// Records for how long committed entries have been waiting without any being applied.
    pub fn set_apply_blocked_for(&self, duration: Duration) {
        let ms = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        self.apply_blocked_ms.store(ms, Ordering::Relaxed);
    }

    /// Returns how long the apply loop has been blocked, if that exceeds the timeout.
    pub fn apply_stalled_for(&self) -> Option<Duration> {
        let blocked = Duration::from_millis(self.apply_blocked_ms.load(Ordering::Relaxed));
        (blocked > self.timeout).then_some(blocked)
    }

    /// Returns whether the log or the apply loop is stalled.
    pub fn is_stalled(&self) -> bool {
        self.stalled_for().is_some() || self.apply_stalled_for().is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_elapsed_time_until_guard_is_dropped() {
        let in_flight_sync = Arc::new(InFlightSync::default());
        assert_eq!(in_flight_sync.elapsed(), None);
        let guard = in_flight_sync.begin();
        std::thread::sleep(Duration::from_millis(5));
        assert!(in_flight_sync.elapsed().unwrap() >= Duration::from_millis(5));
        assert!(in_flight_sync.elapsed().unwrap() <= guard.elapsed());
        drop(guard);
        assert_eq!(in_flight_sync.elapsed(), None);
    }
}
