//! The position of a client: the newest revision that it has read or written.
//!
//! A local read waits until its node has reached that revision. The client then has the session
//! guarantees *read your writes* and *monotonic reads* (Terry et al., 1994) on every node.
//!
//! The position that a request brings is only a claim. If the node cannot reach it, the read becomes
//! linearizable, which satisfies every true position. A false one therefore affects only its sender.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use hearthdb_raft::RaftStore;

/// Returns the bits of the cluster's ID that a position has on the wire.
pub fn cluster_tag(store: &RaftStore) -> u32 {
    let [a, b, c, d, ..] = store.identity().cluster_id.to_be_bytes();
    u32::from_be_bytes([a, b, c, d])
}

/// The position of the client of one request.
pub struct Position {
    /// The revision that the client claims, until a linearizable read or a write has superseded it.
    claimed: AtomicU64,
    /// The newest revision that this request has read or written.
    reached: AtomicU64,
    has_written: AtomicBool,
    reads_locally: AtomicBool,
}

impl Position {
    /// The claim of a client whose position is not one of this cluster.
    pub const UNKNOWN: u64 = u64::MAX;

    pub fn new(claimed: u64) -> Self {
        Self {
            claimed: claimed.into(),
            reached: 0.into(),
            has_written: false.into(),
            reads_locally: false.into(),
        }
    }

    /// Sets whether the store of the request reads from its node's own copy.
    pub fn set_reads_locally(&self, reads_locally: bool) {
        self.reads_locally.store(reads_locally, Ordering::Relaxed);
    }

    pub(super) fn reads_locally(&self) -> bool {
        self.reads_locally.load(Ordering::Relaxed)
    }

    /// Returns the new position, unless the request has not used the store. It is below the claim only
    /// if that was false.
    pub fn reached(&self) -> Option<u64> {
        Some(self.reached.load(Ordering::SeqCst)).filter(|revision| *revision > 0)
    }

    /// Returns whether the position includes a write that may be the request's own.
    pub fn has_written(&self) -> bool {
        self.has_written.load(Ordering::Relaxed)
    }

    /// Returns the revision that the next read must include.
    pub(super) fn required(&self) -> u64 {
        // In this order, a claim that is superseded meanwhile is covered by its successor.
        let claimed = self.claimed.load(Ordering::SeqCst);
        claimed.max(self.reached.load(Ordering::SeqCst))
    }

    /// Records a read that was linearizable, or has included [`Position::required`].
    pub(super) fn record_read(&self, revision: u64) {
        self.reached.fetch_max(revision, Ordering::SeqCst);
        self.claimed.store(0, Ordering::SeqCst);
    }

    pub(super) fn record_write(&self, revision: u64) {
        self.record_read(revision);
        self.has_written.store(true, Ordering::Relaxed);
    }
}
