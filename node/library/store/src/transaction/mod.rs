//! Transactions with optimistic concurrency control (Kung and Robinson, 1981).
//!
//! An attempt reads a [`snapshot`] and collects a [`write_set`]. Its commit is one command, which
//! the state machine applies only if every read would still have the same result. The transaction
//! therefore takes effect at that command or, if it writes nothing, at a current snapshot in which
//! its reads are valid.

mod change;
mod count;
pub(crate) mod enqueue;
mod job_request;
pub(crate) mod live;
mod once;
mod overlay;
pub(crate) mod positions;
pub(crate) mod puts;
mod range_set;
pub(crate) mod run;
mod scan;
pub(crate) mod shared_query;
mod snapshot;
#[cfg(test)]
mod tests;
mod trial;
mod write_set;

use std::fmt;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;

use crate::backend::KeyRange;
use crate::name::bounded;
use crate::transaction::change::Change;
use crate::transaction::snapshot::Snapshot;
use crate::transaction::write_set::WriteSet;
use crate::value::decode;
use crate::{Bounds, Key, List, Name, Result, Selection, Table, ToName};

/// The store as the closure of [`Store::transact`](crate::Store::transact) sees it: one snapshot,
/// and the closure's own writes.
///
/// Writes are collected until the closure returns, so they need no `await`. An invalid one makes
/// later reads and the whole transaction fail.
pub struct Transaction {
    snapshot: Snapshot,
    writes: Mutex<WriteSet>,
}

impl Transaction {
    /// Returns the value of a key.
    ///
    /// Fails with [`Code::UnexpectedValue`](crate::Code::UnexpectedValue) if it is not a `T`.
    pub async fn get<T: DeserializeOwned, K>(
        &self,
        key: impl Into<Key<T, K>>,
    ) -> Result<Option<T>> {
        let key = key.into().into_text()?;
        self.writes.lock().check()?;
        if self.writes.lock().change(&key).is_none() {
            return self.snapshot.get_value(key).await;
        }
        // This reads no snapshot, so a loop of it could not be cancelled otherwise.
        tokio::task::consume_budget().await;
        let json = self.get_json(&key).await?;
        let value = json.as_ref().map(|json| decode(&key, json));
        self.writes.lock().record_read(key, json);
        value.transpose()
    }

    /// Like [`Store::list`](crate::Store::list). An entry that this transaction has written has the
    /// revision 0.
    ///
    /// Any change in the range is a conflict, including an insert. A list that reaches its `limit`
    /// does not depend on the keys after its last entry.
    pub fn list<T, K, O>(&self, rows: impl Into<Selection<T, K, O>>) -> List<T, K, &Self, O> {
        List::new(self, rows.into())
    }

    /// Deletes a key, if it exists.
    pub fn delete<T, K>(&self, key: impl Into<Key<T, K>>) {
        let key = key.into().into_text();
        self.write(|writes| writes.push(key?, Change::Delete));
    }

    /// Like [`Store::add`](crate::Store::add). It does not read the counter, so it causes no
    /// conflict with other additions.
    pub fn add<K>(&self, key: impl Into<Key<i64, K>>, by: i64) {
        let key = key.into().into_text();
        self.write(|writes| writes.push(key?, Change::Add(by)));
    }

    /// Deletes the entries whose names are in a range, and returns their number. This counts as one
    /// list and one write. To delete all, pass `..`: `tx.delete_range(COMMENTS.within(id), ..)`.
    pub async fn delete_range<T, K: Name>(
        &self,
        table: impl Into<Table<T, K>>,
        names: impl Bounds<K, Value: ToName<K>>,
    ) -> Result<u64> {
        let range = bounded(KeyRange::prefix(table.into().into_prefix()?), names)?;
        self.writes.lock().has_called_write = true;
        // The commit validates the count, which bounds the time that it takes to apply.
        let count = self.count_range(range.clone()).await?;
        if count > 0 {
            self.write(|writes| writes.delete_range(range, count));
        }
        self.writes.lock().check().map(|()| count)
    }

    /// Makes the reads that the closure's writes have put off, so that they need no `await`.
    async fn complete_writes(&self) {
        let inserted = self.writes.lock().take_inserted();
        let result = self.snapshot.require_absent(inserted).await;
        self.write(|_| result);
        let result = self.complete_puts().await;
        self.write(|_| result);
        if self.writes.lock().has_job_requests() {
            self.write_jobs().await;
        }
    }

    /// Returns the number of writes so far, or the error of an invalid one.
    pub(crate) fn write_count(&self) -> Result<usize> {
        let writes = self.writes.lock();
        writes.check().map(|()| writes.count)
    }

    /// Returns the size of its reads or of its writes, whichever is larger.
    pub(crate) fn size_bytes(&self) -> usize {
        self.snapshot.read_bytes().max(self.writes.lock().value_bytes)
    }

    pub(crate) fn is_cluster_idle(&self) -> bool {
        self.snapshot.is_cluster_idle()
    }

    /// Reads the rows of `keys` together, so that their gets need no further read.
    pub(crate) async fn prefetch(&self, keys: &[String]) -> Result<()> {
        self.snapshot.prefetch(keys).await
    }

    pub(crate) async fn get_json(&self, key: &str) -> Result<Option<Bytes>> {
        self.writes.lock().check()?;
        let change = self.writes.lock().change(key);
        let entry = match change {
            None => return Ok(self.snapshot.get(key).await?.map(|entry| entry.value)),
            Some(change @ (Change::Add(_) | Change::Merge(..))) => {
                change.apply(key, self.snapshot.get(key).await?)?
            }
            Some(change) => change.apply::<()>(key, None)?,
        };
        Ok(entry.map(|entry| entry.value))
    }

    fn write(&self, write: impl FnOnce(&mut WriteSet) -> Result<()>) {
        let mut writes = self.writes.lock();
        write(&mut writes).unwrap_or_else(|error| writes.fail(error));
    }
}

impl fmt::Debug for Transaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transaction").finish_non_exhaustive()
    }
}
