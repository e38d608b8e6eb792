//! The history by time and by key.
//!
//! Changes carry the cluster clock, which only starts from a wall clock. Times are translated by the
//! current difference between the two on this node, so a time in effect means "this long ago".

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use hearthdb_state::command::key::{Key, KeyRange};
use hearthdb_state::mvcc::key_history::{KeyChange, key_history};
use hearthdb_state::state::contents::{State, View};
use hearthdb_state::types::member_change::quorum;

use crate::clock::cluster_clock::wall_clock_ms;
use crate::store::RaftStore;
use crate::store::errors::ReadError;
use crate::store::maintenance::history::{HistoryLimits, retains_deletion};
use crate::store::status::MemberStatus;

/// The error of a translation, because both clocks are truncated to milliseconds.
const ROUNDING_MS: u64 = 2;

/// Simultaneous readings of the cluster clock and this node's wall clock.
#[derive(Debug, Clone, Copy)]
pub struct HistoryClock {
    clock_ms: u64,
    wall_ms: u64,
}

impl HistoryClock {
    /// Returns the wall time at which the cluster clock was `clock_ms`.
    pub fn time_of(self, clock_ms: u64) -> SystemTime {
        let ago_ms = self.clock_ms.saturating_sub(clock_ms);
        UNIX_EPOCH + Duration::from_millis(self.wall_ms.saturating_sub(ago_ms))
    }

    /// Returns a revision of `state` that has every change of a key up to a second before `time` and
    /// none after it, or `None` if the history does not reach back that far.
    pub fn revision_at(self, state: &State, time: SystemTime) -> Option<u64> {
        let time_ms = time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
        let time_ms = u64::try_from(time_ms).unwrap_or(u64::MAX);
        let clock_ms = time_ms.saturating_add(self.clock_ms).saturating_sub(self.wall_ms);
        Some(state.timeline().revision_at(clock_ms.saturating_sub(ROUNDING_MS))?.max(1))
    }

    /// Returns the time at which the history of `state` begins, or `None` before its first command.
    pub fn oldest_time(self, state: &State) -> Option<SystemTime> {
        let clock_ms = state.timeline().oldest_clock_ms();
        // The result must still be readable after it has been translated back.
        (clock_ms > 0).then(|| self.time_of(clock_ms + 2 * ROUNDING_MS))
    }
}

impl RaftStore {
    /// Reads both clocks, or returns `None` if this node has not learned the cluster clock yet.
    pub fn history_clock(&self) -> Option<HistoryClock> {
        // In this order, a pause between the readings makes a time select an earlier revision.
        Some(HistoryClock { clock_ms: self.clock.now_ms()?, wall_ms: wall_clock_ms() })
    }

    /// Returns this node's `history.retention`.
    pub fn history_retention(&self) -> Duration {
        self.options.history_retention
    }

    /// Returns up to `limit` changes of `key` before the revision `before`, newest first.
    ///
    /// # Errors
    /// [`ReadError::Io`] if this node cannot read its history.
    pub async fn key_history(
        &self,
        view: View,
        key: Key,
        before: u64,
        limit: usize,
    ) -> Result<Vec<KeyChange>, ReadError> {
        self.scan(false, move || key_history(&view, &key, before, limit)).await
    }

    /// Estimates whether the keys in `range` would stay readable if they were deleted from `view`.
    /// Assumes that the other members have this node's settings. Takes up to half a second longer if
    /// one of them does not respond.
    ///
    /// # Errors
    /// [`ReadError::Io`] if the scan cannot run.
    pub async fn is_delete_undoable(&self, view: View, range: KeyRange) -> Result<bool, ReadError> {
        let options = &self.options;
        let limits = HistoryLimits {
            retention: options.history_retention,
            bytes_max: options.history_bytes_max,
        };
        let memory_quota = options.memory_bytes_max;
        let fits = move || Ok(retains_deletion(&view, &range, limits, memory_quota));
        if !self.scan(false, fits).await? {
            return Ok(false);
        }
        let mut voters = self.members().await;
        voters.retain(|member| member.is_voter);
        let is_low = |voter: &&MemberStatus| {
            voter.report.as_ref().is_ok_and(|it| it.disk_free_bytes < options.disk_free_min)
        };
        Ok(voters.iter().filter(is_low).count() < quorum(voters.len()))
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
        for wall_ms in [35_000, 40_000, 900_000] {
            let clock = HistoryClock { clock_ms: 40_000, wall_ms };
            let ago = |ms: u64| UNIX_EPOCH + Duration::from_millis(wall_ms - ms);
            let revisions = [20_000, 10_000, 9_990].map(|ms| clock.revision_at(&state, ago(ms)));
            assert_eq!(revisions, [None, Some(2), Some(3)]);
            assert_eq!(clock.oldest_time(&state), Some(ago(19_996)));
        }
    }
}
