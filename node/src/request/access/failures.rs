//! The rate limit on invalid credentials.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Maximum number of failures from one address within [`FAILURES_PERIOD`] before it is rate
/// limited.
pub(super) const FAILURES_MAX: u32 = 20;
const FAILURES_PERIOD: Duration = Duration::from_secs(60);
/// Maximum number of addresses tracked at once.
const ADDRESSES_MAX: usize = 10_000;

/// Returns the address that identifies a client for rate limiting: an IPv4 address, or the /64
/// network of an IPv6 address, because hosts choose the last 64 bits themselves (RFC 4291, section
/// 2.5.1).
pub(super) fn rate_limit_key(client: IpAddr) -> IpAddr {
    match client.to_canonical() {
        IpAddr::V6(address) => {
            Ipv6Addr::from_bits(address.to_bits() & !u128::from(u64::MAX)).into()
        }
        address @ IpAddr::V4(_) => address,
    }
}

/// Counts of invalid credentials per [`rate_limit_key`].
#[derive(Default)]
pub(super) struct FailureLimiter {
    by_network: Mutex<HashMap<IpAddr, FailureWindow>>,
    /// The time of the last warning about invalid tokens.
    last_warning: Mutex<Option<Instant>>,
}

#[derive(Clone, Copy)]
struct FailureWindow {
    started: Instant,
    count: u32,
}

impl FailureLimiter {
    /// Returns how long `client` must wait, if it is rate limited.
    pub(super) fn retry_after(&self, client: IpAddr, now: Instant) -> Option<Duration> {
        let windows = self.by_network.lock();
        let window = windows.get(&rate_limit_key(client))?;
        let remaining = FAILURES_PERIOD.saturating_sub(now - window.started);
        (window.count >= FAILURES_MAX && !remaining.is_zero()).then_some(remaining)
    }

    pub(super) fn record(&self, client: IpAddr, now: Instant) {
        let client = rate_limit_key(client);
        let mut windows = self.by_network.lock();
        if windows.len() >= ADDRESSES_MAX {
            windows.retain(|_, window| now - window.started < FAILURES_PERIOD);
        }
        if windows.len() >= ADDRESSES_MAX && !windows.contains_key(&client) {
            // The table is full. Even this many addresses cannot realistically guess a token.
            return;
        }
        let new = FailureWindow { started: now, count: 0 };
        let window = windows.entry(client).or_insert(new);
        if now - window.started >= FAILURES_PERIOD {
            *window = new;
        }
        window.count += 1;
    }

    /// Reverses [`FailureLimiter::record`] for an attempt that has succeeded.
    pub(super) fn forgive(&self, client: IpAddr) {
        if let Some(window) = self.by_network.lock().get_mut(&rate_limit_key(client)) {
            window.count = window.count.saturating_sub(1);
        }
    }

    /// Returns whether a warning is due, and if so records that it is being logged.
    pub(super) fn should_warn(&self) -> bool {
        let mut last_warning = self.last_warning.lock();
        let is_due = last_warning.is_none_or(|at| at.elapsed() >= FAILURES_PERIOD);
        if is_due {
            *last_warning = Some(Instant::now());
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_limits_repeated_failures() {
        let (failures, guesser, other) =
            (FailureLimiter::default(), [10, 0, 0, 1].into(), [10, 0, 0, 2].into());
        let now = Instant::now();
        for _ in 0..FAILURES_MAX {
            assert_eq!(failures.retry_after(guesser, now), None);
            failures.record(guesser, now);
        }
        assert_eq!(
            (failures.retry_after(guesser, now), failures.retry_after(other, now)),
            (Some(FAILURES_PERIOD), None)
        );
        let later = now + FAILURES_PERIOD;
        assert_eq!(failures.retry_after(guesser, later), None);
        failures.record(guesser, later);
        assert_eq!(failures.retry_after(guesser, later), None);
    }

    #[test]
    fn counts_ipv6_failures_per_network() {
        let failures = FailureLimiter::default();
        let now = Instant::now();
        let address = |text: &str| text.parse::<IpAddr>().unwrap();
        for number in 0..FAILURES_MAX {
            failures.record(address(&format!("2001:db8:0:1::{number:x}")), now);
        }
        assert_eq!(
            failures.retry_after(address("2001:db8:0:1:ffff::"), now),
            Some(FAILURES_PERIOD)
        );
        assert_eq!(failures.retry_after(address("2001:db8:0:2::1"), now), None);
        // Dual-stack sockets report IPv4 addresses in this mapped form.
        assert_eq!(rate_limit_key(address("::ffff:10.0.0.1")), address("10.0.0.1"));
    }

    #[test]
    fn limits_tracked_addresses() {
        let failures = FailureLimiter::default();
        for number in (0..u32::MAX).take(2 * ADDRESSES_MAX) {
            failures.record(std::net::Ipv4Addr::from(number).into(), Instant::now());
        }
        assert_eq!(failures.by_network.lock().len(), ADDRESSES_MAX);
    }
}
