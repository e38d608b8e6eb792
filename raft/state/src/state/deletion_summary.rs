//! A bounded summary of the deletions that automatic compaction has discarded.
//!
//! A client resumes a watch after its last event, which for a quiet range is soon compacted. The
//! watch has missed nothing if no key in the range was written or deleted since. The keys themselves
//! show the writes, and this summary shows the deletions. It may report deletions that did not
//! happen. It omits only a key that was created and deleted within one revision.
//!
//! The leader computes the summary and replicates it with the compaction. Any other compaction
//! invalidates it. Up to release 0.6.0, a migration from etcd could end with a summary of its own.

use std::io;

use bytes::Bytes;
use hearthdb_io::codec::{self, CodecError};
use serde::{Deserialize, Serialize};

use crate::command::key::KeyRange;
#[cfg(test)]
use crate::command::op::Op;
use crate::state::contents::{SUMMARY_KEY, State};
use crate::value_log::deletions::DeletionQuery;

/// Maximum number of ranges, and length of their bounds. Together they limit a summary to 70 KB.
const RANGES_MAX: usize = 256;
const BOUND_BYTES_MAX: usize = 128;

/// The deletions after revision `after`, up to revision `through`. The layout is frozen.
#[derive(Debug, Serialize, Deserialize)]
pub struct DeletionSummaryV1 {
    after: u64,
    through: u64,
    /// Ranges that cover the deleted keys, each with the revision of its last deletion.
    ranges: Vec<(KeyRange, u64)>,
}

impl DeletionSummaryV1 {
    /// Returns the summary that ends at the compacted revision of `state`.
    pub fn of(state: &State) -> Result<Self, CodecError> {
        let through = state.compacted_revision();
        let stored = state.get(SUMMARY_KEY).and_then(|record| record.inline_value());
        let stored = stored.map(|it| codec::decode_v2::<Self>("deletions", it)).transpose()?;
        let empty = Self { after: through, through, ranges: Vec::new() };
        Ok(stored.filter(|it| it.through == through).unwrap_or(empty))
    }

    /// Returns the encoded summary for a compaction of `state` to `revision`. Blocks on disk I/O.
    pub fn encode_through(state: &State, revision: u64) -> io::Result<Bytes> {
        let mut summary = Self { through: revision, ..Self::of(state)? };
        let discarded = state.compacted_revision() + 1..=revision;
        let query = DeletionQuery::new(KeyRange::all(), u64::MAX, discarded);
        state.history.visit_deletions(query, |deletion, _| {
            let key = &deletion.key;
            if !key.is_internal() {
                let prefix = key.get(..BOUND_BYTES_MAX);
                let range = prefix.map_or_else(|| KeyRange::single(key), KeyRange::prefix);
                summary.ranges.push((range, deletion.revision));
            }
            if summary.ranges.len() == 16 * RANGES_MAX {
                summary.merge_ranges();
            }
        })?;
        summary.merge_ranges();
        Ok(codec::encode_v2("deletions", &summary)?.into())
    }

    /// Merges neighbours until at most [`RANGES_MAX`] remain, starting with those that share the
    /// longest prefix. Busy folders then do not absorb the quiet ones between them.
    fn merge_ranges(&mut self) {
        self.ranges.sort_by(|a, b| a.0.start.cmp(&b.0.start));
        let mut gaps: Vec<usize> = (1..self.ranges.len()).collect();
        gaps.retain(|i| !self.ranges[i - 1].0.contains(&self.ranges[*i].0.start));
        gaps.sort_by_cached_key(|i| {
            let (left, right) = (&self.ranges[i - 1].0.start, &self.ranges[*i].0.start);
            left.iter().zip(right.iter()).take_while(|(a, b)| a == b).count()
        });
        gaps.truncate(RANGES_MAX - 1);
        gaps.sort_unstable();
        for (i, (range, revision)) in std::mem::take(&mut self.ranges).into_iter().enumerate() {
            match self.ranges.last_mut().filter(|_| gaps.binary_search(&i).is_err()) {
                Some((last, last_revision)) => {
                    last.end = last.end.take().zip(range.end).map(|(a, b)| a.max(b));
                    *last_revision = revision.max(*last_revision);
                }
                None => self.ranges.push((range, revision)),
            }
        }
    }

    /// Returns whether the summary includes every discarded deletion after `revision`.
    pub fn covers(&self, revision: u64) -> bool {
        revision >= self.after
    }

    /// Returns whether a key in `range` may have been deleted after `revision`.
    pub(crate) fn may_have_deletion(&self, range: &KeyRange, revision: u64) -> bool {
        self.ranges.iter().any(|(it, at)| *at > revision && !it.intersect(range).is_empty())
    }
}

#[cfg(test)]
impl Op {
    /// Returns the operation with which release 0.6.0 let watches resume after etcd's revision
    /// `after`. It follows an import that compacted revision `through` and left the keys that etcd
    /// had at `after`. It has no effect after a later compaction, or before feature level 9.
    pub(crate) fn keep_watches(after: u64, through: u64) -> Result<Self, CodecError> {
        let summary = DeletionSummaryV1 { after, through, ranges: Vec::new() };
        let deletions = codec::encode_v2("deletions", &summary)?.into();
        Ok(Self::Compact { revision: through, deletions })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::fixtures::apply_next;

    #[test]
    fn bounded_summary_reports_every_deletion_and_spares_quiet_folders() {
        let (mut state, mut deleted) = (State::default(), Vec::new());
        for round in 0..3 {
            for n in 0..1000 {
                let padding = "x".repeat(n % 200);
                let key = format!("{}/{}{padding}", ["a", "c"][n % 2], n * 7 + round);
                apply_next(&mut state, Op::put(&*key, "v"));
                deleted.push((KeyRange::single(&key), state.revision()));
                apply_next(&mut state, Op::delete(&*key));
            }
            let revision = state.revision();
            let deletions = DeletionSummaryV1::encode_through(&state, revision).unwrap();
            apply_next(&mut state, Op::Compact { revision, deletions });
            assert_eq!((state.revision(), state.key_count()), (revision, 0));
        }
        let summary = DeletionSummaryV1::of(&state).unwrap();
        assert!(summary.covers(0) && summary.ranges.len() <= RANGES_MAX);
        assert!(deleted.iter().all(|(key, before)| summary.may_have_deletion(key, *before)));
        assert!(!summary.may_have_deletion(&KeyRange::prefix("b/"), 0));

        apply_next(&mut state, Op::put("k", "v"));
        let revision = state.revision();
        apply_next(&mut state, Op::compact(revision));
        assert!(!DeletionSummaryV1::of(&state).unwrap().covers(revision - 1));
    }
}
