//! Runs code on top of a transaction's writes, to see whether it has any effect, and discards what it writes.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::backend::{KeyRange, Operation};
use crate::transaction::Transaction;
use crate::transaction::change::Change;
use crate::transaction::write_set::WriteSet;
use crate::{Entry, Result};

/// The real writes of a transaction, while it works on a copy.
pub(crate) struct Trial(WriteSet);

impl Transaction {
    /// Makes later writes go to a copy. The transaction must not commit before [`Transaction::end_trial`].
    pub(crate) fn begin_trial(&self) -> Result<Trial> {
        let mut writes = self.writes.lock();
        writes.check()?;
        let copy = writes.copy_for_reads();
        Ok(Trial(std::mem::replace(&mut writes, copy)))
    }

    /// Restores the real writes. Describes the first effect of the trial, as in "it would …".
    pub(crate) async fn end_trial(&self, Trial(real): Trial) -> Result<Option<String>> {
        let before = results(&real)?;
        let copy = std::mem::replace(&mut *self.writes.lock(), real);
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
        for operation in operations {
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

/// Returns what each written key would become if it did not exist.
fn results(writes: &WriteSet) -> Result<BTreeMap<String, Option<Entry<Bytes>>>> {
    let result = |(key, change): (&String, &Change)| {
        change.clone().apply::<()>(key, None).map(|entry| (key.clone(), entry))
    };
    writes.changes_in(&KeyRange::prefix(String::new())).map(result).collect()
}
