//! Decides, on the leader, which queue of the cluster runs the next round.
//!
//! Fast and slow rounds each get half of the time, as in fair queuing (Demers et al., 1989). Among the
//! queues of one speed, the oldest transaction goes first, whichever node it is on.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// Time after which a turn ends, unless its holder renews it.
pub(super) const LEASE: Duration = Duration::from_millis(300);
/// Time for which fast writers keep their share after their round. They need it to come back with
/// their next transactions, and would otherwise get only one round for each slow one.
const FAST_GRACE: Duration = Duration::from_millis(20);

/// The kind of a closure, of its queue, and of that queue's rounds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Speed {
    Fast,
    Slow,
}

/// A queue of one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Holder {
    pub(super) node: u64,
    pub(super) speed: Speed,
}

#[derive(Default)]
pub(super) struct Arbiter(watch::Sender<State>);

#[derive(Default)]
struct State {
    /// At most one for each holder, with the start of its oldest transaction.
    requests: Vec<(Holder, Instant)>,
    /// The turn that was granted last.
    turn: Option<Turn>,
    /// The time that each speed has had before that turn.
    fast_time: Duration,
    slow_time: Duration,
}

#[derive(Clone, Copy)]
struct Turn {
    holder: Holder,
    granted: Instant,
    until: Instant,
}

impl Arbiter {
    /// Ends the turn of `holder`, if it has one, and waits for its next. Its oldest transaction has
    /// the age `age`.
    pub(super) async fn wait(&self, holder: Holder, age: Duration) {
        let now = Instant::now();
        let request = (holder, now.checked_sub(age).unwrap_or(now));
        self.0.send_modify(|state| {
            state.set_end(holder, now);
            state.requests.retain(|(other, _)| *other != holder);
            state.requests.push(request);
        });
        // Any waiting call grants the turn. If this one is cancelled, its turn expires unused.
        let mut changes = self.0.subscribe();
        loop {
            let mut retry_at = None;
            self.0.send_if_modified(|state| {
                retry_at = state.grant(Instant::now()).err();
                retry_at.is_none()
            });
            if !changes.borrow_and_update().requests.contains(&request) {
                return;
            }
            if let Some(retry_at) = retry_at {
                // Either is a reason to look again.
                drop(timeout_at(retry_at, changes.changed()).await);
            }
        }
    }

    pub(super) fn renew(&self, holder: Holder) {
        self.0.send_modify(|state| state.set_end(holder, Instant::now() + LEASE));
    }

    pub(super) fn end(&self, holder: Holder) {
        self.0.send_modify(|state| state.set_end(holder, Instant::now()));
    }
}

impl State {
    /// Changes the end of the turn, if `holder` still has it.
    fn set_end(&mut self, holder: Holder, until: Instant) {
        let turn = self.turn.as_mut().filter(|turn| turn.until >= Instant::now());
        if let Some(turn) = turn.filter(|turn| turn.holder == holder) {
            turn.until = until;
        }
    }

    /// Grants the next turn, or returns the time at which that may be possible.
    fn grant(&mut self, now: Instant) -> Result<(), Instant> {
        let mut fast_time = self.fast_time;
        let mut slow_time = self.slow_time;
        let mut grace_end = None;
        match self.turn {
            Some(turn) if now < turn.until => return Err(turn.until),
            Some(Turn { holder: Holder { speed: Speed::Fast, .. }, granted, until }) => {
                fast_time += now.min(until + FAST_GRACE) - granted;
                grace_end = Some(until + FAST_GRACE).filter(|end| now < *end);
            }
            Some(turn) => slow_time += turn.until.saturating_duration_since(turn.granted),
            None => {}
        }
        let holder = match (self.oldest(Speed::Fast), self.oldest(Speed::Slow)) {
            (Some(fast), Some(slow)) => {
                if slow_time < fast_time {
                    slow
                } else {
                    fast
                }
            }
            // A speed must not save up time while nothing waits for it.
            (Some(fast), None) => {
                slow_time = slow_time.max(fast_time);
                fast
            }
            (None, Some(slow)) => {
                if let Some(end) = grace_end.filter(|_| fast_time < slow_time) {
                    return Err(end);
                }
                fast_time = fast_time.max(slow_time);
                slow
            }
            (None, None) => return Err(now + LEASE),
        };
        self.requests.retain(|(other, _)| *other != holder);
        self.turn = Some(Turn { holder, granted: now, until: now + LEASE });
        self.fast_time = fast_time;
        self.slow_time = slow_time;
        Ok(())
    }

    fn oldest(&self, speed: Speed) -> Option<Holder> {
        let requests = self.requests.iter().filter(|(holder, _)| holder.speed == speed);
        requests.min_by_key(|(_, started)| *started).map(|(holder, _)| *holder)
    }
}

#[cfg(test)]
#[cfg(feature = "simulation")]
mod tests {
    use std::cell::RefCell;

    use futures_util::future::join_all;
    use tokio::time::{sleep, timeout};

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn fast(node: u64) -> Holder {
        Holder { node, speed: Speed::Fast }
    }

    fn slow(node: u64) -> Holder {
        Holder { node, speed: Speed::Slow }
    }

    #[tokio::test(start_paused = true)]
    async fn simulated_turn_lasts_until_it_ends_or_is_no_longer_renewed() {
        for (renewals, is_ended, expected_ms) in [(0, true, 0), (0, false, 300), (5, false, 800)] {
            let arbiter = Arbiter::default();
            let started = Instant::now();
            arbiter.wait(fast(1), MS).await;
            let holder = async {
                for _ in 0..renewals {
                    sleep(100 * MS).await;
                    arbiter.renew(fast(1));
                }
                arbiter.end(if is_ended { fast(1) } else { slow(1) });
            };
            tokio::join!(arbiter.wait(fast(2), MS), holder);
            assert_eq!(started.elapsed().as_millis(), expected_ms, "{renewals} {is_ended}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn simulated_oldest_transaction_goes_first() {
        let arbiter = Arbiter::default();
        let order = RefCell::new(Vec::new());
        arbiter.wait(slow(9), MS).await;
        let run = async |(node, age_ms): (u64, u32)| {
            arbiter.wait(slow(node), age_ms * MS).await;
            order.borrow_mut().push(node);
        };
        join_all([(1, 10), (2, 30), (3, 20)].map(run)).await;
        assert_eq!(order.take(), [2, 3, 1]);
    }

    /// The fast writer pauses between its rounds, and at first has the cluster to itself.
    #[tokio::test(start_paused = true)]
    async fn simulated_speeds_get_equal_time_but_save_none() {
        let arbiter = Arbiter::default();
        let rounds = RefCell::new(String::new());
        let run = async |holder, letter, round_ms: u32, pause_ms: u32| loop {
            arbiter.wait(holder, MS).await;
            rounds.borrow_mut().push(letter);
            sleep(round_ms * MS).await;
            arbiter.end(holder);
            sleep(pause_ms * MS).await;
        };
        let slow_writers = async {
            sleep(1002 * MS).await;
            rounds.take();
            join_all([1, 2].map(|node| run(slow(node), 'S', 100, 0))).await
        };
        let all = async { tokio::join!(run(fast(1), 'f', 5, 5), slow_writers) };
        timeout(3000 * MS, all).await.unwrap_err();
        let rounds = rounds.take();
        assert!(!rounds.contains("SS"), "{rounds}");
        assert!((9..=11).contains(&rounds.matches('S').count()), "{rounds}");
    }
}
