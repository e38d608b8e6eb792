//! Makes live queries give way to requests.
//!
//! One write can wake thousands of queries. If they all ran at once, a request would wait behind them
//! at each of its awaits. They therefore take turns on at most half of the application's threads. Each
//! principal has its own queue. Between two turns, a thread polls its sockets and timers.
//!
//! A task grants each turn, and keeps its permit. The query cannot keep it, because its stream may never
//! be polled again.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use hearthdb_store::backend::Turn;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::request::budget::Budget;

/// Time after which a turn passes on, unless its query is computing. One that waits for a disk or a
/// timer continues without a turn.
const TURN_TIME_MAX: Duration = Duration::from_millis(5);

pub(super) struct RerunTurns {
    runtime: Handle,
    permits: Arc<Budget>,
}

impl RerunTurns {
    pub(super) fn new(runtime: Handle) -> Self {
        let permits = (runtime.metrics().num_workers() / 2).max(1);
        Self { runtime, permits: Arc::new(Budget::new(permits)) }
    }

    pub(super) fn wait(&self, principal: Option<&str>) -> BoxFuture<'static, Turn> {
        let permits = Arc::clone(&self.permits);
        let principal = principal.map(str::to_owned);
        let (grant, granted) = oneshot::channel();
        self.runtime.spawn(async move {
            let _permit = permits.acquire(principal.as_deref(), 1).await;
            let computing = Arc::new(());
            let (drop_signal, mut ended) = oneshot::channel();
            if grant.send(Turn { computing: Arc::downgrade(&computing), drop_signal }).is_err() {
                return;
            }
            let is_computing = || Arc::strong_count(&computing) > 1;
            while tokio::time::timeout(TURN_TIME_MAX, &mut ended).await.is_err() && is_computing() {
            }
            tokio::task::yield_now().await;
        });
        // Without its runtime, the node has stopped. The query then finds that out.
        let unlimited = |_| Turn { computing: Weak::new(), drop_signal: oneshot::channel().0 };
        Box::pin(async move { granted.await.unwrap_or_else(unlimited) })
    }
}

#[cfg(test)]
mod tests {
    use futures_util::stream::{FuturesUnordered, StreamExt};
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn a_turn_passes_on_unless_its_query_is_computing() {
        let turns = RerunTurns::new(Handle::current());
        let _never_polled = turns.wait(None);
        drop(turns.wait(None));
        let _waits_for_a_disk = turns.wait(None).await;

        let mut computing = None;
        while computing.is_none() {
            let turn = turns.wait(None).await;
            computing = turn.computing.upgrade().map(|permit| (turn, permit));
        }
        let mut next = turns.wait(None);
        assert!(timeout(10 * TURN_TIME_MAX, &mut next).await.is_err());
        drop(computing);
        next.await;
    }

    #[tokio::test]
    async fn a_principal_does_not_wait_behind_the_queue_of_another() {
        let turns = RerunTurns::new(Handle::current());
        let mut waits = vec![("busy", turns.wait(Some("busy")))];
        waits.extend((0..100).map(|_| ("busy", turns.wait(Some("busy")))));
        waits.push(("quiet", turns.wait(Some("quiet"))));
        let granted = waits.into_iter().map(async |(principal, wait)| {
            drop(wait.await);
            principal
        });
        let order: Vec<_> = FuturesUnordered::from_iter(granted).collect().await;
        assert!(order[..4].contains(&"quiet"), "{order:?}");
    }
}
