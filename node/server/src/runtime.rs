//! The Tokio runtimes of a node. One runs consensus and Hearth's own APIs. Another runs the code of
//! the application, which may block its threads, and the listener that serves its router. The tasks
//! that are spawned behind a `Role` have [a third](crate::transactions::rights).

use std::cell::OnceCell;
use std::future::pending;
use std::io;
use std::sync::{Arc, OnceLock, mpsc};

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::{Semaphore, oneshot};

thread_local! {
    /// One permit for each worker of this thread's runtime, if it is one of a node.
    static WORKERS: OnceCell<Arc<OnceLock<Semaphore>>> = const { OnceCell::new() };
}

/// Creates a runtime with one worker thread per CPU, unless `TOKIO_WORKER_THREADS` is set. Each
/// worker yields before it parks; see [`hearthdb_io::threads::yielding::yield_to_others`].
///
/// # Errors
/// Fails if the threads or the epoll instance cannot be created.
pub fn new(thread_name: &str) -> io::Result<Runtime> {
    let workers = Arc::default();
    Builder::new_multi_thread()
        .enable_all()
        .thread_name(thread_name)
        .on_thread_start(move || WORKERS.with(|it| _ = it.get_or_init(|| Arc::clone(&workers))))
        .on_thread_park(hearthdb_io::threads::yielding::yield_to_others)
        .build()
}

/// The runtime of the tasks that handlers behind a `Role` spawn. It starts with the first such request,
/// and ends with the application's runtime.
#[derive(Default)]
pub struct RoleRuntime(tokio::sync::OnceCell<Handle>);

impl RoleRuntime {
    /// Returns the runtime, if it has started.
    pub fn get(&self) -> Option<&Handle> {
        self.0.get()
    }

    pub(crate) async fn get_or_start(&self, application: &Handle) -> anyhow::Result<&Handle> {
        self.0.get_or_try_init(|| Self::start(application)).await
    }

    async fn start(application: &Handle) -> anyhow::Result<Handle> {
        let (started, handle) = oneshot::channel();
        let (alive, stopped) = mpsc::channel::<()>();
        application.spawn(async move {
            let _alive = alive;
            pending::<()>().await;
        });
        // The shutdown of the application's runtime drops the task above, and waits for this one.
        application.spawn_blocking(move || match new("role") {
            // Nothing is sent, so this waits until the sender is dropped.
            Ok(runtime) => _ = started.send(Ok(runtime.handle().clone())).map(|()| stopped.recv()),
            Err(error) => drop(started.send(Err(error))),
        });
        Ok(handle.await??)
    }

    pub(crate) fn is_current(&self) -> bool {
        self.get().is_some_and(|own| Handle::try_current().is_ok_and(|it| it.id() == own.id()))
    }
}

/// Waits until the next step of a bulk request may run. The runtime polls its timers and sockets
/// between two steps of a worker, so a heartbeat waits for one step, not for one of each request.
pub async fn yield_to_consensus() {
    // A response that its client does not read is not polled, so it must not hold the permit.
    let turn = tokio::spawn(async {
        let Some(workers) = WORKERS.with(|it| it.get().cloned()) else { return };
        let workers =
            workers.get_or_init(|| Semaphore::new(Handle::current().metrics().num_workers()));
        let _permit = workers.acquire().await;
        tokio::task::yield_now().await;
    });
    // This fails only if the runtime is shutting down.
    drop(turn.await);
}
