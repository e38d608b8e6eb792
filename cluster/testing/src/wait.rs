//! Waiting for a condition, and trying again, always with a bound.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};

/// Pause between two looks at a condition.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Looks every 20 ms until `look` gives `Ok`, and returns that.
///
/// # Errors
/// After `bound`: names `what` was waited for and the last reason `look` gave.
pub async fn until<T>(
    bound: Duration,
    what: &str,
    mut look: impl AsyncFnMut() -> Result<T, String>,
) -> Result<T> {
    let started = Instant::now();
    loop {
        match look().await {
            Ok(found) => return Ok(found),
            Err(reason) if started.elapsed() >= bound => bail!("{what}: not within {bound:?}: {reason}"),
            Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

/// Rounds that are enough for [`retry`]: a machine that stands still for a second in each of them is no place for tests.
pub const ROUNDS: usize = 3;

/// Runs `round` until it succeeds, at most `rounds` times, with its number, from 1. For what a machine that stands still
/// for a moment breaks as well as a mistake does: a leader that stays, an election that is fast. What must hold in every
/// round has to panic in place of an error.
///
/// # Errors
/// When no round succeeded: with what each of them saw.
pub async fn retry<T>(rounds: usize, mut round: impl AsyncFnMut(usize) -> Result<T>) -> Result<T> {
    let mut seen = String::new();
    for number in 1..=rounds {
        match round(number).await {
            Ok(done) => return Ok(done),
            Err(error) => {
                println!("round {number} of {rounds}: {error:#}");
                seen += &format!("\nround {number}: {error:#}");
            }
        }
    }
    bail!("not in {rounds} rounds:{seen}")
}
