//! Translates between revisions and the cluster clock, without I/O.
//!
//! The first and the last change of each segment have a mark with their exact time. Every other
//! change is less than [`MARK_INTERVAL_MS`](super::index::MARK_INTERVAL_MS) younger than the mark
//! before it. Marks are stored and transferred with their segment, and a replay recreates them.
//! Nodes end their segments at different changes, so their results may differ within that interval.
//!
//! **Known limitation.** The time at which the oldest revision began is lost with its segment. Times
//! before the next change are then refused, because that revision may not have existed yet.

use std::ops::RangeInclusive;
use std::sync::Arc;

use crate::value_log::{Segment, ValueLog};

/// The times of the readable revisions of one state.
pub struct Timeline<'a> {
    /// The segments with retained changes, and the one before them.
    segments: &'a [Arc<Segment>],
    revisions: RangeInclusive<u64>,
    /// The time of the last applied command.
    clock_ms: u64,
}

impl ValueLog {
    /// Returns the timeline of the readable `revisions` of a state whose clock is `clock_ms`.
    pub(crate) fn timeline(&self, revisions: RangeInclusive<u64>, clock_ms: u64) -> Timeline<'_> {
        let cold = self.segments.partition_point(|it| it.last_revision() <= *revisions.start());
        Timeline { segments: &self.segments[cold.saturating_sub(1)..], revisions, clock_ms }
    }

    /// Returns the time of the change of `revision` at `address`, up to a second too early, or `None`
    /// if the log no longer has that change.
    pub(crate) fn time_of_change(&self, revision: u64, address: u64) -> Option<u64> {
        let segment = self.segment_at(address);
        let segment = segment.filter(|it| address < it.end() && it.lost_revision().is_none())?;
        let mark = segment.last_mark(|mark| mark.address <= address)?;
        // A restored record has address 0, which belongs to a later change.
        (mark.revision <= revision).then_some(mark.clock_ms)
    }
}

impl Timeline<'_> {
    /// Returns a readable revision that has every change of a key up to a second before `clock_ms`
    /// and none after it, or `None` if no such revision is known.
    pub fn revision_at(&self, clock_ms: u64) -> Option<u64> {
        let (oldest, newest) = self.revisions.clone().into_inner();
        if clock_ms >= self.clock_ms {
            return Some(newest);
        }
        let begun = self.segments.partition_point(|it| it.first_clock_ms() <= Some(clock_ms));
        // The empty store precedes all marks. It is readable only if nothing was ever compacted.
        let revision = self.segments[..begun].last().and_then(|it| it.revision_at(clock_ms));
        // The last segment is shared with later states.
        Some(revision.unwrap_or(0).min(newest)).filter(|revision| *revision >= oldest)
    }

    /// Returns the time from which [`Timeline::revision_at`] finds a revision other than 0.
    pub fn oldest_clock_ms(&self) -> u64 {
        let (mut low, mut high) = (0, self.clock_ms);
        while low < high {
            match low.midpoint(high) {
                middle if self.revision_at(middle) > Some(0) => high = middle,
                middle => low = middle + 1,
            }
        }
        low
    }
}
