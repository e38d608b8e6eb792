//! Quarantine: isolates a node whose state is known to be wrong.
//!
//! A node whose state differs from the majority's is *quarantined*: it serves no reads, proposes
//! nothing, sends no snapshots and avoids leadership. Its log is still trusted, so it keeps voting
//! and replicating, and still counts towards the quorum. If no other node can become leader, it
//! leads just long enough to replicate its log and transfer leadership.
//!
//! A node whose *history* differs takes no part in Raft either, so that its data stays as it is.
//!
//! Quarantine is permanent. The node's checkpoints may contain the same wrong state, so a marker
//! file in the data directory keeps it quarantined across restarts until it is replaced.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fmt, io};

use hearthdb_io::fs;
use tokio::sync::watch;

use crate::disk::marker;

const MAGIC: &[u8; 8] = b"HEARTHQ\x02";

/// The difference between a node and the majority.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Divergence {
    /// The same entries have led to another state.
    State {
        /// The log index at which the members were compared.
        index: u64,
        /// This node's state hash at that index.
        local_hash: u64,
        /// The majority's state hash at that index.
        majority_hash: u64,
    },
    /// The node has other committed entries than the leader.
    History {
        /// A log index at or after the first difference.
        index: u64,
    },
}

impl fmt::Display for Divergence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::State { index, local_hash, majority_hash } => write!(
                f,
                "state hash {local_hash:016x} differs from the majority's hash \
                 {majority_hash:016x} at log index {index}; replace this node"
            ),
            Self::History { index } => write!(
                f,
                "its committed history differs from the leader's at log index {index}, as after a \
                 restore of volume snapshots. To keep the leader's data, restart this node with \
                 --rejoin. Otherwise, or if no quorum remains, run `hearth cluster recover` on the \
                 node whose data you keep"
            ),
        }
    }
}

/// A node's quarantine status and its cause.
#[derive(Default)]
pub struct Quarantine {
    /// Whether `cause` is set. A lock-free fast path, because every read checks it.
    is_set: AtomicBool,
    cause: watch::Sender<Option<Divergence>>,
}

impl Quarantine {
    /// Returns the cause if the node is quarantined.
    pub fn cause(&self) -> Option<Divergence> {
        self.is_set.load(Ordering::Acquire).then(|| *self.cause.borrow()).flatten()
    }

    /// Quarantines the node. If it is already quarantined, keeps the original cause.
    pub fn enter(&self, cause: Divergence) {
        self.cause.send_if_modified(|current| match current {
            Some(_) => false,
            None => {
                *current = Some(cause);
                true
            }
        });
        self.is_set.store(true, Ordering::Release);
    }

    /// Waits until the node is quarantined, and returns the cause.
    pub async fn wait_until_quarantined(&self) -> Divergence {
        let mut cause = self.cause.subscribe();
        loop {
            if let Some(cause) = *cause.borrow_and_update() {
                return cause;
            }
            // The sender lives in `self`.
            drop(cause.changed().await);
        }
    }
}

/// Reads the quarantine marker at `path`. Returns `None` if the node is not quarantined.
///
/// # Errors
/// See [`marker::read`].
pub fn read_marker(path: &Path) -> io::Result<Option<Divergence>> {
    let Some([file, index, local_hash, majority_hash]) = marker::read(path, MAGIC)? else {
        return Ok(None);
    };
    // Release 0.2.0 also quarantined a node for a corrupt value file, which is now repaired instead.
    if file != 0 {
        fs::remove_file(path)?;
        return Ok(None);
    }
    Ok(Some(match (local_hash, majority_hash) {
        (0, 0) => Divergence::History { index },
        _ => Divergence::State { index, local_hash, majority_hash },
    }))
}

/// Durably writes a quarantine marker for `cause` to `path`. Blocks on disk I/O.
///
/// # Errors
/// See [`marker::write`].
pub fn write_marker(path: &Path, cause: Divergence) -> io::Result<()> {
    let fields = match cause {
        Divergence::State { index, local_hash, majority_hash } => {
            [0, index, local_hash, majority_hash]
        }
        Divergence::History { index } => [0, index, 0, 0],
    };
    marker::write(path, MAGIC, fields)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn keeps_first_cause_and_persists_it() {
        let first = Divergence::State { index: 7, local_hash: 1, majority_hash: 2 };
        let second = Divergence::History { index: 9 };
        let quarantine = Quarantine::default();
        assert_eq!(quarantine.cause(), None);
        quarantine.enter(first);
        quarantine.enter(second);
        assert_eq!(
            (quarantine.cause(), quarantine.wait_until_quarantined().await),
            (Some(first), first)
        );

        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("quarantine");
        assert_eq!(read_marker(&path).unwrap(), None);
        for cause in [first, second] {
            write_marker(&path, cause).unwrap();
            assert_eq!(read_marker(&path).unwrap(), Some(cause));
        }
        marker::write(&path, MAGIC, [9, 0, 0, 0]).unwrap();
        assert_eq!((read_marker(&path).unwrap(), path.exists()), (None, false));
    }
}
