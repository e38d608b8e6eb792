//! Runs non-urgent work on low-priority threads.

use std::future::Future;
use std::io;
use std::thread::JoinHandle;

use futures_util::future::Either;

use crate::{simulation, sys};

/// The scheduling priority of a background thread.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Priority {
    /// The thread gets about a tenth of a busy CPU.
    Low,
    /// The thread competes with requests. Use it for work that must keep up with them.
    Normal,
}

/// Runs `work` on a dedicated low-priority thread. See [`run_with_priority`].
pub fn run<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> impl Future<Output = io::Result<T>> + Send + 'static {
    run_with_priority(name, Priority::Low, work)
}

/// Runs `work` on a dedicated thread. The returned future resolves when the work is done. Dropping
/// it does not stop the work.
///
/// # Errors
/// Fails if the thread cannot be spawned, and propagates errors from `work`.
pub fn run_with_priority<T: Send + 'static>(
    name: &str,
    priority: Priority,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> impl Future<Output = io::Result<T>> + Send + 'static {
    let work: Box<dyn FnOnce() -> io::Result<T> + Send> = Box::new(work);
    if simulation::is_active() {
        let done = tokio::spawn(async { work() });
        return Either::Left(async { done.await.map_err(io::Error::other)? });
    }
    let (sender, result) = tokio::sync::oneshot::channel();
    let started = std::thread::Builder::new().name(name.to_owned()).spawn(move || {
        if priority == Priority::Low {
            lower_priority();
        }
        // If the receiver was dropped, the result is not needed.
        drop(sender.send(work()));
    });
    Either::Right(async move {
        started?;
        result.await.map_err(io::Error::other)?
    })
}

/// Runs `work` on a low-priority thread and waits for it. Threads spawned by `work` inherit the
/// priority.
///
/// # Errors
/// Fails if the thread cannot be spawned, and propagates errors from `work`.
///
/// # Panics
/// Panics if `work` panics.
pub fn with_low_priority<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name("background".to_owned()).spawn_scoped(
            scope,
            || {
                lower_priority();
                work()
            },
        )?;
        thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Drops `value` on a low-priority thread, because freeing a large state or deleting files is slow.
/// Returns the thread, or `None` if none could be spawned and the value was dropped immediately.
pub fn dispose<T: Send + 'static>(value: T) -> Option<JoinHandle<()>> {
    if simulation::is_active() {
        return None;
    }
    let spawned = std::thread::Builder::new().name("dispose".to_owned()).spawn(move || {
        lower_priority();
        drop(value);
    });
    spawned
        .inspect_err(|error| tracing::debug!(%error, "failed to spawn a thread to free old state"))
        .ok()
}

fn lower_priority() {
    if let Err(error) = sys::lower_thread_priority() {
        tracing::debug!(%error, "failed to lower the thread's priority");
    }
}
