//! Makes live queries give way to requests.
//!
//! One write can wake thousands of queries. If they all ran at once, a request would wait behind them
//! at each of its awaits. They therefore take turns, in FIFO order, on at most half of the application's
//! threads. Between two turns, a thread polls its sockets and timers.
//!
//! A task grants each turn, and keeps its permit. The query cannot keep it, because its stream may never
//! be polled again.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use hearthdb_store::backend::Turn;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, oneshot};

/// Time after which a turn passes on, unless its query is computing. One that waits for a disk or a
/// timer continues without a turn.
const TURN_TIME_MAX: Duration = Duration::from_millis(5);

pub(super) struct RerunTurns {
    runtime: Handle,
    permits: Arc<Semaphore>,
}

impl RerunTurns {
    pub(super) fn new(runtime: Handle) -> Self {
        let permits = (runtime.metrics().num_workers() / 2).max(1);
        Self { runtime, permits: Arc::new(Semaphore::new(permits)) }
    }

    pub(super) fn wait(&self) -> BoxFuture<'static, Turn> {
        let permits = Arc::clone(&self.permits);
        let (grant, granted) = oneshot::channel();
        self.runtime.spawn(async move {
            let Ok(permit) = permits.acquire_owned().await.map(Arc::new) else { return };
            let (end, mut ended) = oneshot::channel();
            if grant.send(Turn { permit: Arc::downgrade(&permit), end }).is_err() {
                return;
            }
            let is_computing = || Arc::strong_count(&permit) > 1;
            while tokio::time::timeout(TURN_TIME_MAX, &mut ended).await.is_err() && is_computing() {
            }
            tokio::task::yield_now().await;
        });
        // Without its runtime, the node has stopped. The query then finds that out.
        let unlimited = |_| Turn { permit: Weak::new(), end: oneshot::channel().0 };
        Box::pin(async move { granted.await.unwrap_or_else(unlimited) })
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn a_turn_passes_on_unless_its_query_is_computing() {
        let turns = RerunTurns::new(Handle::current());
        let _never_polled = turns.wait();
        drop(turns.wait());
        let _waits_for_a_disk = turns.wait().await;

        let mut computing = None;
        while computing.is_none() {
            let turn = turns.wait().await;
            computing = turn.permit.upgrade().map(|permit| (turn, permit));
        }
        let mut next = turns.wait();
        assert!(timeout(10 * TURN_TIME_MAX, &mut next).await.is_err());
        drop(computing);
        next.await;
    }
}
