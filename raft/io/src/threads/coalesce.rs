//! Request coalescing: one request serves all waiting callers.

use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};

use crate::threads::pipeline::Pipeline;

/// Capacity of the queue of waiting callers. When it is full, further callers block.
const QUEUE_CAPACITY: usize = 64 * 1024;

/// While a request serves at most this many callers, waiting for more saves little.
const FEW_CALLERS_MAX: usize = 2;
/// The number of requests that may then overlap, whatever their latency.
const FEW_CALLERS_DEPTH: usize = 4;

/// Serves many concurrent callers with a single request.
///
/// Callers that arrive while a request is in flight share the next request, never the current one,
/// whose result could be stale for a read index.
pub struct Coalescer<T> {
    sender: mpsc::Sender<oneshot::Sender<T>>,
}

impl<T: Clone + Send + 'static> Coalescer<T> {
    /// Spawns the task that calls `request`, with one request in flight at a time. The task exits
    /// when the last handle is dropped.
    pub fn new<A: Future<Output = T> + Send>(request: impl Fn() -> A + Send + 'static) -> Self {
        Self::spawn(request, |_| false, 1)
    }

    /// Like [`Coalescer::new`], but requests overlap while callers are few, and otherwise as a
    /// [`Pipeline`] allows. That learns the latency from each response that `is_success`.
    pub fn pipelined<A: Future<Output = T> + Send>(
        request: impl Fn() -> A + Send + 'static,
        is_success: fn(&T) -> bool,
    ) -> Self {
        Self::spawn(request, is_success, FEW_CALLERS_DEPTH)
    }

    fn spawn<A: Future<Output = T> + Send>(
        request: impl Fn() -> A + Send + 'static,
        is_success: fn(&T) -> bool,
        few_callers_depth: usize,
    ) -> Self {
        let (sender, mut queue) = mpsc::channel::<oneshot::Sender<T>>(QUEUE_CAPACITY);
        tokio::spawn(async move {
            let (mut in_flight, mut pipeline) = (FuturesUnordered::new(), Pipeline::default());
            let mut waiters = Vec::new();
            let mut last_callers = 0;
            loop {
                let depth = if last_callers <= FEW_CALLERS_MAX { few_callers_depth } else { 1 };
                let starts_at_once = in_flight.len() < depth;
                let overlap_at = pipeline.overlap_at(in_flight.len(), Duration::ZERO);
                let next_callers = async {
                    if let Some(at) =
                        overlap_at.filter(|at| !starts_at_once && *at > Instant::now())
                    {
                        sleep_until(at).await;
                    }
                    queue.recv_many(&mut waiters, QUEUE_CAPACITY).await > 0
                };
                tokio::select! {
                    biased;
                    Some(started) = in_flight.next() => {
                        if let Some(started) = started {
                            pipeline.finish(started);
                        }
                        continue;
                    }
                    true = next_callers, if starts_at_once || overlap_at.is_some() => {}
                    else => return,
                }
                // Callers whose input has arrived join this request instead of causing another.
                tokio::task::yield_now().await;
                waiters.extend(std::iter::from_fn(|| queue.try_recv().ok()).take(QUEUE_CAPACITY));
                last_callers = waiters.len();
                let (waiters, started, response) =
                    (std::mem::take(&mut waiters), pipeline.start(in_flight.len()), request());
                in_flight.push(async move {
                    // A panic fails these callers, and must not end the task for all later ones.
                    let response = AssertUnwindSafe(response).catch_unwind().await.ok()?;
                    for waiter in waiters {
                        // A waiter may have given up.
                        drop(waiter.send(response.clone()));
                    }
                    is_success(&response).then_some(started)
                });
            }
        });
        Self { sender }
    }

    /// Returns the result of a request that starts after this call began. Returns `None` only if
    /// the request panics, or the runtime is shutting down.
    pub async fn request(&self) -> Option<T> {
        let (waiter, response) = oneshot::channel();
        self.sender.send(waiter).await.ok()?;
        response.await.ok()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    #[cfg(feature = "simulation")]
    use futures_util::future::join_all;
    use tokio::sync::Semaphore;

    use super::*;

    #[tokio::test]
    async fn panic_fails_only_the_callers_of_its_request() {
        let requests = AtomicUsize::new(0);
        let coalescer = Coalescer::new(move || {
            let number = requests.fetch_add(1, Ordering::Relaxed);
            async move { assert_ne!(number, 0) }
        });
        assert_eq!(coalescer.request().await, None);
        assert_eq!(coalescer.request().await, Some(()));
    }

    #[tokio::test]
    async fn late_callers_share_next_request() {
        let requests = Arc::new(AtomicUsize::new(0));
        let may_respond = Arc::new(Semaphore::new(0));
        let (count, gate) = (Arc::clone(&requests), Arc::clone(&may_respond));
        let coalescer = Arc::new(Coalescer::new(move || {
            let number = count.fetch_add(1, Ordering::SeqCst) + 1;
            let gate = Arc::clone(&gate);
            async move {
                gate.acquire().await.unwrap().forget();
                number
            }
        }));
        let spawn_caller = || {
            let coalescer = Arc::clone(&coalescer);
            tokio::spawn(async move { coalescer.request().await.unwrap() })
        };
        let first = spawn_caller();
        while requests.load(Ordering::SeqCst) < 1 {
            tokio::task::yield_now().await;
        }
        let late: Vec<_> = (0..100).map(|_| spawn_caller()).collect();
        // Wait until all of them are queued, while the first request is still in flight.
        while coalescer.sender.max_capacity() - coalescer.sender.capacity() < 100 {
            tokio::task::yield_now().await;
        }
        may_respond.add_permits(2);
        assert_eq!(first.await.unwrap(), 1);
        for waiter in late {
            assert_eq!(waiter.await.unwrap(), 2);
        }
        assert_eq!(requests.load(Ordering::SeqCst), 2);
    }

    #[tokio::test]
    async fn few_callers_do_not_wait_for_a_request_in_flight() {
        let requests = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&requests);
        let request = move || {
            count.fetch_add(1, Ordering::SeqCst);
            std::future::pending::<()>()
        };
        let coalescer = Arc::new(Coalescer::pipelined(request, |()| true));
        for callers in 1..=2 * FEW_CALLERS_DEPTH {
            let coalescer = Arc::clone(&coalescer);
            tokio::spawn(async move { coalescer.request().await });
            for _ in 0..10 {
                tokio::task::yield_now().await;
            }
            assert_eq!(requests.load(Ordering::SeqCst), callers.min(FEW_CALLERS_DEPTH));
        }
    }

    #[cfg(feature = "simulation")]
    #[tokio::test(start_paused = true)]
    async fn simulated_distant_requests_overlap_but_never_serve_a_later_caller() {
        const ROUND_TRIP: Duration = Duration::from_millis(40);
        let request = || async { (Instant::now(), tokio::time::sleep(ROUND_TRIP).await).0 };
        let coalescer = &Coalescer::pipelined(request, |_| true);
        coalescer.request().await;
        join_all((0..200).map(|ms| async move {
            tokio::time::sleep(Duration::from_millis(ms)).await;
            let called = Instant::now();
            assert!(coalescer.request().await.unwrap() >= called);
            assert!(called.elapsed() <= ROUND_TRIP + Duration::from_millis(3));
        }))
        .await;
    }
}
