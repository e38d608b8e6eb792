//! Locking for state that async threads share with low-priority threads.
//!
//! Poisoning is ignored: no code panics while holding these locks, and jobs run without them.

use std::sync::{Mutex, MutexGuard, PoisonError, TryLockError};

/// Number of attempts to acquire a lock. It is normally held for less time than these take. Only a
/// preempted thread holds it longer.
const LOCK_ATTEMPTS: u32 = 64;

pub(super) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Spins briefly, and returns `None` instead of blocking.
pub(super) fn try_lock<T>(mutex: &Mutex<T>) -> Option<MutexGuard<'_, T>> {
    for _ in 0..LOCK_ATTEMPTS {
        match mutex.try_lock() {
            Ok(guard) => return Some(guard),
            Err(TryLockError::Poisoned(poisoned)) => return Some(poisoned.into_inner()),
            Err(TryLockError::WouldBlock) => std::hint::spin_loop(),
        }
    }
    None
}
