//! The two Tokio runtimes of a node.
//!
//! One runs consensus and accepts connections. The other runs all code of the application, which
//! may block its threads. Passing each request from one to the other would cost two thread wakeups,
//! so a connection moves to the application's runtime at its first request for the application, and
//! stays there.

use std::cell::{Cell, OnceCell};
use std::future::poll_fn;
use std::io;
use std::sync::{Arc, OnceLock};
use std::task::Poll;

use futures_util::future::BoxFuture;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::Semaphore;

thread_local! {
    /// The runtime that this thread belongs to, if it is one of a node.
    static CURRENT: OnceCell<(Purpose, Arc<OnceLock<Semaphore>>)> = const { OnceCell::new() };
    /// The runtime to which the task that is being polled has asked to move.
    static DESTINATION: Cell<Option<Handle>> = const { Cell::new(None) };
}

/// The code that a runtime runs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    Node,
    Application,
}

/// Creates a runtime with one worker thread per CPU, unless `TOKIO_WORKER_THREADS` is set. Each
/// worker yields before it parks; see [`hearth_raft::yield_to_others`].
///
/// # Errors
/// Fails if the threads or the epoll instance cannot be created.
pub fn new(purpose: Purpose) -> io::Result<Runtime> {
    let workers = Arc::default();
    Builder::new_multi_thread()
        .enable_all()
        .thread_name(if purpose == Purpose::Node { "node" } else { "application" })
        .on_thread_start(move || {
            CURRENT.with(|current| _ = current.get_or_init(|| (purpose, Arc::clone(&workers))));
        })
        .on_thread_park(hearth_raft::yield_to_others)
        .build()
}

/// Returns whether this thread belongs to the runtime of an application.
pub(crate) fn is_application() -> bool {
    CURRENT.with(|current| matches!(current.get(), Some((Purpose::Application, _))))
}

/// Spawns a task that may call [`move_to_application`].
pub(crate) fn spawn_movable(mut task: BoxFuture<'static, ()>) {
    tokio::spawn(async move {
        let destination = poll_fn(|cx| match (task.as_mut().poll(cx), DESTINATION.take()) {
            (Poll::Ready(()), _) => Poll::Ready(None),
            (Poll::Pending, Some(destination)) => Poll::Ready(Some(destination)),
            (Poll::Pending, None) => Poll::Pending,
        });
        if let Some(destination) = destination.await {
            destination.spawn(task);
        }
    });
}

/// Continues the task of a request on `application`, a runtime with that purpose.
pub async fn move_to_application(application: &Handle) {
    poll_fn(|_| {
        if is_application() {
            return Poll::Ready(());
        }
        // No waker is needed, because the new task is polled at once.
        DESTINATION.set(Some(application.clone()));
        Poll::Pending
    })
    .await;
}

/// Waits until the next step of a bulk request may run. The runtime polls its timers and sockets
/// between two steps of a worker, so a heartbeat waits for one step, not for one of each request.
pub async fn yield_to_consensus() {
    // A response that its client does not read is not polled, so it must not hold the permit.
    let turn = tokio::spawn(async {
        let Some((_, workers)) = CURRENT.with(|current| current.get().cloned()) else { return };
        let workers =
            workers.get_or_init(|| Semaphore::new(Handle::current().metrics().num_workers()));
        let _permit = workers.acquire().await;
        tokio::task::yield_now().await;
    });
    // This fails only if the runtime is shutting down.
    drop(turn.await);
}
