//! Replacements for [`crate::threads::background`]. A simulation is deterministic only on a single
//! thread, so its work runs inline. Other tests use real threads.

use std::io;
use std::thread::JoinHandle;

use futures_util::future::Either;

use crate::threads::background::{Priority, spawn, spawn_drop};

pub(crate) fn run_with_priority<T: Send + 'static>(
    name: &str,
    priority: Priority,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> impl Future<Output = io::Result<T>> + Send + 'static {
    if !turmoil::in_simulation() {
        return Either::Right(spawn(name, priority, work));
    }
    let done = tokio::spawn(async { work() });
    Either::Left(async { done.await.map_err(io::Error::other)? })
}

pub(crate) fn dispose<T: Send + 'static>(value: T) -> Option<JoinHandle<()>> {
    if turmoil::in_simulation() {
        return None;
    }
    spawn_drop(value)
}
