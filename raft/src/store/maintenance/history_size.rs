//! Decides how much of the history the disks can keep.
//!
//! Take a disk with 30 GiB to spare above `storage.disk_free_min` and 10 GiB of history. The history may
//! use a quarter of these 40 GiB, so it is at its limit. If another program takes 20 GiB, the limit
//! falls to 5 GiB, and the leader compacts to 7/8 of that. The files are collected only later, and
//! count as free until then. A compaction therefore never lowers the limit.
//!
//! Each voter measures its own disk, and the leader compacts as much as a majority needs. A disk divides
//! as follows, and the *space* for the history is all but the first and the last row:
//!
//! | Bytes | Meaning |
//! |---|---|
//! | current | The values that keys have. No compaction frees them. |
//! | freeable | The retained changes, and the values that they replaced |
//! | garbage | The same for compacted changes. A part may be *uncollectable* for now, and does not count. |
//! | spare | The free space above `storage.disk_free_min` |
//! | the rest | That minimum, the log, the key index and other programs |
//!
//! **Low disk.** The same rule applies, but without a lower bound, and it also counts the old values
//! that only the history keeps. If the disk would stay low even without any history, a compaction does
//! not help, and the history stays. The exception is a history that keeps growing: deletes free space
//! only if their own changes do not fill the rest of the disk.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use hearthdb_io::sys::free_disk_bytes;
use hearthdb_io::threads::blocking::blocking;
use hearthdb_state::command::key::KeyRange;
use hearthdb_state::state::contents::State;
use hearthdb_state::state::history::{History, deletion_log_bytes};
use serde::{Deserialize, Serialize};

use crate::consensus::capacity::ClusterCapacity;
use crate::consensus::state_machine::latest_membership;
use crate::consensus::state_machine::no_state;
use crate::store::leader_router::LeaderRouter;
use crate::store::maintenance::history::GarbageCollector;
use crate::transport::rpc::message::CapacityV1;
use crate::transport::rpc::topic::{Encoding, Topic};

pub(in crate::store) const TOPIC: Topic<(), HistorySpaceV1> =
    Topic::report("raft/history-space", Encoding::RECORD);
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);
/// Lower bound of the default limit on the size of the history.
pub(crate) const DEFAULT_BYTES_MIN: u64 = 1 << 30;
/// Minimum retention within which a person can undo a delete.
const UNDO_RETENTION_MIN: Duration = Duration::from_secs(60);

/// The configured limits of the history. Exceeding either causes a compaction.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HistoryLimits {
    pub(crate) retention: Duration,
    /// `None` for a share of the disk.
    pub(crate) bytes_max: Option<u64>,
}

/// The limit on the size of the history, with or without a hold.
#[derive(Debug, Clone, Copy)]
struct SizeLimit {
    /// `history.bytes_max`, or the lower bound of its default.
    bytes: u64,
    /// Whether `bytes` is the limit however much space the disks have.
    is_fixed: bool,
    /// The number of quarters of the space that the history may use.
    quarters: u64,
}

impl SizeLimit {
    fn new(limits: HistoryLimits, is_held: bool) -> Self {
        Self {
            bytes: limits.bytes_max.unwrap_or(DEFAULT_BYTES_MIN),
            is_fixed: limits.bytes_max.is_some() && !is_held,
            quarters: if is_held { 3 } else { 1 },
        }
    }

    fn share(self, space_bytes: u64) -> u64 {
        space_bytes / 4 * self.quarters
    }

    /// Returns the limit on a disk that is not low.
    fn bytes_max(self, space_bytes: u64) -> u64 {
        if self.is_fixed { self.bytes } else { self.bytes.max(self.share(space_bytes)) }
    }
}

/// Returns how far `bytes` are above 7/8 of `bytes_max`, or 0 if they are within the limit.
fn bytes_to_compact(bytes: u64, bytes_max: u64) -> u64 {
    if bytes > bytes_max { bytes - (bytes_max - bytes_max / 8) } else { 0 }
}

/// The space that one member has for the history, in bytes. Frozen since peer protocol version 15.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(in crate::store) struct HistorySpaceV1 {
    pub(in crate::store) free_bytes: u64,
    /// The member's `storage.disk_free_min`.
    pub(in crate::store) free_min: u64,
    /// The part of the value files that is not a current value: the history, and garbage.
    pub(in crate::store) non_current_bytes: u64,
    /// The part of the garbage that even a thorough collection does not free.
    pub(in crate::store) uncollectable_bytes: u64,
}

/// The size of the history, in bytes.
#[derive(Debug, Clone, Copy)]
struct HistorySize {
    /// The changes and the values that they wrote, even if these are still current.
    bytes: u64,
    /// The changes and the values that they replaced, which is what a compaction frees.
    freeable_bytes: u64,
}

impl HistorySpaceV1 {
    /// Returns the number of bytes by which this member needs the history to shrink.
    fn excess_bytes(self, size: HistorySize, limit: SizeLimit) -> u64 {
        let space_bytes = (self.free_bytes + self.non_current_bytes).saturating_sub(self.free_min);
        if space_bytes == 0 {
            // The disk would stay low without any history.
            return 0;
        }
        let usable_bytes = space_bytes.saturating_sub(self.uncollectable_bytes);
        if self.free_bytes < self.free_min {
            return bytes_to_compact(size.freeable_bytes, limit.share(usable_bytes));
        }
        // A delete needs no new space for the values that it replaces, so they count on neither side.
        let old_value_bytes = size.freeable_bytes.saturating_sub(size.bytes);
        let other_bytes = usable_bytes.saturating_sub(old_value_bytes);
        let written = bytes_to_compact(size.bytes, limit.bytes_max(other_bytes));
        let freeable =
            bytes_to_compact(size.freeable_bytes - old_value_bytes, limit.share(other_bytes));
        written.min(freeable)
    }
}

impl GarbageCollector {
    /// Measures this node's space for the history. Blocks on disk I/O.
    pub(in crate::store) fn measure_space(&self) -> io::Result<HistorySpaceV1> {
        let (history, current_bytes) = self
            .state
            .with_state(|state| (state.history.clone(), state.stored_bytes))
            .ok_or_else(no_state)?;
        let collection = *self.last_collection.lock();
        // Measure the files first. One that is deleted meanwhile then counts twice, which keeps history.
        let file_bytes = self.checkpoints.value_file_bytes()?;
        let free_bytes = free_disk_bytes(self.checkpoints.value_directory().root())?;
        let free_min = self.disk.space().free_min;
        let mut uncollectable_bytes =
            if collection.was_thorough { collection.garbage_bytes } else { 0 };
        // A disk that is still low after the collection cannot wait until the rest of a file is compacted.
        if free_bytes < free_min
            && collection.compacted_revision == history.compacted_revision
            && let Some(segment) = history.log.segment_at(history.start())
        {
            let is_retained = segment.last_revision() > history.compacted_revision;
            uncollectable_bytes += if is_retained { history.start() - segment.start() } else { 0 };
        }
        let value_bytes = file_bytes + history.log.buffered_bytes();
        let non_current_bytes = value_bytes.saturating_sub(current_bytes);
        Ok(HistorySpaceV1 { free_bytes, free_min, non_current_bytes, uncollectable_bytes })
    }
}

/// A result of [`live_bytes_before`], which takes a scan of all keys but changes only with a compaction.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LiveBytes {
    compacted_revision: u64,
    start_address: u64,
    bytes: u64,
}

/// Tells the leader how far to compact the history because of its size.
pub(crate) struct SizeLimiter {
    pub(crate) limits: HistoryLimits,
    pub(crate) capacity: Arc<ClusterCapacity>,
    pub(crate) router: Arc<LeaderRouter>,
    pub(crate) collector: Arc<GarbageCollector>,
    pub(crate) live_bytes: Option<LiveBytes>,
}

impl SizeLimiter {
    /// Returns the revision to compact, or `None` if the history is within its limits.
    ///
    /// # Errors
    /// Fails if this node's disk cannot be measured.
    pub(super) async fn compaction_target(&mut self, is_held: bool) -> io::Result<Option<u64>> {
        let limit = SizeLimit::new(self.limits, is_held);
        let (history, current) = self
            .collector
            .state
            .with_state(|state| (state.history.clone(), state.revision()))
            .ok_or_else(no_state)?;
        let low_disk_growth = self.capacity.track_low_disk_growth(&history, current);
        if low_disk_growth.is_some_and(|growth| growth.bytes > growth.bytes_max) {
            return Ok(Some(current));
        }
        let is_low = low_disk_growth.is_some();
        // A new leader must not judge by its own disk alone.
        let spare_bytes = self.capacity.majority_spare_bytes().unwrap_or(u64::MAX);
        let bytes = history.bytes();
        let excess_bytes =
            bytes_to_compact(bytes, limit.bytes_max(spare_bytes.saturating_add(bytes)));
        let mut target = revision_after(&history, excess_bytes).filter(|_| limit.is_fixed);
        // The estimate above ignores garbage, so a history that is within it needs no measurement.
        if is_low || !limit.is_fixed && excess_bytes > 0 {
            target = target.max(self.target_of_disks(limit, is_low).await?);
        }
        Ok(target.map(|revision| revision.min(current)))
    }

    /// Returns the revision that the disks of a majority need compacted, if any.
    async fn target_of_disks(&mut self, limit: SizeLimit, is_low: bool) -> io::Result<Option<u64>> {
        let (history, size) = self.measure_history().await?;
        let excess_bytes = self.majority_excess_bytes(size, limit).await?;
        let Some(target) = revision_after(&history, excess_bytes) else {
            return Ok(None);
        };
        if !is_low {
            return Ok(Some(target));
        }
        // A small delete may free all of the excess.
        let earlier = blocking(move || revision_that_replaces(&history, excess_bytes)).await?;
        Ok(Some(earlier.map_or(target, |revision| revision.min(target))))
    }

    async fn measure_history(&mut self) -> io::Result<(History, HistorySize)> {
        let view = self.collector.state.with_state(State::clone).ok_or_else(no_state)?;
        let history = view.history.clone();
        let current_bytes = view.stored_bytes;
        let compacted_revision = history.compacted_revision;
        let start_address = history.start();
        let cached = self.live_bytes.filter(|live| {
            live.compacted_revision == compacted_revision && live.start_address == start_address
        });
        let live_bytes = match cached {
            Some(live) => live.bytes,
            None => blocking(move || live_bytes_before(&view)).await?,
        };
        self.live_bytes = Some(LiveBytes { compacted_revision, start_address, bytes: live_bytes });
        let bytes = history.bytes();
        let freeable_bytes = (bytes + live_bytes).saturating_sub(current_bytes);
        Ok((history, HistorySize { bytes, freeable_bytes }))
    }

    /// Returns the number of bytes by which a majority of the voters needs the history to shrink.
    async fn majority_excess_bytes(&self, size: HistorySize, limit: SizeLimit) -> io::Result<u64> {
        let collector = Arc::clone(&self.collector);
        let own = blocking(move || collector.measure_space()).await??;
        let membership = latest_membership(&self.router.raft);
        let reports = self.capacity.reports();
        let responsive = membership.nodes().filter(|(id, _)| reports.members.contains_key(id));
        let queries = responsive.map(async |(id, member)| {
            Some((*id, self.router.query(*id, member, &TOPIC, &(), QUERY_TIMEOUT).await.ok()?))
        });
        let spaces = BTreeMap::from_iter(join_all(queries).await.into_iter().flatten());
        let excess_of = |space: HistorySpaceV1| Reverse(space.excess_bytes(size, limit));
        let of_member = |id, capacity: &CapacityV1| {
            // A member that did not respond has reported only its disk. Its files are much like this node's.
            let (free_bytes, free_min) = (capacity.disk_free_bytes, capacity.disk_free_min);
            let estimate = HistorySpaceV1 { free_bytes, free_min, ..own };
            excess_of(spaces.get(&id).copied().unwrap_or(estimate))
        };
        let needed = self.capacity.majority_value(excess_of(own), of_member);
        Ok(needed.map_or(0, |Reverse(bytes)| bytes))
    }
}

/// Returns the size of the values that were written before the retained changes, and that a key or the
/// history still has. Blocks on disk I/O.
fn live_bytes_before(state: &State) -> u64 {
    let history = &state.history;
    let start = history.start();
    // A damaged index makes the result too small, which keeps more of the history.
    let replaced = history.log.replaced_values(history.compacted_revision, start).flatten();
    let values = state.stored_values().chain(replaced.map(|(_, value)| value));
    values.filter(|value| value.address < start).map(|value| u64::from(value.bytes)).sum()
}

/// Returns the revision that ends the oldest `bytes` of the history, or `None` for no bytes.
fn revision_after(history: &History, bytes: u64) -> Option<u64> {
    let marked = history.log.revision_at_address(history.start().saturating_add(bytes));
    (bytes > 0).then(|| marked.max(history.compacted_revision + 1))
}

/// Returns the first revision up to which the retained changes have replaced values of `bytes`. Blocks
/// on disk I/O.
fn revision_that_replaces(history: &History, bytes: u64) -> Option<u64> {
    let mut replaced_bytes = 0;
    let mut replaced = history.log.replaced_values(history.compacted_revision, u64::MAX).flatten();
    replaced.find_map(|(revision, value)| {
        replaced_bytes += u64::from(value.bytes);
        (replaced_bytes >= bytes).then_some(revision)
    })
}

/// Returns whether the leader would keep the deletion of `range` while the disks have `spare_bytes`.
/// The deletion must leave a quarter of the limit for the writes that follow it.
pub(crate) fn retains_deletion(
    state: &State,
    range: &KeyRange,
    limits: HistoryLimits,
    spare_bytes: u64,
) -> bool {
    let bytes_max = SizeLimit::new(limits, false).bytes_max(spare_bytes);
    let changes = state.client_keys(range).map(deletion_log_bytes);
    limits.retention >= UNDO_RETENTION_MIN && changes.sum::<u64>() <= bytes_max - bytes_max / 4
}

#[cfg(test)]
mod tests {
    use hearthdb_state::command::op::Op;

    use super::*;
    use crate::testing::fixtures::{apply_next, put, state_after};

    const GIB: u64 = 1 << 30;

    fn revision_by_size(history: &History, bytes_max: u64) -> u64 {
        revision_after(history, bytes_to_compact(history.bytes(), bytes_max)).unwrap_or(0)
    }

    #[test]
    fn compaction_by_size_returns_below_the_limit() {
        // The history is large compared with the distance between its marks.
        let mut history = state_after((0..200).map(|_| put("k", &[7; 16_000]))).history;
        let bytes = history.bytes();
        assert_eq!(revision_by_size(&history, bytes), 0);
        history.compacted_revision = revision_by_size(&history, bytes / 2);
        assert!((bytes / 3..=bytes / 2).contains(&history.bytes()));
        history.compacted_revision = revision_by_size(&history, 0);
        assert_eq!((history.compacted_revision, history.bytes()), (200, 0));
    }

    #[test]
    fn limit_follows_the_disk_and_a_hold_raises_it() {
        for (configured, space, expected, expected_if_held) in
            [(None, 48, 12, 36), (None, 0, 1, 1), (Some(2), 48, 2, 36), (Some(40), 48, 40, 40)]
        {
            let bytes_max = configured.map(|gibibytes| gibibytes * GIB);
            let limits = HistoryLimits { retention: Duration::MAX, bytes_max };
            let found = [false, true]
                .map(|is_held| SizeLimit::new(limits, is_held).bytes_max(space * GIB) / GIB);
            assert_eq!(found, [expected, expected_if_held]);
        }
    }

    #[test]
    fn member_needs_a_compaction_only_if_that_frees_space() {
        let limits = HistoryLimits { retention: Duration::MAX, bytes_max: None };
        // In GiB. The minimum of free space is 100.
        for (case, free, garbage, stuck, bytes, freeable, expected) in [
            ("at the limit", 124, 0, 0, 8, 8, 0),
            ("above it", 122, 0, 0, 10, 10, 3),
            ("that compaction awaits collection", 122, 3, 0, 7, 7, 0),
            ("the garbage cannot be collected", 122, 32, 32, 10, 10, 3),
            ("the values are still current", 122, 0, 0, 50, 2, 0),
            ("a delete has replaced old values", 122, 0, 0, 2, 50, 0),
            ("and then the disk is low", 82, 0, 0, 2, 50, 43),
            ("a low disk keeps its share", 92, 0, 0, 40, 40, 33),
            ("and waits for the collection", 92, 33, 0, 7, 7, 0),
            ("which cannot free a part of a file", 92, 33, 33, 7, 7, 7),
            ("the disk would stay low", 50, 0, 0, 40, 40, 0),
            ("because the values are current", 92, 0, 0, 40, 2, 0),
        ] {
            let space = HistorySpaceV1 {
                free_bytes: free * GIB,
                free_min: 100 * GIB,
                non_current_bytes: (garbage + freeable) * GIB,
                uncollectable_bytes: stuck * GIB,
            };
            let size = HistorySize { bytes: bytes * GIB, freeable_bytes: freeable * GIB };
            assert_eq!(
                space.excess_bytes(size, SizeLimit::new(limits, false)),
                expected * GIB,
                "{case}"
            );
        }
    }

    #[test]
    fn deleted_values_are_live_until_their_delete_is_compacted() {
        let puts = ["a", "b", "c"].map(|key| put(key, &[7; 100_000]));
        let mut state = state_after(puts.into_iter().chain(["a", "b"].map(Op::delete)));
        state.history.compacted_revision = 3;
        assert_eq!(live_bytes_before(&state), 300_000);
        let replacing = [1, 150_000, 250_000].map(|n| revision_that_replaces(&state.history, n));
        assert_eq!(replacing, [Some(4), Some(5), None]);
        state.history.compacted_revision = 4;
        assert_eq!(live_bytes_before(&state), 200_000);
    }

    #[test]
    fn estimate_of_a_deletion_agrees_with_compaction() {
        let mut state = state_after((0..300).map(|n| put(&format!("p{n:016000}"), b"v")));
        let before = state.clone();
        apply_next(&mut state, Op::DeletePrefix { prefix: "p".into() });
        for (bytes_max, is_kept) in [(7 << 20, true), (4 << 20, false)] {
            let limits =
                HistoryLimits { retention: UNDO_RETENTION_MIN, bytes_max: Some(bytes_max) };
            assert_eq!(retains_deletion(&before, &KeyRange::prefix("p"), limits, 0), is_kept);
            assert_eq!(revision_by_size(&state.history, bytes_max) <= before.revision(), is_kept);
        }
    }
}
