//! Request coalescing: one request serves all waiting callers.

use std::future::Future;

use tokio::sync::{mpsc, oneshot};

/// Capacity of the queue of waiting callers. When it is full, further callers block.
const QUEUE_CAPACITY: usize = 64 * 1024;

/// Serves many concurrent callers with a single request.
///
/// At most one request is in flight. Callers that arrive in the meantime share the next request,
/// never the current one, whose result could be stale for a read index.
pub struct Coalescer<T> {
    sender: mpsc::Sender<oneshot::Sender<T>>,
}

impl<T: Clone + Send + 'static> Coalescer<T> {
    /// Spawns the task that calls `request`. The task exits when the last handle is dropped.
    pub fn new<F, A>(request: F) -> Self
    where
        F: Fn() -> A + Send + 'static,
        A: Future<Output = T> + Send,
    {
        let (sender, mut queue) = mpsc::channel::<oneshot::Sender<T>>(QUEUE_CAPACITY);
        tokio::spawn(async move {
            let mut waiters = Vec::new();
            while queue.recv_many(&mut waiters, QUEUE_CAPACITY).await > 0 {
                // Callers whose input has arrived join this request instead of causing another.
                tokio::task::yield_now().await;
                waiters.extend(std::iter::from_fn(|| queue.try_recv().ok()).take(QUEUE_CAPACITY));
                let response = request().await;
                for waiter in waiters.drain(..) {
                    // A waiter may have given up.
                    drop(waiter.send(response.clone()));
                }
            }
        });
        Self { sender }
    }

    /// Returns the result of a request that starts after this call began. Returns `None` only if
    /// the runtime is shutting down.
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

    use tokio::sync::Semaphore;

    use super::*;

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
}
