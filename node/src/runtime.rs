//! The node's Tokio runtime.

use std::io;

use tokio::runtime::{Builder, Runtime};

/// Creates the node's runtime, with one worker thread per CPU unless `TOKIO_WORKER_THREADS` is set.
/// Each worker yields before it parks; see [`hearth_raft::yield_to_others`].
///
/// # Errors
/// Fails if the threads or the epoll instance cannot be created.
pub fn new() -> io::Result<Runtime> {
    Builder::new_multi_thread().enable_all().on_thread_park(hearth_raft::yield_to_others).build()
}
