//! Adds the rows that existed before an index.
//!
//! Most values are on disk, and applying a command must not depend on reading them. The leader
//! therefore reads a [`RowBatch`] and proposes its terms. A row that has been written since then
//! has its term already, and is skipped.
//!
//! The builds of a table share one pass. Those with the lowest cursor advance, but only as far as the
//! next cursor, where they join the builds that began earlier.

use std::sync::Arc;

use bytes::Bytes;
use hearthdb_model::index::IndexLimits;
use hearthdb_model::limits::BULK_PAGE_BYTES_MAX;

use crate::command::index::{DerivedTerm, IndexStep, SharedBackfill};
use crate::command::key::{Key, KeyRange};
use crate::command::level::LEVEL_13;
use crate::command::reply::Reply;
use crate::state::contents::State;
use crate::state::history::Changes;
use crate::state::indexes::writes::Conflict;
use crate::state::indexes::{Index, Phase, StepSize, is_row};
use crate::state::memory::indexed_bytes;
use crate::state::record::{PinnedRecord, Record};
use crate::state::terms::Terms;

/// Maximum number of pairs of duplicates that a failed replacement names. No application has checked its
/// rows. It decides the result of a step, so a change needs a feature level.
const REPLACEMENT_DUPLICATES_MAX: usize = 10;
/// Maximum number of rows in a [sample](State::sample_rows).
const SAMPLE_ROWS_MAX: usize = 256;

/// The memory that the builds of a [`RowBatch`] need.
#[derive(Debug, Clone, Copy)]
pub struct Growth {
    /// For the rows of the batch.
    pub step_bytes: u64,
    /// For all remaining rows, including these, if they are typical.
    pub remaining_bytes: u64,
}

/// The next rows of one or more builds.
pub struct RowBatch {
    /// The indexes that take the step. There is at least one.
    pub indexes: Vec<Arc<Index>>,
    /// The rows.
    pub records: Vec<PinnedRecord>,
    /// The number of rows that the builds have yet to index, including these.
    rows_remaining: u64,
    /// The cluster's feature level.
    level: u16,
    /// The step, without its rows.
    backfill: SharedBackfill,
}

impl RowBatch {
    /// Derives the terms from the `values` of [`RowBatch::records`].
    pub fn into_step(self, values: &[Bytes]) -> (IndexStep, Growth) {
        let Self { indexes, records, rows_remaining, level, mut backfill } = self;
        let limits = IndexLimits::at(level);
        let (mut growth_bytes, mut step_bytes, mut rows_read) = (0, 0, 0);
        for (old, value) in records.iter().zip(values) {
            // Together, the terms of a row can be larger than its value.
            if step_bytes >= BULK_PAGE_BYTES_MAX {
                backfill.end = Some(old.key().into());
                break;
            }
            rows_read += 1;
            let terms = Vec::from_iter(indexes.iter().map(|index| {
                let term = index.definition.term_within(value, limits).transpose()?;
                step_bytes += term.as_ref().map_or(0, String::len);
                if let (Ok(term), None) = (&term, old.term(index.id)) {
                    growth_bytes += indexed_bytes(old.key().len(), term.len());
                }
                Some(term.map_err(|error| error.to_string()))
            }));
            if terms.iter().any(Option::is_some) {
                backfill.rows.push((old.key().into(), terms));
            }
        }
        let step = match level {
            LEVEL_13.. => IndexStep::SharedBackfill(backfill),
            _ => IndexStep::Backfill(backfill.into_first()),
        };
        let remaining_bytes = growth_bytes * rows_remaining / u64::max(rows_read, 1);
        (step, Growth { step_bytes: growth_bytes, remaining_bytes })
    }
}

impl Index {
    fn cursor(&self) -> Option<&Key> {
        match &self.phase {
            Phase::Building { cursor, .. } => Some(cursor),
            Phase::Ready | Phase::Failed { .. } | Phase::Dropping => None,
        }
    }
}

/// A build that takes part in a step.
struct Build {
    index: Arc<Index>,
    since_revision: u64,
    /// The place of its terms in each row of the step.
    column: usize,
    /// The phase that reports the conflicts so far.
    failure: Option<Phase>,
    /// Whether it has stopped at a conflict.
    has_stopped: bool,
}

impl Build {
    fn term<'a>(&self, terms: &'a [Option<DerivedTerm>]) -> Option<&'a DerivedTerm> {
        terms.get(self.column)?.as_ref().filter(|_| !self.has_stopped)
    }
}

impl State {
    /// Returns the rows at the cursor of the index `internal_name`, if it is being built. Of the builds
    /// that share a pass, only the first has a batch.
    pub fn next_row_batch(&self, internal_name: &str, size: StepSize) -> Option<RowBatch> {
        let (index, level) = (self.indexes.get(internal_name)?, self.feature_level());
        let (start, prefix) = (index.cursor()?.clone(), index.definition.prefix());
        let of_table = self.indexes.covering(prefix.as_bytes());
        let mut builds = Vec::from_iter(of_table.filter(|other| {
            let may_share = level >= LEVEL_13 && other.definition.prefix() == prefix;
            other.cursor().is_some() && (may_share || other.id == index.id)
        }));
        builds.sort_by_key(|build| (build.cursor(), build.id));
        if builds.first()?.id != index.id {
            return None;
        }
        let (indexes, ahead) =
            builds.split_at(builds.partition_point(|it| it.cursor() == Some(&start)));
        let next_cursor = ahead.first().and_then(|build| build.cursor()).cloned();
        let rows_max = match size {
            StepSize::Large if level >= LEVEL_13 => size.rows_max(),
            // Requests wait for each entry, so several indexes take fewer rows.
            _ => StepSize::Small.rows_max().div_ceil(indexes.len()),
        };

        let table = KeyRange { start: start.clone(), ..index.table() };
        let rows_remaining = self.keys.range(&table).len() as u64;
        let mut rest =
            self.keys.range(&KeyRange { end: next_cursor.clone().or(table.end), ..table });
        let records = self.pin_page(rest.by_ref().take(rows_max));
        let backfill = SharedBackfill {
            indexes: indexes.iter().map(|it| it.definition.internal_name().to_owned()).collect(),
            revision: self.revision,
            start,
            end: rest.next().map(|record| Key::from(record.key())).or(next_cursor),
            rows: Vec::new(),
        };
        let indexes = indexes.iter().copied().cloned().collect();
        Some(RowBatch { indexes, records, rows_remaining, level, backfill })
    }

    /// Like [`State::next_row_batch`], with rows that are spread evenly over the rest of the table. Only its
    /// [`Growth`] is of use: its step must not be proposed.
    pub fn sample_rows(&self, internal_name: &str) -> Option<RowBatch> {
        let batch = self.next_row_batch(internal_name, StepSize::Small)?;
        let start = batch.backfill.start.clone();
        let rest = self.keys.range(&KeyRange { start, ..batch.indexes.first()?.table() });
        let stride = rest.len().div_ceil(SAMPLE_ROWS_MAX).max(1);
        Some(RowBatch { records: self.pin_page(rest.skip(stride / 2).step_by(stride)), ..batch })
    }

    /// Pins the rows among `records`, until they fill a page.
    fn pin_page<'a>(&self, records: impl Iterator<Item = &'a Record>) -> Vec<PinnedRecord> {
        let (mut page, mut bytes) = (Vec::new(), 0);
        for record in records.filter(|it| is_row(it.key())) {
            page.push(self.pin_record(record));
            bytes += record.key().len() + record.value_bytes();
            if bytes >= BULK_PAGE_BYTES_MAX {
                break;
            }
        }
        page
    }

    /// Sets the terms of the rows that are unchanged, and advances the builds for which the step is not
    /// outdated.
    pub(super) fn apply_backfill(
        &mut self,
        changes: &mut Changes,
        backfill: SharedBackfill,
    ) -> Reply {
        let mut builds = self.current_builds(&backfill);
        if builds.is_empty() {
            return Reply::PreconditionFailed { current: None };
        }
        // A unique build looks for a duplicate after each row.
        let unique = builds.iter().filter(|build| build.index.definition.is_unique());
        let exempt = unique.map(|build| build.index.id).collect();
        self.batch_index_edits(backfill.rows.len(), exempt, |state| {
            state.add_terms(&mut builds, &backfill);
        });
        for Build { index, since_revision, failure, .. } in builds {
            let next = |cursor| Phase::Building { since_revision, cursor };
            let phase = failure.unwrap_or_else(|| backfill.end.clone().map_or(Phase::Ready, next));
            self.set_phase(changes, &index, &phase);
        }
        Reply::Written { created: false }
    }

    fn add_terms(&mut self, builds: &mut [Build], backfill: &SharedBackfill) {
        for (key, terms) in &backfill.rows {
            let unchanged = self.get(key).filter(|record| record.revision <= backfill.revision);
            let Some(record) = unchanged else { continue };
            let record = record.clone();
            let added = builds.iter().filter_map(|build| {
                Some((build.index.id, build.term(terms)?.as_ref().ok()?.as_bytes()))
            });
            let is_kept = |(id, _): &(_, &[u8])| added.clone().all(|(other, _)| other != *id);
            let all_terms: Terms = record.terms().filter(is_kept).chain(added.clone()).collect();
            self.replace_terms(&record, &all_terms);
            for build in &mut *builds {
                let conflict = match build.term(terms) {
                    Some(Ok(term)) => self.find_duplicate_term(&build.index, key, term.as_bytes()),
                    Some(Err(reason)) => Some(Conflict::InvalidValue(reason.clone())),
                    None => None,
                };
                if let Some(conflict) = conflict {
                    self.record_conflict(build, key, conflict);
                }
            }
        }
    }

    fn current_builds(&self, backfill: &SharedBackfill) -> Vec<Build> {
        let builds = backfill.indexes.iter().enumerate().filter_map(|(column, name)| {
            let index = self.indexes.get(name)?;
            let &Phase::Building { since_revision, ref cursor } = &index.phase else { return None };
            // An import gives its rows old revisions, but it also compacts the history.
            let is_current = backfill.start == *cursor
                && backfill.revision >= since_revision.max(self.compacted_revision());
            let index = Arc::clone(index);
            is_current.then_some(Build {
                index,
                since_revision,
                column,
                failure: None,
                has_stopped: false,
            })
        });
        builds.collect()
    }

    /// Fails `build`. A replacement first collects further duplicates from the rest of the step.
    fn record_conflict(&self, build: &mut Build, key: &Key, conflict: Conflict) {
        let is_duplicate = matches!(conflict, Conflict::Duplicate(_));
        build.has_stopped = !is_duplicate || self.indexes.replaced_by(&build.index).is_none();
        match (&mut build.failure, conflict) {
            (None, conflict) => {
                build.failure = Some(conflict.into_failure(key.clone(), self.revision))
            }
            (Some(Phase::Failed { rows, .. }), Conflict::Duplicate(other))
                if !rows.contains(key) =>
            {
                rows.extend([other, key.clone()]);
                build.has_stopped |= rows.len() >= 2 * REPLACEMENT_DUPLICATES_MAX;
            }
            (Some(_), _) => {}
        }
    }
}
