//! Waiting for a file descriptor.
//!
//! The application shares the process's descriptors, and may use them all. An open that fails for
//! that reason has changed nothing, unlike a failed write, so it is repeated. To the rest of the
//! store, a shortage looks like a slow disk.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, ThreadId};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::storage_error::{is_descriptor_shortage, with_message};
use crate::threads::blocking::in_place;

const RETRY_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum duration of a wait that nothing could cancel.
const UNCANCELLABLE_WAIT_MAX: Duration = Duration::from_secs(10);
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
const REMEDY: &str = "Raise the limit (ulimit -n), or open fewer files and connections";

/// An async task, or a thread that runs none.
#[derive(Debug, PartialEq, Eq)]
enum Caller {
    Task(tokio::task::Id),
    Thread(ThreadId),
}

impl Caller {
    fn current() -> Self {
        tokio::task::try_id().map_or_else(|| Self::Thread(thread::current().id()), Self::Task)
    }
}

/// Repeats operations that find no descriptor, until its creator cancels that. The creator cannot do
/// so while it waits itself, so its own waits time out.
#[derive(Debug)]
pub(super) struct ShortageRetry {
    creator: Caller,
    is_cancelled: AtomicBool,
    last_warning: Mutex<Option<Instant>>,
}

impl ShortageRetry {
    pub(super) fn new() -> Self {
        Self {
            creator: Caller::current(),
            is_cancelled: AtomicBool::new(false),
            last_warning: Mutex::default(),
        }
    }

    pub(super) fn cancel(&self) {
        self.is_cancelled.store(true, Ordering::Relaxed);
    }

    pub(super) fn run<T>(&self, mut operation: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        let mut waited = Duration::ZERO;
        loop {
            let error = match operation() {
                Err(error) if is_descriptor_shortage(&error) => error,
                result => return result,
            };
            let is_creator = self.creator == Caller::current();
            if self.is_cancelled.load(Ordering::Relaxed)
                || (is_creator && waited >= UNCANCELLABLE_WAIT_MAX)
            {
                return Err(with_message(&error, format!("{error}. {REMEDY}")));
            }
            self.warn(&error);
            let pause = || thread::sleep(RETRY_INTERVAL);
            // Other tasks of this thread may hold the descriptors. The creator may be in a
            // `LocalSet`, where moving them panics.
            if is_creator {
                pause()
            } else {
                in_place(pause)
            }
            waited += RETRY_INTERVAL;
        }
    }

    fn warn(&self, error: &io::Error) {
        let mut last_warning = self.last_warning.lock();
        if last_warning.is_none_or(|time| time.elapsed() >= WARNING_INTERVAL) {
            *last_warning = Some(Instant::now());
            tracing::warn!(%error, "the store is waiting for a file descriptor. {REMEDY}");
        }
    }
}
