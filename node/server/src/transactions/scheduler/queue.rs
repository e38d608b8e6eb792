//! The writers of one node and one speed that wait for a round.

use std::collections::{HashSet, VecDeque};
use std::time::Instant;

use hearthdb_state::command::key::KeyRange;

use crate::request::problem::Problem;
use crate::transactions::scheduler::busy_keys::BusyKeys;
use crate::transactions::scheduler::round::{ROUND_SIZE_MAX, SlotSender};

pub(super) struct Waiter {
    /// The start of its transaction.
    pub(super) started: Instant,
    /// A view is linearizable for it once it has applied this log index.
    pub(super) read_index: u64,
    /// The key for which it most likely competes.
    pub(super) busy_key: Option<String>,
    pub(super) sender: SlotSender,
}

#[derive(Default)]
pub(super) struct Queue {
    /// Oldest first.
    waiters: VecDeque<Waiter>,
    has_driver: bool,
}

impl Queue {
    pub(super) fn len(&self) -> usize {
        self.waiters.len()
    }

    /// Adds a waiter, and returns whether the caller must start the driver.
    pub(super) fn push(&mut self, waiter: Waiter) -> bool {
        let index = self.waiters.partition_point(|other| other.started <= waiter.started);
        self.waiters.insert(index, waiter);
        !std::mem::replace(&mut self.has_driver, true)
    }

    /// Returns the start of the oldest transaction.
    pub(super) fn oldest(&self) -> Option<Instant> {
        self.waiters.front().map(|waiter| waiter.started)
    }

    /// Returns whether the driver may end, and if so lets the next waiter start another.
    pub(super) fn release_driver(&mut self) -> bool {
        self.has_driver = !self.waiters.is_empty();
        !self.has_driver
    }

    /// Removes the oldest waiter, if it may read a view at `applied_index`.
    pub(super) fn pop(&mut self, applied_index: u64) -> Option<SlotSender> {
        let waiter = self.waiters.pop_front_if(|waiter| waiter.read_index <= applied_index)?;
        Some(waiter.sender)
    }

    /// Removes the oldest waiter of each busy key, of those that may read a view at `applied_index`.
    /// A key that has a second waiter is added to `busy_keys`.
    pub(super) fn pop_one_per_key(
        &mut self,
        applied_index: u64,
        busy_keys: &BusyKeys,
    ) -> Vec<SlotSender> {
        let mut taken = Vec::new();
        let mut taken_keys = HashSet::new();
        let mut contended_keys = HashSet::new();
        for waiter in std::mem::take(&mut self.waiters) {
            if waiter.sender.is_closed() {
                continue;
            }
            if let Some(key) = waiter.busy_key.as_ref().and_then(|key| taken_keys.get(key)) {
                if contended_keys.insert(String::clone(key)) {
                    busy_keys.insert(KeyRange::single(key));
                }
                self.waiters.push_back(waiter);
            } else if waiter.read_index > applied_index || taken.len() == ROUND_SIZE_MAX {
                self.waiters.push_back(waiter);
            } else {
                taken_keys.extend(waiter.busy_key);
                taken.push(waiter.sender);
            }
        }
        taken
    }

    /// Fails all waiters.
    pub(super) fn fail(&mut self, problem: &Problem) {
        for waiter in self.waiters.drain(..) {
            // It may have been cancelled.
            drop(waiter.sender.send(Err(problem.clone())));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::sync::oneshot;

    use super::*;

    #[test]
    fn a_slow_round_has_the_oldest_waiter_of_each_key() {
        let mut queue = Queue::default();
        let start = Instant::now();
        let mut receivers = Vec::new();
        for (started_ms, key) in [(2, "a"), (1, "a"), (3, "b"), (0, "cancelled"), (9, "late")] {
            let (sender, receiver) = oneshot::channel();
            let started = start + Duration::from_millis(started_ms);
            queue.push(Waiter {
                started,
                read_index: started_ms,
                busy_key: Some(key.into()),
                sender,
            });
            receivers.extend((key != "cancelled").then_some(receiver));
        }
        let busy_keys = BusyKeys::default();
        let taken = queue.pop_one_per_key(5, &busy_keys);
        assert_eq!(taken.len(), 2);
        let waiting = queue.waiters.iter().map(|waiter| (waiter.started - start).as_millis());
        assert_eq!(Vec::from_iter(waiting), [2, 9]);
        assert_eq!(["a", "b"].map(|key| busy_keys.overlaps(&KeyRange::single(key))), [true, false]);
    }
}
