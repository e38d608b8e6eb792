//! Runs code on top of a transaction's writes, to see whether it has any effect, and discards what it writes.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::backend::{KeyRange, Operation};
use crate::transaction::Transaction;
use crate::transaction::write_set::{Change, WriteSet};
use crate::{Entry, Result};

/// The real writes of a transaction, while it works on a copy.
pub(crate) struct Trial {
    writes: WriteSet,
    /// The number of range deletes with which the copy began.
    copied_ranges: usize,
}

impl Transaction {
    /// Makes later writes go to a copy. The transaction must not commit before [`Transaction::end_trial`].
    pub(crate) fn begin_trial(&self) -> Result<Trial> {
        let mut writes = self.writes.lock();
        writes.check()?;
        let mut copy = WriteSet::default();
        let mut copied_ranges = 0;
        let mut deleted_from = Some(String::new());
        let parts = writes.undeleted_parts(&all_keys()).into_iter();
        // The deleted ranges are the gaps between the parts, and after the last.
        for (start, end) in parts.map(|part| (Some(part.start), part.end)).chain([(None, None)]) {
            let Some(from) = std::mem::replace(&mut deleted_from, end) else { break };
            let gap = KeyRange { start: from, end: start, ..all_keys() };
            if !gap.is_empty() {
                copy.delete_range(gap, 0)?;
                copied_ranges += 1;
            }
        }
        for (key, change) in writes.changes_in(&all_keys()) {
            copy.push(key, change)?;
        }
        Ok(Trial { writes: std::mem::replace(&mut writes, copy), copied_ranges })
    }

    /// Restores the real writes. Describes the first effect of the trial, as in "it would …".
    pub(crate) async fn end_trial(&self, trial: Trial) -> Result<Option<String>> {
        let before = results(&trial.writes)?;
        let copy = std::mem::replace(&mut *self.writes.lock(), trial.writes);
        let after = results(&copy)?;
        if copy.has_job_requests() {
            return Ok(Some("enqueue or cancel a job again".to_owned()));
        }
        for key in before.keys().chain(after.keys()) {
            let is_same = match (before.get(key), after.get(key)) {
                // A range delete also takes the place of the deletes within it.
                (Some(None), None) => true,
                (None, Some(None)) => self.get_json(key).await?.is_none(),
                (before, after) => before == after,
            };
            if !is_same {
                return Ok(Some(format!("change {key:?} again")));
            }
        }
        // The caller has seen the error of an invalid write.
        let Ok(operations) = copy.into_operations() else { return Ok(None) };
        for operation in operations.into_iter().skip(trial.copied_ranges) {
            let Operation::DeleteRange(range) = operation else { break };
            // It has no effect if the trial has put all of its rows back.
            let later = after.range::<String, _>(&range.start..);
            let written = later.take_while(|(key, _)| range.contains(key));
            let rows = written.filter(|(_, entry)| entry.is_some()).count() as u64;
            if self.count_range(range.clone()).await? != rows {
                return Ok(Some(format!("delete more of {:?}", range.subject())));
            }
        }
        Ok(None)
    }
}

fn all_keys() -> KeyRange {
    KeyRange::prefix(String::new())
}

/// Returns what each written key would become if it did not exist.
fn results(writes: &WriteSet) -> Result<BTreeMap<String, Option<Entry<Bytes>>>> {
    let result =
        |(key, change): (String, Change)| change.apply::<()>(&key, None).map(|entry| (key, entry));
    writes.changes_in(&all_keys()).into_iter().map(result).collect()
}
