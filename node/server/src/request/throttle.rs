//! Slows down clients that retry sooner than they were told to.
//!
//! Rejecting a request costs about as much as serving it, so clients that retry immediately would
//! starve useful work, whereas a waiting client costs nothing.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;

/// Minimum time between two rejections on one connection. It equals the shortest `Retry-After`.
const REJECTION_INTERVAL: Duration = Duration::from_secs(1);

/// The time of the latest rejection on one connection.
pub struct Throttle {
    started: Instant,
    /// Earliest time the client may retry, in µs since `started`. 0 before the first rejection.
    retry_at_us: AtomicU64,
}

impl Throttle {
    pub fn new() -> Self {
        Self { started: Instant::now(), retry_at_us: AtomicU64::new(0) }
    }

    /// Delays a rejection if it closely follows another one. The first is never delayed.
    pub(super) async fn delay_rejection(&self) {
        let retry_at =
            self.started + Duration::from_micros(self.retry_at_us.load(Ordering::Relaxed));
        if retry_at > Instant::now() {
            tokio::time::sleep_until(retry_at).await;
        }
        let next_us = (self.started.elapsed() + REJECTION_INTERVAL).as_micros();
        let next_us = u64::try_from(next_us).unwrap_or(u64::MAX);
        self.retry_at_us.store(next_us, Ordering::Relaxed);
    }
}
