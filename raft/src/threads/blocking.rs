//! Runs work that blocks on disk I/O.

use tokio::task::JoinHandle;

/// Runs `work` on the blocking thread pool, so that it does not stall async tasks.
pub(crate) fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    #[cfg(test)]
    if turmoil::in_simulation() {
        return tokio::spawn(async { work() });
    }
    tokio::task::spawn_blocking(work)
}
