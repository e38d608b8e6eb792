//! Clients that repeatedly contend for one lock, and a checker for mutual exclusion and ordering.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use hearth_client::client::Client;
use hearth_client::locks::{AcquiredLock, LockRequest};
use hearth_client::sessions::NewSession;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

/// Session TTL, several times longer than a leader failover.
pub const TTL: Duration = Duration::from_secs(5);
/// Time for which a contender holds the lock.
const HOLD_TIME: Duration = Duration::from_millis(5);
/// Delay before retrying when no node is reachable.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// One in this many sessions is abandoned without releasing its lock, to simulate a crash.
const ABANDON_ONE_IN: usize = 4;

/// A period during which a contender held the lock, as observed by that contender.
#[derive(Debug, Clone)]
pub struct HoldInterval {
    /// The fencing token.
    pub token: u64,
    /// Time at which the holder learned that it had acquired the lock.
    pub acquired_at: Instant,
    /// Time at which the holder started to release the lock or could no longer rely on it. Its
    /// permit must not be granted to another contender before then.
    pub released_at: Instant,
}

/// Runs `contenders` clients that repeatedly acquire `lock` until `done` is set, and returns the
/// hold intervals of each. Up to `permits` clients may hold the lock at once.
///
/// Returns after every client that is still waiting at that point has had its turn, and each has held
/// the lock. On a slow machine, a client may have lost every earlier session.
///
/// # Errors
/// Fails if a contender panicked.
pub async fn contend(
    client: &Client,
    lock: &str,
    permits: u32,
    contenders: usize,
    done: Arc<AtomicBool>,
) -> Result<Vec<Vec<HoldInterval>>> {
    let mut tasks = JoinSet::new();
    for number in 0..contenders {
        let (client, lock, done) = (client.clone(), lock.to_owned(), Arc::clone(&done));
        tasks.spawn(async move {
            let new_session = NewSession { ttl: TTL, name: format!("contender {number}") };
            let mut holds: Vec<HoldInterval> = Vec::new();
            while !done.load(Ordering::Relaxed) || holds.is_empty() {
                let Ok(session) = client.open_session_with_keepalive(&new_session).await else {
                    sleep(RETRY_DELAY).await;
                    continue;
                };
                let request = LockRequest { permits, value: None };
                let acquired = tokio::select! {
                    acquired = session.lock(&lock, &request, None) => acquired,
                    _ = session.wait_lost() => continue,
                };
                // No node was reachable for a while. The queue entry is removed when the session
                // expires.
                let Ok(Some(AcquiredLock { token, .. })) = acquired else {
                    continue;
                };
                let from = Instant::now();
                let to = tokio::select! {
                    () = sleep(HOLD_TIME) => Instant::now(),
                    (_, valid_until) = session.wait_lost() => valid_until.min(Instant::now()),
                };
                holds.push(HoldInterval { token, acquired_at: from, released_at: to });
                // Never abandon the session in the last round, which would only delay the end.
                if holds.len() % ABANDON_ONE_IN == ABANDON_ONE_IN - 1
                    && !done.load(Ordering::Relaxed)
                {
                    drop(session);
                } else {
                    drop(session.close().await);
                }
            }
            holds
        });
    }
    let mut all = Vec::new();
    while let Some(holds) = tasks.join_next().await {
        all.push(holds?);
    }
    Ok(all)
}

/// Checks that the lock never had more than `permits` holders and, if there is one permit, that it
/// was granted in token order. Returns the number of acquisitions and the maximum number of
/// concurrent holders.
///
/// # Errors
/// Fails with the intervals that violate either rule.
pub fn check_holds(holds: &[Vec<HoldInterval>], permits: u32) -> Result<(usize, usize)> {
    let mut holds: Vec<&HoldInterval> = holds.iter().flatten().collect();
    holds.sort_by_key(|hold| hold.acquired_at);
    let mut concurrent_max = 0;
    for (number, hold) in holds.iter().enumerate() {
        let before =
            holds[..number].iter().filter(|earlier| hold.acquired_at < earlier.released_at);
        let concurrent: Vec<_> = before.chain([hold]).collect();
        ensure!(
            concurrent.len() <= permits as usize,
            "the lock has more than {permits} holders: {concurrent:?}"
        );
        concurrent_max = concurrent_max.max(concurrent.len());
    }
    if permits == 1 {
        for pair in holds.windows(2) {
            ensure!(pair[0].token < pair[1].token, "the lock was granted out of order: {pair:?}");
        }
    }
    Ok((holds.len(), concurrent_max))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_concurrent_holders_and_wrong_order() {
        let started = Instant::now();
        let at = |ms| started + Duration::from_millis(ms);
        let hold =
            |token, from, to| HoldInterval { token, acquired_at: at(from), released_at: at(to) };
        let valid = vec![vec![hold(1, 0, 5), hold(7, 20, 25)], vec![hold(4, 5, 10)]];
        assert_eq!(check_holds(&valid, 1).unwrap(), (3, 1));
        let two = vec![vec![hold(1, 0, 5)], vec![hold(4, 4, 10)]];
        assert!(check_holds(&two, 1).unwrap_err().to_string().contains("more than 1"));
        assert_eq!(check_holds(&two, 2).unwrap(), (2, 2));
        // One interval that spans several later ones.
        let long = vec![vec![hold(1, 0, 50)], vec![hold(2, 1, 2), hold(3, 3, 4), hold(4, 5, 6)]];
        assert_eq!(check_holds(&long, 2).unwrap(), (4, 2));
        let overtaken = vec![vec![hold(9, 0, 5)], vec![hold(4, 5, 10)]];
        assert!(check_holds(&overtaken, 1).unwrap_err().to_string().contains("out of order"));
    }
}
