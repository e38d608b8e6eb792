//! Runs work that blocks on disk I/O.

use std::io;
use std::sync::Arc;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

/// Runs `work` on the blocking thread pool, so that it does not stall async tasks.
pub fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    // Boxed, so that tasks with the same output share one instance of tokio's task code.
    let work: Box<dyn FnOnce() -> T + Send> = Box::new(work);
    if crate::simulation::is_active() {
        return tokio::spawn(async { work() });
    }
    tokio::task::spawn_blocking(work)
}

/// Runs `work` on this thread, after moving its other async tasks to another, if the runtime can.
pub fn in_place<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}

/// Limits the number of blocking tasks of one kind, and so their threads and open files. Clones
/// share the limit.
#[derive(Clone)]
pub struct BlockingPool(Arc<Semaphore>);

impl BlockingPool {
    pub fn new(tasks_max: usize) -> Self {
        Self(Arc::new(Semaphore::new(tasks_max)))
    }

    /// Waits for its turn, then runs `work` like [`blocking`].
    ///
    /// # Errors
    /// Returns the error of `work`, and fails if it panics.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let permit = Arc::clone(&self.0).acquire_owned().await;
        let permit = permit.map_err(io::Error::other)?;
        // The permit moves into the task, which keeps running if the caller gives up.
        let task = blocking(move || (work(), permit).0);
        task.await.map_err(io::Error::other)?
    }
}
