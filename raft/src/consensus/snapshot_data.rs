//! The snapshot data type used with openraft.

use crate::state::contents::View;
use crate::storage::checkpoint::ReceivedSnapshot;

/// The contents of a snapshot, on either the sending or the receiving side.
#[derive(Debug)]
pub enum SnapshotData {
    /// A frozen view of this node's state.
    View(View),
    /// A complete state received from the leader.
    Incoming(ReceivedSnapshot),
    /// A checkpoint of this node that exists only on disk.
    OnDisk,
}

impl SnapshotData {
    /// Returns the state if it is in memory.
    pub(crate) fn view(&self) -> Option<&View> {
        match self {
            Self::View(view) => Some(view),
            Self::Incoming(incoming) => Some(incoming.view()),
            Self::OnDisk => None,
        }
    }
}
