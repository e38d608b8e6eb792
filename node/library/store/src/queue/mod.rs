//! Queues of jobs. The crate `hearthdb` has their workers.

pub mod layout;
mod operations;

use std::borrow::Borrow;
use std::fmt;
use std::marker::PhantomData;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::Result;
pub use crate::bulk::job::{JobAttempt, JobOptions};
use crate::value::encode;

/// The backoff stops doubling here.
const BACKOFF_MAX: Duration = Duration::from_secs(3600);

/// A queue of jobs whose payloads have the type `T`.
///
/// [`Transaction::enqueue`](crate::Transaction::enqueue) adds a job, and `App::worker` runs it. A
/// queue needs no creation. Its options are not stored: those of the running worker apply to all
/// jobs. `docs/applications/queues.md` has an example.
pub struct Queue<T> {
    options: QueueOptions,
    payload: PhantomData<fn() -> T>,
}

/// The declaration of a [`Queue`], without its type.
#[derive(Debug, Clone, Copy)]
#[allow(missing_docs, reason = "the fields are the arguments of the methods of Queue")]
pub struct QueueOptions {
    pub name: &'static str,
    pub attempts: u32,
    pub backoff: Duration,
    pub timeout: Duration,
}

impl<T> Queue<T> {
    /// Declares a queue: `const MAIL: Queue<Ticket> = Queue::new("mail")`.
    ///
    /// # Panics
    /// Unless `name` has 1 to 64 ASCII letters, digits, `-`, `_` and `.`. In a constant, a panic is a
    /// compile error.
    #[track_caller]
    pub const fn new(name: &'static str) -> Self {
        assert!(
            layout::is_valid_name(name),
            "a queue's name must have 1 to 64 ASCII letters, digits, '-', '_' and '.'"
        );
        let (backoff, timeout) = (Duration::from_secs(1), Duration::from_secs(300));
        Self {
            options: QueueOptions { name, attempts: 20, backoff, timeout },
            payload: PhantomData,
        }
    }

    /// Sets the maximum number of attempts, after which a job is kept as failed. The default is 20,
    /// which take about nine hours with the default backoff.
    ///
    /// # Panics
    /// If `attempts` is 0.
    #[must_use]
    #[track_caller]
    pub const fn attempts(mut self, attempts: u32) -> Self {
        assert!(attempts > 0, "a queue's attempts must be at least 1");
        self.options.attempts = attempts;
        self
    }

    /// Sets the delay before the second attempt, by default one second. It doubles with each further
    /// attempt, until it reaches an hour. Up to a quarter is added at random.
    #[must_use]
    pub const fn backoff(mut self, delay: Duration) -> Self {
        self.options.backoff = delay;
        self
    }

    /// Sets the maximum time for one attempt, by default five minutes. The handler is then cancelled
    /// at its next `await`, and the attempt counts as an error.
    ///
    /// # Panics
    /// If `timeout` is zero.
    #[must_use]
    #[track_caller]
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        assert!(!timeout.is_zero(), "a queue's timeout must be above zero");
        self.options.timeout = timeout;
        self
    }

    /// Returns the JSON of a payload, or the error that an enqueue would cause.
    #[doc(hidden)]
    pub fn encode<V>(self, payload: &V) -> Result<Bytes>
    where
        T: Borrow<V> + DeserializeOwned,
        V: Serialize + ?Sized,
    {
        let json = encode::<T, V>(payload)?;
        layout::check_payload(&json).map(|()| json)
    }

    #[doc(hidden)]
    pub const fn options(self) -> QueueOptions {
        self.options
    }
}

impl QueueOptions {
    /// Returns the time to wait after `attempts` unsuccessful attempts.
    pub fn backoff_ms(&self, attempts: u32) -> u64 {
        let doubled = self.backoff.saturating_mul(2_u32.saturating_pow(attempts.saturating_sub(1)));
        let delay_ms = delay_ms(doubled.min(BACKOFF_MAX).max(self.backoff));
        delay_ms.saturating_add(rand::random_range(0..=delay_ms / 4))
    }
}

/// Rounds up, and adds the fraction of a millisecond that the clock omits, so that no job is early.
pub(crate) fn delay_ms(delay: Duration) -> u64 {
    let delay_ms = delay.as_nanos().div_ceil(1_000_000) + u128::from(!delay.is_zero());
    delay_ms.try_into().unwrap_or(u64::MAX)
}

// Derived implementations would require the same traits of `T`.
impl<T> Clone for Queue<T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for Queue<T> {}

impl<T> fmt::Debug for Queue<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Queue").field(&self.options.name).finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_up_to_an_hour() {
        let cases = [(1, 1, 1), (1, 4, 8), (1, u32::MAX, 3600), (7200, 3, 7200), (0, 9, 0)];
        for (backoff_s, attempts, expected_s) in cases {
            let queue = Queue::<()>::new("q").backoff(Duration::from_secs(backoff_s));
            let delay_ms = queue.options().backoff_ms(attempts);
            assert!((expected_s * 1000..=expected_s * 1251).contains(&delay_ms), "{delay_ms}");
        }
    }

    #[test]
    fn a_name_is_one_short_segment_of_a_key() {
        assert!(["Mail-2_b.c", &"a".repeat(64)].into_iter().all(layout::is_valid_name));
        assert!(!["", "a/b", "a b", "é", &"a".repeat(65)].into_iter().any(layout::is_valid_name));
    }
}
