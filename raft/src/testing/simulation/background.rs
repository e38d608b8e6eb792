//! Replacements for [`crate::threads::background`]. A simulation is deterministic only on a single
//! thread, so its work runs inline. Other tests use real threads.

use std::io;
use std::thread::JoinHandle;

use futures_util::future::Either;

use crate::threads::background::{spawn, spawn_drop};

pub(crate) fn run<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> impl Future<Output = io::Result<T>> + Send + 'static {
    if !turmoil::in_simulation() {
        return Either::Right(spawn(name, work));
    }
    let done = tokio::spawn(async { work() });
    Either::Left(async { done.await.map_err(io::Error::other)? })
}

/// Defers `work` until the future is awaited, when all of its input is available.
pub(crate) fn run_streaming<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> impl Future<Output = io::Result<T>> + Send + 'static {
    if !turmoil::in_simulation() {
        return Either::Right(spawn(name, work));
    }
    Either::Left(async { work() })
}

pub(crate) fn dispose<T: Send + 'static>(value: T) -> Option<JoinHandle<()>> {
    if turmoil::in_simulation() {
        return None;
    }
    spawn_drop(value)
}
