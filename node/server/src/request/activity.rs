//! Detects ongoing writes, so that lower-priority work can yield to them.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Time after an applied entry during which the node counts as writing. Long enough to cover a
/// single closed-loop client on a slow disk.
const ACTIVE_WINDOW: Duration = Duration::from_millis(20);

/// Tracks when the log index was last seen to increase. It is updated only when queried, so it
/// costs nothing otherwise.
///
/// Two concurrent callers may overwrite each other's timestamps. The error is less than the time
/// between their calls.
pub(crate) struct WriteActivity {
    started: Instant,
    /// The last observed log index.
    index: AtomicU64,
    /// The time at which that index was first observed, in µs since `started`. Startup counts as
    /// activity.
    changed_at_us: AtomicU64,
}

impl WriteActivity {
    pub fn new() -> Self {
        Self { started: Instant::now(), index: AtomicU64::new(0), changed_at_us: AtomicU64::new(0) }
    }

    /// Returns whether a write was applied recently, given the store's applied log `index`.
    pub(crate) fn is_writing(&self, index: u64) -> bool {
        self.is_writing_at(index, self.started.elapsed())
    }

    fn is_writing_at(&self, index: u64, now: Duration) -> bool {
        let now_us = u64::try_from(now.as_micros()).unwrap_or(u64::MAX);
        // Avoid writing when nothing has changed, because all runtime threads read these values.
        if self.index.load(Ordering::Relaxed) != index {
            self.index.store(index, Ordering::Relaxed);
            self.changed_at_us.store(now_us, Ordering::Relaxed);
            return true;
        }
        let changed_at = Duration::from_micros(self.changed_at_us.load(Ordering::Relaxed));
        now.saturating_sub(changed_at) < ACTIVE_WINDOW
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stays_active_for_window_after_last_write() {
        let activity = WriteActivity::new();
        let is_writing_at = |index, ms| activity.is_writing_at(index, Duration::from_millis(ms));
        // (index, at ms, writing)
        let cases = [
            (0, 30, false),
            (7, 1000, true),
            (7, 1019, true),
            (7, 1020, false),
            (7, 5000, false),
            (8, 5001, true),
            (9, 5020, true),
            (9, 5039, true),
            (9, 5040, false),
        ];
        for (index, ms, writing) in cases {
            assert_eq!(is_writing_at(index, ms), writing, "index {index} at {ms} ms");
        }
    }
}
