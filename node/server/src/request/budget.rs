//! A node's shared resources, of which no principal may use more than its share.
//!
//! A request first waits for its principal's share and then for the total. One principal's backlog
//! therefore does not delay other principals. Without authentication, only the total applies.

use std::collections::HashMap;
use std::sync::Arc;

use hearthdb_state::command::context::principal_share;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A fixed number of units, granted in FIFO order.
pub(crate) struct Budget {
    capacity: u32,
    total: Arc<Semaphore>,
    shares: Mutex<HashMap<String, Arc<Semaphore>>>,
}

/// Units of a [`Budget`]. Dropping the permit returns them.
pub struct Permit {
    total: OwnedSemaphorePermit,
    share: Option<OwnedSemaphorePermit>,
}

impl Budget {
    pub fn new(capacity: usize) -> Self {
        let capacity = u32::try_from(capacity).unwrap_or(u32::MAX);
        Self {
            capacity,
            total: Arc::new(Semaphore::new(capacity as usize)),
            shares: Mutex::default(),
        }
    }

    /// Returns the number of units that `principal` may hold.
    pub fn limit(&self, principal: Option<&str>) -> usize {
        let capacity = u64::from(self.capacity);
        usize::try_from(principal.map_or(capacity, |_| principal_share(capacity)))
            .unwrap_or(usize::MAX)
    }

    /// Returns the number of units in use.
    pub(crate) fn used(&self) -> usize {
        self.capacity as usize - self.total.available_permits()
    }

    pub fn is_exhausted(&self) -> bool {
        self.total.available_permits() == 0
    }

    /// Returns whether the total or the share of any principal is used up.
    pub(crate) fn has_exhausted_share(&self) -> bool {
        self.is_exhausted() || self.shares.lock().values().any(|it| it.available_permits() == 0)
    }

    /// Takes `units` if they are available now. A request above [`Budget::limit`] takes the limit.
    pub fn try_acquire(&self, principal: Option<&str>, units: usize) -> Option<Permit> {
        let units = self.clamp(principal, units);
        let share = principal
            .map(|name| self.principal_semaphore(name).try_acquire_many_owned(units))
            .transpose()
            .ok()?;
        Some(Permit { share, total: Arc::clone(&self.total).try_acquire_many_owned(units).ok()? })
    }

    /// Waits for `units`, without a timeout. A request above [`Budget::limit`] takes the limit.
    #[expect(clippy::expect_used, reason = "the semaphores are private and never closed")]
    pub async fn acquire(&self, principal: Option<&str>, units: usize) -> Permit {
        let units = self.clamp(principal, units);
        let share = match principal {
            Some(name) => Some(
                self.principal_semaphore(name)
                    .acquire_many_owned(units)
                    .await
                    .expect("never closed"),
            ),
            None => None,
        };
        let total = Arc::clone(&self.total).acquire_many_owned(units).await.expect("never closed");
        Permit { share, total }
    }

    fn clamp(&self, principal: Option<&str>, units: usize) -> u32 {
        u32::try_from(units.min(self.limit(principal)).max(1)).unwrap_or(u32::MAX)
    }

    fn principal_semaphore(&self, name: &str) -> Arc<Semaphore> {
        let mut shares = self.shares.lock();
        if let Some(share) = shares.get(name) {
            return Arc::clone(share);
        }
        // Evict idle principals before the table grows, so that its size is bounded by the number
        // of active ones.
        if shares.len() == shares.capacity() {
            shares.retain(|_, share| Arc::strong_count(share) > 1);
        }
        let share = Arc::new(Semaphore::new(self.limit(Some(name))));
        shares.insert(name.to_owned(), Arc::clone(&share));
        share
    }
}

impl Permit {
    pub(crate) fn units(&self) -> usize {
        self.total.num_permits()
    }

    /// Adds a permit of the same budget and principal.
    pub fn merge(&mut self, other: Self) {
        self.total.merge(other.total);
        if let Some((share, more)) = self.share.as_mut().zip(other.share) {
            share.merge(more);
        }
    }

    /// Keeps `units` and releases the rest to the budget.
    pub fn truncate(&mut self, units: usize) {
        let excess = self.units().saturating_sub(units);
        drop(self.total.split(excess));
        drop(self.share.as_mut().map(|share| share.split(excess)));
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn backlog_of_one_principal_does_not_block_another() {
        let budget = Budget::new(8);
        let mut held = budget.try_acquire(Some("greedy"), usize::MAX).unwrap();
        let mut queued = Box::pin(budget.acquire(Some("greedy"), 4));
        assert!(queued.as_mut().now_or_never().is_none());
        assert_eq!(budget.used(), 6);
        let _other = budget.try_acquire(Some("other"), 2).unwrap();
        assert!(budget.try_acquire(None, 1).is_none());
        held.truncate(2);
        assert!(queued.now_or_never().is_some());
    }

    #[test]
    fn evicts_idle_principals() {
        let budget = Budget::new(2);
        let _held = budget.try_acquire(Some("active"), 1).unwrap();
        (0..1000).for_each(|name| drop(budget.try_acquire(Some(&name.to_string()), 1).unwrap()));
        assert!(budget.shares.lock().len() < 10);
        assert!(budget.try_acquire(Some("active"), 1).is_none());
    }
}
