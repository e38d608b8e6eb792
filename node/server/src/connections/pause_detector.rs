//! Measures how long this process was paused (suspended or starved of CPU) while requests waited in
//! their sockets.
//!
//! A client that gets no response retries a write on another node with the same idempotency key.
//! The first attempt must not be applied after the cached response to the retry has expired, so
//! each request tracks its age. The client reports the age at the time of sending
//! (`Idempotency-Key-Age`), but only the node knows how long the request then sat unread. A running
//! node reads incoming data immediately, so the total pause time since the socket was last seen
//! empty is an upper bound on that delay.
//!
//! **Known limitations.** The first half second of each pause goes undetected. A pipelined request
//! waits for the previous response, and that wait is not counted. Neither is network delay, which
//! can reach several minutes on a faulty network: `idempotency.window` should exceed it.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use hearthdb_monitoring::supervisor::Supervisor;
use tokio::time::{Instant, MissedTickBehavior};

/// Interval at which the process records that it is running.
const TICK_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum gap between ticks that does not count as a pause.
const TICK_GAP_MAX: Duration = Duration::from_millis(500);

/// Tracks the total time that this process has been paused since it started.
pub(super) struct PauseDetector {
    started: Instant,
    /// Time of the last tick, in µs since `started`.
    last_tick_us: AtomicU64,
    /// Total pause time as of the last tick, in µs.
    paused_us: AtomicU64,
    /// Held while a tick is recorded.
    recording: Mutex<()>,
}

impl PauseDetector {
    /// Starts the detector, which runs until the returned handle is dropped.
    pub(super) fn spawn(supervisor: &Supervisor) -> Arc<Self> {
        let detector = Arc::new(Self {
            started: Instant::now(),
            last_tick_us: AtomicU64::new(0),
            paused_us: AtomicU64::new(0),
            recording: Mutex::default(),
        });
        let weak = Arc::downgrade(&detector);
        tokio::spawn(supervisor.restarting("pause detector", weak, |weak| async move {
            let mut tick = tokio::time::interval(TICK_INTERVAL);
            tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
            while let Some(detector) = weak.upgrade() {
                detector.record_tick(Instant::now());
                drop(detector);
                tick.tick().await;
            }
        }));
        detector
    }

    fn record_tick(&self, now: Instant) {
        let _recording = self.recording.lock();
        // The order matters: a concurrent reader may count a pause twice, but never misses one.
        self.paused_us.store(micros(self.total_paused(now)), Ordering::SeqCst);
        self.last_tick_us.fetch_max(micros(now - self.started), Ordering::SeqCst);
    }

    /// Returns the total pause time up to `now`.
    pub(super) fn total_paused(&self, now: Instant) -> Duration {
        let last_tick = Duration::from_micros(self.last_tick_us.load(Ordering::SeqCst));
        let paused = Duration::from_micros(self.paused_us.load(Ordering::SeqCst));
        paused + (now - self.started).saturating_sub(last_tick + TICK_GAP_MAX)
    }
}

/// Upper bound on how long incoming data on one connection has waited to be read.
pub(super) struct ReadDelay {
    pause_detector: Arc<PauseDetector>,
    /// Total pause time when the socket was last seen empty, in µs.
    paused_us: AtomicU64,
    /// Time the connection waited to be accepted, in µs. Reset to 0 once the socket is seen empty.
    queued_us: AtomicU64,
}

impl ReadDelay {
    /// Creates the tracker for a connection accepted at `now` that spent at most `queued` in the
    /// accept queue.
    pub(super) fn new(pause_detector: Arc<PauseDetector>, now: Instant, queued: Duration) -> Self {
        let paused_us = AtomicU64::new(micros(pause_detector.total_paused(now)));
        Self { pause_detector, paused_us, queued_us: AtomicU64::new(micros(queued)) }
    }

    /// Handles a read that returned `Pending`. After a pause this does not prove that the socket is
    /// empty: if a timer woke the task, the runtime may not have polled the kernel yet. In that
    /// case `is_empty` is called to check the socket directly.
    pub(super) fn on_read_pending(&self, is_empty: impl FnOnce() -> bool) {
        // This runs on every request, so it avoids reading the clock. A pause that is not yet
        // recorded keeps counting towards the delay.
        let paused_us = self.pause_detector.paused_us.load(Ordering::SeqCst);
        let has_delay = paused_us != self.paused_us.load(Ordering::Relaxed)
            || self.queued_us.load(Ordering::Relaxed) != 0;
        if has_delay && is_empty() {
            self.paused_us.store(paused_us, Ordering::Relaxed);
            self.queued_us.store(0, Ordering::Relaxed);
        }
    }

    /// Returns the maximum time that data read at `now` may have waited.
    pub(super) fn upper_bound(&self, now: Instant) -> Duration {
        let paused = Duration::from_micros(self.paused_us.load(Ordering::Relaxed));
        let queued = Duration::from_micros(self.queued_us.load(Ordering::Relaxed));
        let delay = self.pause_detector.total_paused(now).saturating_sub(paused);
        if !delay.is_zero() {
            // This request can overtake the first tick after the pause. Unless the pause is
            // recorded before the socket is next seen empty, it also counts for the next request.
            self.pause_detector.record_tick(now);
        }
        delay + queued
    }
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_only_pauses_since_socket_was_empty() {
        let started = Instant::now();
        let at = |seconds| started + Duration::from_secs(seconds);
        let detector = Arc::new(PauseDetector {
            started,
            last_tick_us: AtomicU64::new(0),
            paused_us: AtomicU64::new(0),
            recording: Mutex::default(),
        });
        let read_delay = ReadDelay::new(Arc::clone(&detector), started, Duration::ZERO);
        let second = Duration::from_secs(1);
        detector.record_tick(started + TICK_INTERVAL);
        read_delay.on_read_pending(|| true);
        assert_eq!(read_delay.upper_bound(started + 2 * TICK_INTERVAL), Duration::ZERO);
        // The delay is the same before and after the first tick that follows the pause.
        let waited = read_delay.upper_bound(at(10));
        assert!(waited > 9 * second && waited < 10 * second, "{waited:?}");
        detector.record_tick(at(10));
        assert_eq!(read_delay.upper_bound(at(10)), waited);
        detector.record_tick(at(10) + TICK_INTERVAL);
        assert_eq!(read_delay.upper_bound(at(10) + 2 * TICK_INTERVAL), waited);
        // The socket has data that the runtime has not seen yet.
        read_delay.on_read_pending(|| false);
        assert_eq!(read_delay.upper_bound(at(10) + 2 * TICK_INTERVAL), waited);
        read_delay.on_read_pending(|| true);
        assert_eq!(read_delay.upper_bound(at(10) + 2 * TICK_INTERVAL), Duration::ZERO);
        detector.record_tick(at(20));
        assert!(read_delay.upper_bound(at(20)) > 8 * second);
        // A request is served and the socket is seen empty before the first tick after a pause.
        assert!(read_delay.upper_bound(at(30)) > 8 * second);
        read_delay.on_read_pending(|| true);
        detector.record_tick(at(30));
        assert_eq!(read_delay.upper_bound(at(30)), Duration::ZERO);
    }
}
