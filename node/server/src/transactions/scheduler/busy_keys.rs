//! The keys whose writers must use the queue.
//!
//! A key is busy for a short time after waiters have had to wait for each other because of it, or
//! after any node has announced that a round had a conflict on it.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use hearthdb_state::command::key::KeyRange;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::transactions::scheduler::round::SLOW_SLOT_TIME;

/// Time for which a key stays busy. It must cover the wait for a slow round, and the round.
const BUSY_TIME: Duration = SLOW_SLOT_TIME.saturating_mul(2);
/// Maximum number of busy ranges. Every write is compared with them.
pub(super) const RANGES_MAX: usize = 32;

#[derive(Default)]
pub(super) struct BusyKeys {
    /// The ranges, and the times at which they stop being busy, in that order.
    ranges: Mutex<VecDeque<(KeyRange, Instant)>>,
    /// False if `ranges` is empty, so that most writes need no lock.
    may_have_ranges: AtomicBool,
}

impl BusyKeys {
    pub(super) fn insert(&self, range: KeyRange) {
        let mut ranges = self.ranges.lock();
        ranges.retain(|(other, _)| *other != range);
        if ranges.len() == RANGES_MAX {
            ranges.pop_front();
        }
        ranges.push_back((range, Instant::now() + BUSY_TIME));
        self.may_have_ranges.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_empty(&self) -> bool {
        !self.may_have_ranges.load(Ordering::Relaxed) || self.current().is_empty()
    }

    pub(super) fn overlaps(&self, keys: &KeyRange) -> bool {
        let overlaps = |busy: &KeyRange| busy.contains(&keys.start) || keys.contains(&busy.start);
        self.current().iter().any(|(busy, _)| overlaps(busy))
    }

    fn current(&self) -> MutexGuard<'_, VecDeque<(KeyRange, Instant)>> {
        let mut ranges = self.ranges.lock();
        while ranges.pop_front_if(|(_, until)| *until < Instant::now()).is_some() {}
        if ranges.is_empty() {
            self.may_have_ranges.store(false, Ordering::Relaxed);
        }
        ranges
    }
}
