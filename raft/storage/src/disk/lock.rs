//! Waiting for a file lock that is about to be released.

use std::io;
use std::time::{Duration, Instant};

/// Maximum time to wait for a lock on a file inside the data directory. The caller holds the data
/// directory lock, so the holder can only be a remnant of the previous instance that is still
/// shutting down: a sled or log thread, or a forked child that has not called exec yet.
const LOCK_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 10 });
/// Maximum time to wait for the data directory lock. Another node may hold it indefinitely. Only a
/// forked child that has not called exec yet releases it promptly.
pub(crate) const FORKED_CHILD_TIMEOUT: Duration = Duration::from_millis(500);
pub const RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// Calls `open` until it no longer fails with `WouldBlock` or the default timeout elapses. Blocks
/// the thread.
///
/// # Errors
/// Returns the last error from `open`.
pub(crate) fn retry_while_locked<T>(open: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    retry_while_locked_for(LOCK_TIMEOUT, open)
}

/// Like [`retry_while_locked`], with an explicit `timeout`.
///
/// # Errors
/// Returns the last error from `open`.
pub(crate) fn retry_while_locked_for<T>(
    timeout: Duration,
    mut open: impl FnMut() -> io::Result<T>,
) -> io::Result<T> {
    let deadline = Instant::now() + timeout;
    loop {
        match open() {
            Err(error)
                if error.kind() == io::ErrorKind::WouldBlock && Instant::now() < deadline =>
            {
                std::thread::sleep(RETRY_INTERVAL);
            }
            other => return other,
        }
    }
}
