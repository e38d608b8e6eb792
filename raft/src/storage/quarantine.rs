//! Quarantine: isolates a node whose state is known to be wrong.
//!
//! A node whose state differs from the majority's is *quarantined*: it serves no reads, proposes
//! nothing, sends no snapshots and avoids leadership. Its log is still trusted, so it keeps voting
//! and replicating, and still counts towards the quorum. If no other node can become leader, it
//! leads just long enough to replicate its log and transfer leadership.
//!
//! Quarantine is permanent. The node's checkpoints may contain the same wrong state, so a marker
//! file in the data directory keeps it quarantined across restarts until it is replaced.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fmt, io};

use tokio::sync::watch;

use crate::storage::disk::marker;

const MAGIC: &[u8; 8] = b"HEARTHQ\x01";

/// The hash mismatch that showed a state to be wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Divergence {
    /// The log index at which the members were compared.
    pub index: u64,
    /// This node's state hash at that index.
    pub local_hash: u64,
    /// The majority's state hash at that index.
    pub majority_hash: u64,
}

impl fmt::Display for Divergence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            index,
            local_hash,
            majority_hash,
        } = self;
        write!(
            f,
            "state hash {local_hash:016x} differs from the majority's hash {majority_hash:016x} \
             at log index {index}; replace this node"
        )
    }
}

/// A node's quarantine status and its cause.
pub(crate) struct Quarantine {
    /// Whether `divergence` is set. A lock-free fast path, because every read checks it.
    is_set: AtomicBool,
    divergence: watch::Sender<Option<Divergence>>,
}

impl Quarantine {
    pub(crate) fn new() -> Self {
        Self {
            is_set: AtomicBool::new(false),
            divergence: watch::Sender::new(None),
        }
    }

    /// Returns the cause if the node is quarantined.
    pub(crate) fn cause(&self) -> Option<Divergence> {
        self.is_set
            .load(Ordering::Acquire)
            .then(|| *self.divergence.borrow())
            .flatten()
    }

    /// Quarantines the node. If it is already quarantined, keeps the original cause.
    pub(crate) fn enter(&self, divergence: Divergence) {
        self.divergence.send_if_modified(|current| match current {
            Some(_) => false,
            None => {
                *current = Some(divergence);
                true
            }
        });
        self.is_set.store(true, Ordering::Release);
    }

    /// Waits until the node is quarantined, and returns the cause.
    pub(crate) async fn wait_until_quarantined(&self) -> Divergence {
        let mut divergence = self.divergence.subscribe();
        loop {
            if let Some(divergence) = *divergence.borrow_and_update() {
                return divergence;
            }
            // The sender lives in `self`.
            drop(divergence.changed().await);
        }
    }
}

/// Reads the quarantine marker at `path`. Returns `None` if the node is not quarantined.
///
/// # Errors
/// See [`marker::read`].
pub(crate) fn read_marker(path: &Path) -> io::Result<Option<Divergence>> {
    let fields = marker::read(path, MAGIC)?;
    Ok(fields.map(|[index, local_hash, majority_hash]| Divergence {
        index,
        local_hash,
        majority_hash,
    }))
}

/// Durably writes a quarantine marker for `divergence` to `path`. Blocks on disk I/O.
///
/// # Errors
/// See [`marker::write`].
pub(crate) fn write_marker(path: &Path, divergence: Divergence) -> io::Result<()> {
    let Divergence {
        index,
        local_hash,
        majority_hash,
    } = divergence;
    marker::write(path, MAGIC, [index, local_hash, majority_hash])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn keeps_first_cause_and_persists_it() {
        let first = Divergence {
            index: 7,
            local_hash: 1,
            majority_hash: 2,
        };
        let quarantine = Quarantine::new();
        assert_eq!(quarantine.cause(), None);
        quarantine.enter(first);
        quarantine.enter(Divergence { index: 9, ..first });
        assert_eq!(
            (
                quarantine.cause(),
                quarantine.wait_until_quarantined().await
            ),
            (Some(first), first)
        );

        let path = tempfile::tempdir().unwrap().keep().join("quarantine");
        assert_eq!(read_marker(&path).unwrap(), None);
        write_marker(&path, first).unwrap();
        assert_eq!(read_marker(&path).unwrap(), Some(first));
    }
}
