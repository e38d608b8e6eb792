//! The commit index that this node has advertised as leader.

use std::sync::atomic::{AtomicU64, Ordering};

/// The highest log index that this node, as leader, has reported to other nodes as committed.
#[derive(Debug, Default)]
pub(crate) struct AdvertisedCommitIndex(AtomicU64);

impl AdvertisedCommitIndex {
    /// Records `committed`. Must be called before sending any message that carries this commit
    /// index.
    pub(crate) fn record(&self, committed: u64) {
        // The value is almost always current already, in which case the cache line is only read.
        if self.0.load(Ordering::SeqCst) < committed {
            self.0.fetch_max(committed, Ordering::SeqCst);
        }
    }

    pub(crate) fn index(&self) -> u64 {
        self.0.load(Ordering::SeqCst)
    }
}
