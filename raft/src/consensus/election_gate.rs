//! Controls whether this node may campaign in elections.
//!
//! Several conditions block campaigning, and each is detected by a different task. The node
//! campaigns only while none applies, so clearing one does not affect the others. Only this module
//! changes the setting in openraft.

use std::collections::BTreeSet;

use parking_lot::Mutex;

use crate::consensus::state_machine::Raft;

/// Reason why the node must not campaign.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ElectionBlocker {
    /// An election is in progress. This stops only the election timeout: the node is fit to lead.
    Backoff,
    /// The log is stalled on its disk. The node could win an election that it cannot persist, and
    /// block the cluster.
    DiskStall,
    /// The node is no longer a member, so no node would vote for it.
    Removal,
    /// The node's state is corrupt, and another node can lead.
    Quarantine,
    /// The node has discarded its checkpoint and awaits a snapshot.
    DiscardedState,
    /// The node has given up leadership, and must not compete with a slow successor.
    Resignation,
    /// The log [lacks entries](hearthdb_storage::log::lost_entries::LostEntries) that may be committed.
    LostEntries,
    /// The node transfers leadership before it stops, and must not compete with a slow successor.
    Shutdown,
}

/// Tracks the active blockers and enables elections only while there are none.
pub(crate) struct ElectionGate {
    /// Held while openraft is updated, so that the last update reflects the current set.
    blockers: Mutex<BTreeSet<ElectionBlocker>>,
    set_enabled: Box<dyn Fn(bool) + Send + Sync>,
}

impl ElectionGate {
    /// Creates the gate that controls the elections of `raft`.
    pub(crate) fn for_raft(raft: Raft) -> Self {
        Self::new(move |enabled| raft.runtime_config().elect(enabled))
    }

    fn new(set_enabled: impl Fn(bool) + Send + Sync + 'static) -> Self {
        Self { blockers: Mutex::default(), set_enabled: Box::new(set_enabled) }
    }

    /// Returns whether the node may campaign.
    pub(crate) fn may_campaign(&self) -> bool {
        self.blockers.lock().iter().all(|blocker| *blocker == ElectionBlocker::Backoff)
    }

    /// Suspends or resumes the election timeout.
    pub(crate) fn suspend_timeout(&self, is_suspended: bool) {
        if is_suspended {
            self.block(ElectionBlocker::Backoff)
        } else {
            self.unblock(ElectionBlocker::Backoff)
        }
    }

    /// Adds a blocker.
    pub(crate) fn block(&self, blocker: ElectionBlocker) {
        self.update_blockers(|blockers| blockers.insert(blocker));
    }

    /// Removes a blocker. Others may still prevent campaigning.
    pub(crate) fn unblock(&self, blocker: ElectionBlocker) {
        self.update_blockers(|blockers| blockers.remove(&blocker));
    }

    fn update_blockers(&self, change: impl FnOnce(&mut BTreeSet<ElectionBlocker>) -> bool) {
        let mut blockers = self.blockers.lock();
        if change(&mut blockers) {
            (self.set_enabled)(blockers.is_empty());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    #[test]
    fn campaigns_only_without_blockers() {
        let enabled = Arc::new(AtomicBool::new(true));
        let shared = Arc::clone(&enabled);
        let elections = ElectionGate::new(move |enabled| shared.store(enabled, Ordering::Relaxed));
        let enabled = || enabled.load(Ordering::Relaxed);

        elections.unblock(ElectionBlocker::Removal);
        assert!(enabled());
        elections.block(ElectionBlocker::Removal);
        elections.block(ElectionBlocker::DiskStall);
        elections.block(ElectionBlocker::DiskStall);
        elections.unblock(ElectionBlocker::DiskStall);
        assert!(!enabled(), "the disk has recovered, but the node is still not a member");
        elections.block(ElectionBlocker::Quarantine);
        elections.unblock(ElectionBlocker::Removal);
        assert!(!enabled(), "the node is a member again, but still quarantined");
        elections.unblock(ElectionBlocker::Quarantine);
        assert!(enabled());
    }
}
