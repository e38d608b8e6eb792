//! Bounded polling and retries.

use std::fmt::Display;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};

/// Interval between checks of a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Calls `check` every 20 ms until it returns `Ok`, and returns the value.
///
/// # Errors
/// `timeout` elapses. The error includes `description` and the last error from `check`.
pub async fn until<T, E: Display>(
    timeout: Duration,
    description: &str,
    mut check: impl AsyncFnMut() -> Result<T, E>,
) -> Result<T> {
    let started = Instant::now();
    loop {
        match check().await {
            Ok(value) => return Ok(value),
            Err(reason) if started.elapsed() >= timeout => {
                bail!("timed out after {timeout:?} waiting for \"{description}\": {reason:#}")
            }
            Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

/// Default number of rounds for [`retry`]. A machine that stalls for a second in every round is
/// unsuitable for testing.
pub const DEFAULT_ROUNDS: usize = 3;

/// Runs `round` up to `rounds` times until it succeeds, passing the 1-based round number. Use this
/// for expectations that a brief machine stall can break, such as a stable leader or a fast
/// election. Conditions that must hold in every round should panic instead of returning an error.
///
/// # Errors
/// No round succeeded. The error includes the failure of each round.
pub async fn retry<T>(rounds: usize, mut round: impl AsyncFnMut(usize) -> Result<T>) -> Result<T> {
    let mut failures = String::new();
    for number in 1..=rounds {
        match round(number).await {
            Ok(value) => return Ok(value),
            Err(error) => {
                println!("round {number} of {rounds}: {error:#}");
                failures += &format!("\nround {number}: {error:#}");
            }
        }
    }
    bail!("all {rounds} rounds failed:{failures}")
}
