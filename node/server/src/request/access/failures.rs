//! The rate limit on wrong secrets. It counts distinct ones, so that a host which repeats an
//! outdated password does not lock out the others behind its load balancer.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::addresses::client_network;
use crate::request::problem::{Code, Problem};

/// Maximum number of wrong secrets for one name from one address within [`PERIOD`].
const FAILURES_MAX: usize = 20;
const PERIOD: Duration = Duration::from_secs(60);
/// Maximum number of pairs of a name and an address that are tracked at once.
const WINDOWS_MAX: usize = 10_000;

/// A user, or `None` for API tokens, and the address of the client.
pub(super) type Claim<'a> = (Option<&'a str>, IpAddr);

#[derive(Default)]
pub(super) struct FailureLimiter {
    /// The end of each claim's period, and the hashes of its wrong secrets.
    windows: Mutex<HashMap<u64, (Instant, HashSet<u64>)>>,
    hasher: RandomState,
}

impl FailureLimiter {
    fn key(&self, (name, address): Claim<'_>) -> u64 {
        self.hasher.hash_one((name, client_network(address)))
    }

    pub(super) fn is_limited(&self, claim: Claim<'_>) -> bool {
        let key = self.key(claim);
        let windows = self.windows.lock();
        windows
            .get(&key)
            .is_some_and(|(end, wrong)| wrong.len() == FAILURES_MAX && Instant::now() < *end)
    }

    /// Counts `secret` as wrong. Fails with 429 if it is one too many, and must not be verified.
    pub(super) fn record(&self, claim: Claim<'_>, secret: &[u8]) -> Result<(), Problem> {
        let (key, secret, now) = (self.key(claim), self.hasher.hash_one(secret), Instant::now());
        let mut windows = self.windows.lock();
        if windows.len() == WINDOWS_MAX {
            // Against this many addresses, only the cost of bcrypt helps.
            windows.retain(|_, (end, _)| now < *end && rand::random_ratio(15, 16));
        }
        let (end, wrong) = windows.entry(key).or_insert((now, HashSet::new()));
        if *end <= now {
            (*end, *wrong) = (now + PERIOD, HashSet::new());
        }
        if wrong.len() == FAILURES_MAX && !wrong.contains(&secret) {
            let detail = format!(
                "{} sent {FAILURES_MAX} different wrong secrets within a minute. Retry later",
                claim.1
            );
            return Err(Problem::new(Code::TooManyAttempts, detail).with_retry_after(*end - now));
        }
        wrong.insert(secret);
        Ok(())
    }

    /// Reverses [`FailureLimiter::record`] for a secret that turned out to be right.
    pub(super) fn forgive(&self, claim: Claim<'_>, secret: &[u8]) {
        if let Some((_, wrong)) = self.windows.lock().get_mut(&self.key(claim)) {
            wrong.remove(&self.hasher.hash_one(secret));
        }
    }
}

#[cfg(test)]
#[cfg(feature = "simulation")]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn simulated_counts_distinct_secrets_for_each_name_and_network() {
        let limiter = FailureLimiter::default();
        let admits = |name, address: &str, secret: usize| {
            limiter.record((Some(name), address.parse().unwrap()), &secret.to_le_bytes()).is_ok()
        };
        for attempt in 0..5 * FAILURES_MAX {
            assert!(admits("a", &format!("2001:db8::{attempt}"), attempt / 5));
            assert!(admits("a", "::ffff:10.0.0.1", attempt / 5));
        }
        assert!(!admits("a", "2001:db8::ffff", 99) && !admits("a", "10.0.0.1", 99));
        assert!(admits("b", "10.0.0.1", 99) && admits("a", "2001:db8:0:1::", 99));
        tokio::time::advance(PERIOD).await;
        assert!(admits("a", "10.0.0.1", 99));
        assert!((0..2 * WINDOWS_MAX).all(|network| admits("a", &format!("{network:x}::"), 0)));
        assert!(limiter.windows.lock().len() <= WINDOWS_MAX);
    }
}
