//! Reaps orphaned processes that this process inherits.
//!
//! PID 1 of a container inherits every process in it whose parent has exited, and a subreaper does
//! the same for its descendants. Until they are reaped, they remain zombies and each holds a
//! process ID.
//!
//! The kernel assigns a child to the thread that spawned it, and an inherited child to the main
//! thread. This process spawns its own children on other threads, which wait for them by ID, so
//! every child of the main thread is an orphan. The reaper therefore never steals the exit status
//! of a program that a handler has started.

use std::time::Duration;

use rustix::process::wait;
use tokio::signal::unix::{SignalKind, signal};

/// Minimum interval between reaping passes. A zombie costs almost nothing for this long, and local
/// programs may exit thousands of times per second.
const REAP_INTERVAL: Duration = Duration::from_millis(500);

/// Reaps orphans, if this process inherits any. Must be awaited on the main thread.
pub async fn reap() -> ! {
    let Some(wait_options) = hearthdb_sys::orphan_wait_options() else {
        std::future::pending().await
    };
    let mut sigchld = match signal(SignalKind::child()) {
        Ok(sigchld) => sigchld,
        Err(error) => {
            tracing::warn!(
                %error,
                "cannot install the SIGCHLD handler; orphaned processes will remain zombies"
            );
            std::future::pending().await
        }
    };
    loop {
        // An error means that there are no children.
        while let Ok(Some(_)) = wait(wait_options) {}
        tokio::time::sleep(REAP_INTERVAL).await;
        sigchld.recv().await;
    }
}
