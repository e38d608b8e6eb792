//! The history by time and by key.
//!
//! Changes carry the cluster clock. The [record of the wall time](WallClock) translates it.

use std::io;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use hearthdb_state::command::key::{Key, KeyRange};
use hearthdb_state::mvcc::key_history::{KeyChange, key_history};
use hearthdb_state::mvcc::transactions::ChangeScan;
use hearthdb_state::state::contents::{State, View};
use hearthdb_state::state::wall_clock::WallClock;

use crate::messages::member_change::quorum;
use crate::store::RaftStore;
use crate::store::api::read::check_revision;
use crate::store::errors::ReadError;
use crate::store::maintenance::history_size::{HistoryLimits, retains_deletion};
use crate::store::status::MemberStatus;

/// The error of a translation, because both clocks are truncated to milliseconds.
const ROUNDING_MS: u64 = 2;

/// A history may be this much shorter than its retention, because members differ in their marks and
/// clocks.
const SHORTFALL_TOLERANCE_MS: u64 = 5000;

/// A reading of the cluster clock, and its translation to the cluster's wall time.
#[derive(Debug, Clone)]
pub struct HistoryClock {
    clock_ms: u64,
    wall_clock: WallClock,
}

impl HistoryClock {
    /// Returns the wall time of the reading.
    pub fn now(&self) -> SystemTime {
        self.time_of(self.clock_ms)
    }

    /// Returns the wall time at which the cluster clock was `clock_ms`, but none after the reading.
    pub fn time_of(&self, clock_ms: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_millis(self.wall_clock.time_ms(clock_ms.min(self.clock_ms)))
    }

    /// Returns a revision of `state` that has every change of a key up to a second before `time` and
    /// none after it, or `None` if the history does not reach back that far.
    pub fn revision_at(&self, state: &State, time: SystemTime) -> Option<u64> {
        let time_ms = time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
        let time_ms = u64::try_from(time_ms).unwrap_or(u64::MAX);
        let clock_ms = self.wall_clock.clock_ms(time_ms);
        Some(state.timeline().revision_at(clock_ms.saturating_sub(ROUNDING_MS))?.max(1))
    }

    /// Returns the time at which the history of `state` begins, or `None` before its first command
    /// and while this node has lost changes.
    pub fn oldest_time(&self, state: &State) -> Option<SystemTime> {
        let clock_ms = state.timeline().oldest_clock_ms();
        let is_known = clock_ms > 0 && !state.history.has_lost_changes();
        // The result must still be readable after it has been translated back.
        is_known.then(|| self.time_of(clock_ms + 2 * ROUNDING_MS))
    }
}

impl RaftStore {
    /// Reads the cluster clock, or returns `None` if this node has not learned it yet.
    pub fn history_clock(&self, state: &State) -> Option<HistoryClock> {
        let offset_ms = self.clock.wall_offset_ms()?;
        let mut wall_clock = state.wall_clock();
        // This node's clock is more precise than the record, unless it is wrong.
        if wall_clock.agrees_with(offset_ms) {
            wall_clock.set(offset_ms, None);
        }
        Some(HistoryClock { clock_ms: self.clock.now_ms()?, wall_clock })
    }

    /// Returns by how much the history of `state` is shorter than `history.retention` because the
    /// leader had to compact it early, in milliseconds.
    pub fn history_shortfall_ms(&self, state: &State) -> u64 {
        let retention_ms = u64::try_from(self.history_retention().as_millis()).unwrap_or(u64::MAX);
        let age_ms = self
            .clock_ms_at_least(state.clock_ms)
            .saturating_sub(state.timeline().oldest_clock_ms());
        let shortfall_ms = retention_ms.saturating_sub(age_ms);
        let is_short = state.is_compacted_automatically() && shortfall_ms > SHORTFALL_TOLERANCE_MS;
        if is_short && !state.history.has_lost_changes() { shortfall_ms } else { 0 }
    }

    /// Runs `read`, which is a method of `scan`, on a blocking thread.
    ///
    /// # Errors
    /// [`ReadError::Compacted`] or [`ReadError::FutureRevision`] if `view` does not cover the
    /// revisions of `scan`, and [`ReadError::History`] if this node cannot read its history.
    pub async fn scan_changes<T: Send + 'static>(
        &self,
        view: View,
        scan: ChangeScan,
        read: impl FnOnce(&ChangeScan, &State) -> io::Result<T> + Send + 'static,
    ) -> Result<T, ReadError> {
        for revision in [scan.after.last_complete_revision(), scan.until] {
            check_revision(&view, Some(revision), view.compacted_revision())?;
        }
        self.scan(false, move || read(&scan, &view)).await
    }

    /// Returns this node's `history.retention`.
    pub fn history_retention(&self) -> Duration {
        self.options.history_retention
    }

    /// Returns up to `limit` changes of `key` before the revision `before`, newest first.
    ///
    /// # Errors
    /// [`ReadError::History`] if this node cannot read its history.
    pub async fn key_history(
        &self,
        view: View,
        key: Key,
        before: u64,
        limit: usize,
    ) -> Result<Vec<KeyChange>, ReadError> {
        self.scan(false, move || key_history(&view, &key, before, limit)).await
    }

    /// Counts the keys in `range` that are not UTF-8, and belong to no session.
    ///
    /// # Errors
    /// [`ReadError::History`] if the scan cannot run.
    pub async fn count_binary_keys(&self, view: View, range: KeyRange) -> Result<u64, ReadError> {
        let count = move || {
            let binary = view.client_keys(&range).filter(|it| str::from_utf8(it.key()).is_err());
            Ok(binary.filter(|record| record.session().is_none()).count() as u64)
        };
        self.scan(false, count).await
    }

    /// Estimates whether the keys in `range` would stay readable if they were deleted from `view`.
    /// Assumes that the other `members` have this node's settings.
    ///
    /// # Errors
    /// [`ReadError::History`] if the scan cannot run.
    pub async fn is_delete_undoable(
        &self,
        view: View,
        range: KeyRange,
        members: &[MemberStatus],
    ) -> Result<bool, ReadError> {
        let options = &self.options;
        let limits = HistoryLimits {
            retention: options.history_retention,
            bytes_max: options.history_bytes_max,
        };
        let voters = members.iter().filter(|member| member.is_voter);
        let reports = voters.clone().flat_map(|voter| &voter.report);
        let mut free_bytes = Vec::from_iter(reports.map(|report| report.disk_free_bytes));
        free_bytes.sort_unstable();
        let free_bytes = free_bytes.get(quorum(voters.count()) - 1).unwrap_or(&u64::MAX);
        let Some(spare_bytes) = free_bytes.checked_sub(options.disk_free_min) else {
            return Ok(false);
        };
        self.scan(false, move || Ok(retains_deletion(&view, &range, limits, spare_bytes))).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::fixtures::{apply_when, plain, put};

    #[test]
    fn times_follow_the_wall_clock() {
        let mut state = State::default();
        for clock_ms in [10_000, 20_000, 30_000] {
            apply_when(&mut state, clock_ms, plain(&put("k", b"v")));
        }
        state.history.compacted_revision = 2;
        for wall_ms in [35_000_u64, 40_000, 900_000] {
            let mut clock = HistoryClock { clock_ms: 40_000, wall_clock: WallClock::default() };
            clock.wall_clock.set(wall_ms.cast_signed() - 40_000, None);
            let ago = |ms: u64| UNIX_EPOCH + Duration::from_millis(wall_ms - ms);
            let revisions = [20_000, 10_000, 9_990].map(|ms| clock.revision_at(&state, ago(ms)));
            assert_eq!(revisions, [None, Some(2), Some(3)]);
            assert_eq!(clock.oldest_time(&state), Some(ago(19_996)));
        }
    }
}
