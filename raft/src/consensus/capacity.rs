//! The capacity of the cluster, as the leader knows it from the members' reports.
//!
//! A write needs a quorum, so the leader admits it by the best quorum among the voters that
//! respond. A minority that is short of disk space therefore stops no writes. The history is the
//! same on every node, so it is given up only if a majority of the voters is short of space.
//!
//! The memory quota is the lowest of the voters instead. A node can wait for disk space, but one
//! that runs out of memory is killed after every restart. Within that quota, a member that is short of
//! memory protects itself, so growth is refused only if a majority is.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arc_swap::ArcSwap;
use hearthdb_state::state::history::History;
use hearthdb_storage::checkpoint::SMALL_CHECKPOINT_BYTES_MAX;
use hearthdb_storage::disk::space::{DiskMonitor, DiskSpace};

use crate::transport::rpc::message::CapacityV1;

/// While a majority is short of space, the history may grow by the free space divided by this.
const GROWTH_FREE_SPACE_DIVISOR: u64 = 2;
/// Lower bound of that limit. This much history fits in the space of the ballast.
const GROWTH_BYTES_MIN: u64 = 1 << 20;

/// The part of the history that was written while disk space was low, and its limit.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HistoryGrowth {
    pub(crate) bytes: u64,
    pub(crate) bytes_max: u64,
}

/// The recent reports of the other members. Empty unless this node is the leader.
#[derive(Debug, Default)]
pub(crate) struct Reports {
    /// The sets of voters that must each form a majority: two during a membership change.
    pub(crate) voter_sets: Vec<Vec<u64>>,
    /// The reports by member ID. A member that does not respond has none.
    pub(crate) members: BTreeMap<u64, CapacityV1>,
    /// Those of them that are short of memory.
    pub(crate) short_members: BTreeSet<u64>,
}

/// Combines this node's capacity with the reports of the other members.
pub(crate) struct ClusterCapacity {
    own_id: u64,
    own_data_bytes_max: u64,
    own_memory_bytes_max: u64,
    disk: Arc<DiskMonitor>,
    reports: ArcSwap<Reports>,
    /// These four are derived from `reports`, because every write reads them.
    data_bytes_max: AtomicU64,
    memory_bytes_max: AtomicU64,
    is_any_disk_low: AtomicBool,
    is_any_member_short: AtomicBool,
    /// The revision at which a majority was first seen to be low, or `u64::MAX`.
    low_since_revision: AtomicU64,
}

impl CapacityV1 {
    pub(crate) fn disk(&self) -> DiskSpace {
        DiskSpace { free_bytes: self.disk_free_bytes, free_min: self.disk_free_min }
    }
}

impl ClusterCapacity {
    pub(crate) fn new(
        own_id: u64,
        own_data_bytes_max: u64,
        own_memory_bytes_max: u64,
        disk: Arc<DiskMonitor>,
    ) -> Self {
        Self {
            own_id,
            own_data_bytes_max,
            own_memory_bytes_max,
            disk,
            reports: ArcSwap::default(),
            data_bytes_max: AtomicU64::new(own_data_bytes_max),
            memory_bytes_max: AtomicU64::new(own_memory_bytes_max),
            is_any_disk_low: AtomicBool::new(false),
            is_any_member_short: AtomicBool::new(false),
            low_since_revision: AtomicU64::new(u64::MAX),
        }
    }

    /// Replaces the reports.
    pub(crate) fn update(&self, reports: Reports) {
        let quotas = self.ranked(&reports, self.own_data_bytes_max, |_, it| it.data_bytes_max);
        let quota = quorum_value(quotas).unwrap_or(self.own_data_bytes_max);
        let is_any_disk_low = reports.members.values().any(|it| it.disk().is_low());
        let voters = reports.voter_sets.iter().flatten();
        let memory_quotas = voters.filter_map(|id| Some(reports.members.get(id)?.memory_bytes_max));
        let memory_quota = memory_quotas.fold(self.own_memory_bytes_max, u64::min);
        self.memory_bytes_max.store(memory_quota, Ordering::Relaxed);
        if reports.members.is_empty() && reports.voter_sets.iter().any(|voters| voters.len() > 1) {
            // This node does not lead, so it would miss the end of a shortage.
            self.low_since_revision.store(u64::MAX, Ordering::Relaxed);
        }
        self.is_any_member_short.store(!reports.short_members.is_empty(), Ordering::Relaxed);
        self.reports.store(Arc::new(reports));
        self.data_bytes_max.store(quota, Ordering::Relaxed);
        self.is_any_disk_low.store(is_any_disk_low, Ordering::Relaxed);
    }

    /// Returns the current reports.
    pub(crate) fn reports(&self) -> Arc<Reports> {
        self.reports.load_full()
    }

    /// Returns the largest quota that a quorum can hold, in bytes.
    pub(crate) fn data_bytes_max(&self) -> u64 {
        self.data_bytes_max.load(Ordering::Relaxed)
    }

    /// Returns the lowest memory quota of the voters, in bytes.
    pub(crate) fn memory_bytes_max(&self) -> u64 {
        self.memory_bytes_max.load(Ordering::Relaxed)
    }

    /// Returns whether a majority of the voters is known to be short of memory, given whether this node is.
    pub(crate) fn is_majority_short(&self, is_own_short: bool) -> bool {
        if !is_own_short && !self.is_any_member_short.load(Ordering::Relaxed) {
            return false;
        }
        let reports = self.reports.load();
        let has_memory = |id, _: &CapacityV1| !reports.short_members.contains(&id);
        self.majority_value(!is_own_short, has_memory) == Some(false)
    }

    /// Returns the fullest disk of the best quorum, if it is low.
    pub(crate) fn quorum_shortage(&self) -> Option<DiskSpace> {
        let own = self.disk.space();
        if !own.is_low() && !self.is_any_disk_low.load(Ordering::Relaxed) {
            return None;
        }
        let disks = self.ranked(&self.reports.load(), own, |_, report| report.disk());
        Some(quorum_value(disks).unwrap_or(own)).filter(|disk| disk.is_low())
    }

    /// Returns how much `history`, whose last revision is `current`, has grown, if a majority of the
    /// voters is known to be short of disk space. The first such call starts the count.
    pub(crate) fn track_low_disk_growth(
        &self,
        history: &History,
        current: u64,
    ) -> Option<HistoryGrowth> {
        let Some(disk) = self.majority_disk().filter(|disk| disk.is_low()) else {
            self.low_since_revision.store(u64::MAX, Ordering::Relaxed);
            return None;
        };
        let since = self.low_since_revision.fetch_min(current, Ordering::Relaxed).min(current);
        let log = &history.log;
        let new_bytes = log.end() - log.seek(since + 1, 1);
        // Unwritten changes count too, because the next checkpoint needs space for them.
        let waiting_bytes = log.buffered_bytes().saturating_sub(SMALL_CHECKPOINT_BYTES_MAX);
        Some(HistoryGrowth {
            bytes: new_bytes.max(waiting_bytes).min(history.bytes()),
            bytes_max: GROWTH_BYTES_MIN.max(disk.free_bytes / GROWTH_FREE_SPACE_DIVISOR),
        })
    }

    /// Returns the free space above `storage.disk_free_min` that a majority of the voters is known
    /// not to exceed.
    pub(crate) fn majority_spare_bytes(&self) -> Option<u64> {
        self.majority_disk().map(|disk| disk.free_bytes.saturating_sub(disk.free_min))
    }

    fn majority_disk(&self) -> Option<DiskSpace> {
        self.majority_value(self.disk.space(), |_, report| report.disk())
    }

    /// Returns the lowest value that a majority of the voters is known not to exceed. `value` returns
    /// that of another member, from its ID and its report.
    pub(crate) fn majority_value<T: Ord + Copy>(
        &self,
        own: T,
        value: impl Fn(u64, &CapacityV1) -> T,
    ) -> Option<T> {
        let sets = self.ranked(&self.reports.load(), own, value);
        let of_majority = |(values, majority): (Vec<_>, usize)| values.get(majority - 1).copied();
        sets.into_iter().filter_map(of_majority).min()
    }

    /// Returns the highest last log index among the members that need a snapshot beyond it.
    pub(crate) fn snapshot_needed_after(&self) -> Option<u64> {
        let reports = self.reports.load();
        let members = reports.members.values();
        members.filter_map(|it| it.needs_snapshot_after).max()
    }

    /// Returns, for each set of voters, the known values in ascending order and the size of a
    /// majority.
    fn ranked<T: Ord + Copy>(
        &self,
        reports: &Reports,
        own: T,
        value: impl Fn(u64, &CapacityV1) -> T,
    ) -> Vec<(Vec<T>, usize)> {
        let value_of = |id: &u64| {
            if *id == self.own_id { Some(own) } else { Some(value(*id, reports.members.get(id)?)) }
        };
        let rank = |voters: &Vec<u64>| {
            let mut values: Vec<T> = voters.iter().filter_map(value_of).collect();
            values.sort_unstable();
            (values, voters.len() / 2 + 1)
        };
        reports.voter_sets.iter().map(rank).collect()
    }
}

/// Returns the highest value that a majority of each set reaches. In a set with fewer values than
/// that, the lowest one counts.
fn quorum_value<T: Ord + Copy>(sets: Vec<(Vec<T>, usize)>) -> Option<T> {
    let of_set = |(values, majority): (Vec<T>, usize)| {
        values.get(values.len().saturating_sub(majority)).copied()
    };
    sets.into_iter().filter_map(of_set).min()
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    /// Returns the capacity as node 1 sees it, whose quota is 100. Each report has an ID, the free
    /// bytes of a minimum of 100, and a quota. A member without free bytes is also short of memory.
    fn capacity(is_low: bool, voters: &[&[u64]], reports: &[(u64, u64, u64)]) -> ClusterCapacity {
        let dir = TempDir::new().unwrap();
        let disk = DiskMonitor::new(dir.path(), if is_low { u64::MAX } else { 0 }).unwrap();
        let report = |&(id, disk_free_bytes, data_bytes_max)| {
            let report = CapacityV1 {
                disk_free_bytes,
                disk_free_min: 100,
                data_bytes_max,
                memory_bytes_max: data_bytes_max,
                applied_index: 0,
                can_lead: true,
                needs_snapshot_after: None,
            };
            (id, report)
        };
        let capacity = ClusterCapacity::new(1, 100, 100, disk);
        capacity.update(Reports {
            voter_sets: voters.iter().map(|set| set.to_vec()).collect(),
            members: reports.iter().map(report).collect(),
            short_members: reports.iter().filter(|it| it.1 == 0).map(|it| it.0).collect(),
        });
        capacity
    }

    #[test]
    fn only_a_majority_that_is_short_of_memory_stops_growth() {
        let is_short = |is_own_short, free: &[(u64, u64)]| {
            let reports: Vec<_> = free.iter().map(|&(id, free)| (id, free, 100)).collect();
            capacity(false, &[&[1, 2, 3]], &reports).is_majority_short(is_own_short)
        };
        assert!(!is_short(true, &[(2, 100), (3, 100)]));
        assert!(!is_short(false, &[(2, 0), (3, 100)]));
        assert!(is_short(true, &[(2, 0), (3, 100)]));
        assert!(is_short(false, &[(2, 0), (3, 0)]));
        // Node 3 is down, and node 4 is a learner.
        assert!(!is_short(false, &[(2, 0), (4, 0)]));
    }

    #[test]
    fn quorum_decides_on_writes_and_majority_on_history() {
        let three: &[&[u64]] = &[&[1, 2, 3]];
        let joint: &[&[u64]] = &[&[1, 2, 3], &[1, 4, 5]];
        let check = |is_low, voters, free: &[(u64, u64)]| {
            let reports: Vec<_> = free.iter().map(|&(id, free)| (id, free, 100)).collect();
            let capacity = capacity(is_low, voters, &reports);
            let is_history_limited =
                capacity.track_low_disk_growth(&History::default(), 0).is_some();
            (capacity.quorum_shortage().is_some(), is_history_limited)
        };
        assert_eq!(check(true, three, &[(2, 100), (3, 100)]), (false, false));
        assert_eq!(check(false, three, &[(2, 0), (3, 100)]), (false, false));
        assert_eq!(check(false, three, &[(2, 0), (3, 99)]), (true, true));
        assert_eq!(check(true, three, &[(2, 99), (3, 100)]), (true, true));
        // Node 3 is down, and node 4 is a learner.
        assert_eq!(check(false, three, &[(2, 0), (4, 100)]), (true, false));
        assert_eq!(check(false, three, &[(2, 100), (4, 0)]), (false, false));
        assert_eq!(check(false, three, &[]), (false, false));
        assert_eq!(check(true, three, &[]), (true, false));
        assert_eq!(check(true, &[&[1]], &[]), (true, true));
        assert_eq!(check(false, &[&[1, 2]], &[(2, 0)]), (true, false));
        let incoming_are_low = [(2, 100), (3, 100), (4, 0), (5, 0)];
        assert_eq!(check(false, joint, &incoming_are_low), (true, true));
    }

    #[test]
    fn memory_quota_is_the_lowest_of_the_voters() {
        let quota = |reports| capacity(false, &[&[1, 2, 3]], reports).memory_bytes_max();
        assert_eq!(quota(&[(2, 100, 10), (3, 100, 500)]), 10);
        assert_eq!(quota(&[(2, 100, 300), (4, 100, 10)]), 100);
    }

    #[test]
    fn quota_is_what_a_quorum_can_hold() {
        let quota = |reports| capacity(false, &[&[1, 2, 3]], reports).data_bytes_max();
        assert_eq!(quota(&[(2, 100, 10), (3, 100, 500)]), 100);
        assert_eq!(quota(&[(2, 100, 10), (3, 100, 20)]), 20);
        assert_eq!(quota(&[(2, 100, 300), (3, 100, 500)]), 300);
        assert_eq!(quota(&[(2, 100, 10)]), 10);
        assert_eq!(quota(&[]), 100);
    }
}
