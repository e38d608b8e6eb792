//! Processes that this one inherits, and that nobody else waits for.
//!
//! The first process of a container gets every process there whose parent has ended, and so does a subreaper of what
//! is below it. Until it waits for them they stay as zombies, each with a process id.
//!
//! To the kernel a child belongs to the thread that started it, and one that is inherited to the main thread. This
//! process starts its own children on other threads, which wait for them by their ids: whatever the main thread has to
//! wait for is an orphan. So no exit status of `/local_program` is ever taken from it.

use std::convert::Infallible;
use std::time::Duration;

use rustix::process::wait;
use tokio::signal::unix::{SignalKind, signal};

use crate::sys;

/// A zombie costs next to nothing for so long, and busy local programs end thousands of times a second.
const PAUSE: Duration = Duration::from_millis(500);

/// Waits for orphans, if this process inherits any. To be awaited on the main thread.
pub async fn reap() -> Infallible {
    let Some(of_this_thread) = sys::orphan_wait_options() else {
        return std::future::pending().await;
    };
    let mut ended = match signal(SignalKind::child()) {
        Ok(ended) => ended,
        Err(error) => {
            tracing::warn!(%error, "cannot hear of children that end: orphans stay as zombies");
            return std::future::pending().await;
        }
    };
    loop {
        // An error means that there are none.
        while let Ok(Some(_)) = wait(of_this_thread) {}
        tokio::time::sleep(PAUSE).await;
        ended.recv().await;
    }
}
