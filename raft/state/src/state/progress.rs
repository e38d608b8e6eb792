//! Shows other threads that a long command is being applied, and does not hang.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// A count of steps, each of which is a command, or the work on one key or chunk. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct Progress(Arc<AtomicU64>);

impl Progress {
    /// Only one thread may count at a time.
    pub(crate) fn step(&self) {
        self.0.store(self.steps() + 1, Ordering::Relaxed);
    }

    pub fn steps(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}
