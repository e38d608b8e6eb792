//! The memory for lists that have no size limit of their own, such as an etcd range or `store.list`.
//!
//! Lists share a small pool. One that does not fit there waits for the *turn*, which one list has at a
//! time, and with which it may grow to the limit. That list never waits for memory again, so lists that
//! grow while they hold memory cannot deadlock. A list above the limit is refused without a wait.
//!
//! Both sizes follow `storage.memory_bytes_max`, and so the memory of the node. They count the stored size of
//! rows, and not what an application makes of them, so a read also checks the [`MemoryReserve`].

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use hearthdb_io::headroom::Headroom;

use crate::request::budget::{Budget, Permit};
use crate::request::buffers::Requester;
use crate::request::problem::{Code, Problem};
use crate::request::rejections::Limit;
use crate::request::reserve::MemoryReserve;

/// The granularity of the pool.
const UNIT_BYTES: usize = 64 * 1024;
/// Time for which a check of the reserve holds. One takes about a fiftieth of it.
const RESERVE_CHECK_INTERVAL: Duration = Duration::from_millis(1);
/// Minimum size of the pool, and of the limit.
const POOL_BYTES_MIN: u64 = 16 << 20;
/// Maximum time that a list waits, unless it is [patient](crate::request::buffers).
pub(super) const WAIT_MAX: Duration = Duration::from_secs(30);

/// The pool and the turn of a node.
pub struct ListBudget {
    quota_bytes: u64,
    reserve: MemoryReserve,
    pool: Budget,
    turn: Budget,
    /// Has a clone for each list that waits.
    waiting: Arc<()>,
}

/// The memory of one list. Dropping it returns the memory.
pub struct ListReservation {
    budget: Arc<ListBudget>,
    bytes_max: usize,
    checked_at: Option<Instant>,
    pool: Option<Permit>,
    turn: Option<Permit>,
}

/// Returns the limit on a node whose quota is used up. A quarter of the quota has a pointer for every
/// key, and 64 MiB is what a transaction may read.
fn full_limit_bytes(quota_bytes: u64) -> u64 {
    (quota_bytes / 4).max(quota_bytes.clamp(POOL_BYTES_MIN, 64 << 20))
}

fn to_usize(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

impl ListBudget {
    pub(super) fn new(quota_bytes: u64, reserve: MemoryReserve) -> Arc<Self> {
        let pool_bytes = (full_limit_bytes(quota_bytes) / 8).max(POOL_BYTES_MIN);
        let pool = Budget::new(to_usize(pool_bytes) / UNIT_BYTES);
        Arc::new(Self { quota_bytes, reserve, pool, turn: Budget::new(1), waiting: Arc::default() })
    }

    /// Returns an empty reservation, on a node whose state takes `used_bytes`. It may grow into half of
    /// the free quota, which leaves the rest to writes and backups.
    pub(super) fn open(self: &Arc<Self>, used_bytes: u64) -> ListReservation {
        let free_bytes = self.quota_bytes.saturating_sub(used_bytes);
        let bytes_max = to_usize(full_limit_bytes(self.quota_bytes) + free_bytes / 2);
        ListReservation {
            budget: Arc::clone(self),
            bytes_max,
            checked_at: None,
            pool: None,
            turn: None,
        }
    }

    /// Returns whether a list is waiting for memory.
    pub fn has_waiters(&self) -> bool {
        Arc::strong_count(&self.waiting) > 1
    }
}

impl ListReservation {
    /// Returns the most that this list may take.
    pub fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    /// Fails with `result_too_large`, and the `remedy`, if `bytes` exceeds the limit.
    pub fn check(&self, bytes: usize, remedy: &str) -> Result<(), Problem> {
        (bytes <= self.bytes_max).ok_or_else(|| {
            let detail = format!(
                "the list needs at least {bytes} bytes of memory; this node's limit is {} bytes, \
                 which follows storage.memory_bytes_max. {remedy}",
                self.bytes_max
            );
            Problem::new(Code::ResultTooLarge, detail)
        })
    }

    /// Fails with 429 if the process, with `more_bytes`, would be in its reserve. It is cheap to repeat.
    pub fn check_reserve(&mut self, more_bytes: usize) -> Result<(), Problem> {
        if self.checked_at.is_none_or(|at| at.elapsed() >= RESERVE_CHECK_INTERVAL) {
            self.budget.reserve.check(Headroom::Enough, more_bytes, "a large read or search")?;
            self.checked_at = Some(Instant::now());
        }
        Ok(())
    }

    /// Like [`ListReservation::resize`], but returns false instead of waiting.
    pub(super) fn try_resize(&mut self, requester: Requester<'_>, bytes: usize) -> bool {
        self.resize(requester, bytes).now_or_never().is_some()
    }

    /// Waits until this holds `bytes`. It must always be called for the same principal.
    pub(super) async fn resize(&mut self, requester: Requester<'_>, bytes: usize) {
        let (ListBudget { pool, turn, waiting, .. }, principal) =
            (&*self.budget, requester.principal);
        let units = bytes.div_ceil(UNIT_BYTES).max(1);
        let fits_in_pool = units <= pool.limit(principal);
        if self.turn.is_some() {
            // A list that lasts must not keep the turn because the pool was once busy.
            self.pool = fits_in_pool.then(|| pool.try_acquire(principal, units)).flatten();
            self.turn.take_if(|_| self.pool.is_some());
            return;
        }
        if let Some(held) = self.pool.as_mut().filter(|held| held.units() >= units) {
            return held.truncate(units);
        }
        let missing = units - self.pool.as_ref().map_or(0, Permit::units);
        let _waiting = Arc::clone(waiting);
        tokio::select! {
            biased;
            more = pool.acquire(principal, missing), if fits_in_pool => match &mut self.pool {
                Some(held) => held.merge(more),
                None => self.pool = Some(more),
            },
            turn = turn.acquire(None, 1) => (self.pool, self.turn) = (None, Some(turn)),
        }
    }
}

pub(super) fn timed_out() -> Problem {
    let detail = format!(
        "other lists have held the memory that this one needs for {WAIT_MAX:?}. Retry later, or \
         read it in pages"
    );
    Problem::new(Code::Overloaded, detail).with_limit(Limit::BufferBytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn limit_follows_the_quota_and_its_free_part() {
        // The default quotas for 256 MiB, 512 MiB, 1 GiB and 4 GiB of memory.
        for (quota, full, empty) in
            [(42, 42, 63), (154, 64, 141), (460, 115, 345), (2304, 576, 1728)]
        {
            let budget = ListBudget::new(quota << 20, MemoryReserve::default());
            let limits = [quota << 20, 0].map(|used| budget.open(used).bytes_max());
            assert_eq!(limits, [full * MIB, empty * MIB]);
        }
        assert!(
            ListBudget::new(u64::MAX, MemoryReserve::default())
                .open(0)
                .check(usize::MAX / 2, "")
                .is_ok()
        );
    }

    #[test]
    fn one_list_at_a_time_grows_beyond_the_pool() {
        let (budget, anyone) =
            (ListBudget::new(64 << 20, MemoryReserve::default()), Requester::default());
        let [mut first, mut second, mut third] = [0; 3].map(|used| budget.open(used));
        assert!(first.try_resize(anyone, 8 * MIB) && second.try_resize(anyone, 8 * MIB));
        // The pool is full. The first takes the turn, and returns its part of the pool.
        assert!(first.try_resize(anyone, 9 * MIB) && first.try_resize(anyone, 90 * MIB));
        assert!(third.try_resize(anyone, 8 * MIB) && !third.try_resize(anyone, 9 * MIB));

        let mut growing = Box::pin(second.resize(anyone, 50 * MIB));
        assert!(growing.as_mut().now_or_never().is_none() && budget.has_waiters());
        drop(third);
        assert!(growing.as_mut().now_or_never().is_none());
        assert!(first.try_resize(anyone, MIB));
        assert!(growing.now_or_never().is_some() && !budget.has_waiters());
        drop((first, second));
        assert_eq!((budget.pool.used(), budget.turn.used()), (0, 0));
    }
}
