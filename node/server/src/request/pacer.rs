//! Keeps bulk requests from crowding out ordinary writes.
//!
//! All writes share one log and one state machine, and a command cannot be preempted. While
//! ordinary writes are being applied, a node therefore runs its bulk requests one at a time and
//! pauses after each. Principals take turns. Without ordinary writes, bulk requests run
//! concurrently and without pauses.
//!
//! Bulk requests also share the runtime's workers with Raft. They work in steps, between which they
//! [let heartbeats pass](crate::runtime::yield_to_consensus).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until, timeout};

use crate::request::budget::Budget;

/// Maximum total cost of the bulk requests in flight: four of the largest batches or transactions.
const IN_FLIGHT_COST_MAX: usize = 4096;
/// Maximum duration of a turn, during which one bulk request runs exclusively. A request that takes
/// longer is mostly waiting.
const TURN_MAX: Duration = Duration::from_millis(250);
/// Maximum duration of the pause after a turn.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// A pause ends when no ordinary write was applied for this long.
const IDLE_AFTER: Duration = Duration::from_millis(10);
/// A pause also ends after this many ordinary writes, so that a busy cluster does not starve bulk
/// requests.
const WRITES_PER_TURN: u64 = 500;

/// The approximate cost of a request, in operations on small keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Cost(pub usize);

impl Cost {
    /// Requests above this cost are bulk requests.
    pub(crate) const ORDINARY_MAX: Self = Self(128);

    /// Returns the cost of replicating or encoding `bytes`.
    pub fn of_bytes(bytes: usize) -> Self {
        Self(bytes.div_ceil(4096))
    }
}

/// Schedules the bulk requests of one node.
pub(crate) struct Pacer {
    turn: Budget,
    in_flight: Budget,
    /// The percentage of time that bulk requests get while there are ordinary writes, from 1 to
    /// 100.
    share_percent: u32,
    /// Returns the number of ordinary writes applied so far, from any node.
    ordinary_writes: Arc<dyn Fn() -> u64 + Send + Sync>,
    /// The number of ordinary writes at the start of the previous turn.
    previous_writes: AtomicU64,
    /// The node's runtime, because that of a caller may be blocked.
    runtime: Handle,
}

/// Held while a bulk request runs.
pub(crate) struct BulkPermit {
    _running: oneshot::Sender<()>,
}

impl Pacer {
    pub fn new(share_percent: u32, ordinary_writes: Arc<dyn Fn() -> u64 + Send + Sync>) -> Self {
        let (turn, in_flight) = (Budget::new(1), Budget::new(IN_FLIGHT_COST_MAX));
        let (previous_writes, runtime) = (AtomicU64::new(0), Handle::current());
        Self { turn, in_flight, share_percent, ordinary_writes, previous_writes, runtime }
    }

    /// Waits, without a timeout, until a bulk request may run.
    pub async fn admit(&self, principal: Option<&str>, cost: Cost) -> BulkPermit {
        let in_flight = self.in_flight.acquire(principal, cost.0).await;
        let turn = self.turn.acquire(principal, 1).await;
        let (running, finished) = oneshot::channel();
        let writes = (self.ordinary_writes)();
        let is_contended = self.previous_writes.swap(writes, Ordering::Relaxed) != writes;
        let turn = (is_contended && self.share_percent < 100).then_some(turn);
        let (share, writes, start) =
            (self.share_percent, Arc::clone(&self.ordinary_writes), Instant::now());
        self.runtime.spawn(async move {
            // The turn ends when the request finishes or the timeout elapses.
            drop(timeout(TURN_MAX, finished).await);
            drop(in_flight);
            if let Some(_turn) = turn {
                pause((start.elapsed() * (100 - share) / share).min(PAUSE_MAX), &*writes).await;
            }
        });
        BulkPermit { _running: running }
    }
}

/// Waits for up to `duration`, as long as ordinary writes keep arriving.
async fn pause(duration: Duration, ordinary_writes: impl Fn() -> u64) {
    let (deadline, initial_writes) = (Instant::now() + duration, ordinary_writes());
    let mut latest_writes = initial_writes;
    while Instant::now() < deadline && latest_writes - initial_writes < WRITES_PER_TURN {
        sleep_until(deadline.min(Instant::now() + IDLE_AFTER)).await;
        if std::mem::replace(&mut latest_writes, ordinary_writes()) == latest_writes {
            return;
        }
    }
}

#[cfg(test)]
#[cfg(feature = "simulation")]
mod tests {
    use futures_util::future::join_all;
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn simulated_bulk_requests_pause_only_during_ordinary_writes() {
        for (share_percent, writes_per_ms, expected_starts_ms) in [
            (10, 0, [0, 0, 0]),
            (100, 1, [0, 0, 0]),
            // The second principal overtakes the backlog of the first.
            (10, 1, [0, 200, 100]),
            (50, 1, [0, 40, 20]),
            (10, 25, [0, 60, 30]),
        ] {
            let start = Instant::now();
            let elapsed_ms = move || u64::try_from(start.elapsed().as_millis()).unwrap();
            let pacer =
                Pacer::new(share_percent, Arc::new(move || (1 + elapsed_ms()) * writes_per_ms));
            let run = async |principal| {
                let _permit = pacer.admit(Some(principal), Cost(1000)).await;
                let started_ms = elapsed_ms();
                sleep(Duration::from_millis(10)).await;
                started_ms
            };
            assert_eq!(
                join_all([run("a"), run("a"), run("b")]).await,
                expected_starts_ms,
                "{share_percent} {writes_per_ms}"
            );
        }
    }
}
