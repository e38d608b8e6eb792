//! The snapshot data type used with openraft.

use hearthdb_storage::checkpoint::incoming::ReceivedSnapshot;
use hearthdb_storage::checkpoint::outgoing::PinnedCheckpoint;

/// The contents of a snapshot, on either the sending or the receiving side.
#[derive(Debug)]
pub enum SnapshotData {
    /// A checkpoint of this node that can be sent.
    Outgoing(PinnedCheckpoint),
    /// A complete state received from the leader.
    Incoming(Box<ReceivedSnapshot>),
    /// A checkpoint of this node that can be neither sent nor installed.
    OnDisk,
}
