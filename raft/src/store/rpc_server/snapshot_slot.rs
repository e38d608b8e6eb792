//! Arbitrates between concurrent incoming snapshot transfers.

use std::future::Future;

use hearthdb_state::types::id_codec::VoteV1;
use tokio::sync::watch;

/// Allows one incoming snapshot transfer at a time, preferring the newest.
pub(crate) struct SnapshotSlot {
    /// Held, across awaits, while a snapshot is being received.
    pub(crate) mutex: tokio::sync::Mutex<()>,
    newest: watch::Sender<Transfer>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Transfer {
    number: u64,
    /// The vote of the sending leader.
    vote: VoteV1,
}

impl SnapshotSlot {
    pub(crate) fn new() -> Self {
        let none = Transfer { number: 0, vote: VoteV1 { term: 0, node_id: 0, committed: false } };
        Self { mutex: tokio::sync::Mutex::new(()), newest: watch::Sender::new(none) }
    }

    /// Registers a new transfer, superseding any from the same or an earlier leader. Returns a
    /// future that resolves when this transfer is itself superseded, or `None` if a later leader
    /// has already started one.
    pub(crate) fn begin(&self, vote: VoteV1) -> Option<impl Future<Output = ()> + use<>> {
        let mut started = None;
        self.newest.send_if_modified(|newest| {
            if vote < newest.vote {
                return false;
            }
            *newest = Transfer { number: newest.number + 1, vote };
            started = Some(*newest);
            true
        });
        let (own, mut newest) = (started?, self.newest.subscribe());
        Some(async move {
            // The sender is only dropped together with the store.
            drop(newest.wait_for(|newest| *newest != own).await);
        })
    }
}
