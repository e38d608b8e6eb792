//! Transactions with optimistic concurrency control (Kung and Robinson, 1981).
//!
//! An attempt reads a [`snapshot`] and collects a [`write_set`]. Its commit is one command, which
//! the state machine applies only if every read would still have the same result. The transaction
//! therefore takes effect at that command or, if it writes nothing, at a current snapshot in which
//! its reads are valid.

pub(crate) mod enqueue;
pub(crate) mod index_scan;
mod job_request;
pub(crate) mod live;
mod once;
pub(crate) mod run;
mod scan;
pub(crate) mod shared_query;
mod snapshot;
mod write_set;

use std::any::type_name;
use std::borrow::Borrow;
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::backend::{Expiry, KeyRange};
use crate::name::bounded;
use crate::transaction::snapshot::Snapshot;
use crate::transaction::write_set::{Change, WriteSet};
use crate::value::loss::DroppedFields;
use crate::value::update::update;
use crate::value::{decode, encode};
use crate::write::ttl_ms;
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

    /// Adds a row, like `INSERT` in SQL. This counts as one read and one write.
    ///
    /// The whole transaction fails with [`Code::Duplicate`](crate::Code::Duplicate) if the key exists at
    /// this point, after the closure's earlier writes and deletes. As with a unique index, match the
    /// result of [`Store::transact`](crate::Store::transact). To do something else instead, get the key first.
    pub fn insert<T, K, V>(&self, key: impl Into<Key<T, K>>, value: &V) -> TransactionPut<'_>
    where
        T: Borrow<V> + DeserializeOwned,
        V: Serialize + ?Sized,
    {
        let key = key.into().into_text();
        let json = encode::<T, V>(value);
        self.write(|writes| writes.insert(key.clone()?, json?));
        TransactionPut { tx: self, key: key.unwrap_or_default(), previous_expiry: Expiry::Never }
    }

    /// Sets a key. Like [`Store::put`](crate::Store::put), this replaces the row and its TTL, unless
    /// the transaction has read the row.
    ///
    /// After a read, it is an update: it keeps the TTL, the columns that `T` does not know, and those
    /// that have not changed. See [`Table`](Table#updates).
    pub fn put<T, K, V>(&self, key: impl Into<Key<T, K>>, value: &V) -> TransactionPut<'_>
    where
        T: Borrow<V> + Serialize + DeserializeOwned,
        V: Serialize + ?Sized,
    {
        let key = key.into();
        let Some(stored) = self.value_to_update(key.as_str()) else {
            return self.replace(key, value);
        };
        let json = update::<T, V>(&stored, value).map(|update| {
            if let Some(column) = update.lossy_column {
                let loss =
                    DroppedFields { key: key.to_string(), column, type_name: type_name::<T>() };
                self.writes.lock().loss.get_or_insert(loss);
            }
            update.json
        });
        self.put_json(key.into_text(), json)
    }

    /// Like [`Transaction::put`], but an update keeps only the TTL. Use it to remove a column once no
    /// running version of the application needs it.
    pub fn replace<T, K, V>(&self, key: impl Into<Key<T, K>>, value: &V) -> TransactionPut<'_>
    where
        T: Borrow<V> + DeserializeOwned,
        V: Serialize + ?Sized,
    {
        self.put_json(key.into().into_text(), encode::<T, V>(value))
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
        if self.writes.lock().has_job_requests() {
            self.write_jobs().await;
        }
    }

    /// Returns the number of writes so far, or the error of an invalid one.
    pub(crate) fn write_count(&self) -> Result<usize> {
        let writes = self.writes.lock();
        writes.check().map(|()| writes.count)
    }

    pub(crate) async fn get_json(&self, key: &str) -> Result<Option<Bytes>> {
        self.writes.lock().check()?;
        let change = self.writes.lock().change(key);
        let entry = match change {
            None => return Ok(self.snapshot.get(key).await?.map(|entry| entry.value)),
            Some(add @ Change::Add(_)) => add.apply(key, self.snapshot.get(key).await?)?,
            Some(change) => change.apply::<()>(key, None)?,
        };
        Ok(entry.map(|entry| entry.value))
    }

    /// Returns the value that the closure has read for `key`, if it has read the key.
    fn value_read(&self, key: &str) -> Option<Option<Bytes>> {
        self.snapshot.returned_value(key).or_else(|| self.writes.lock().recorded_value(key))
    }

    /// Returns the current value of `key`, if the closure has read the key.
    fn value_to_update(&self, key: &str) -> Option<Bytes> {
        let read = self.value_read(key)?;
        match self.writes.lock().change(key) {
            None => read,
            Some(Change::Put(value, _)) => Some(value),
            Some(Change::Delete | Change::Add(_)) => None,
        }
    }

    fn put_json(&self, key: Result<String>, json: Result<Bytes>) -> TransactionPut<'_> {
        let has_read = key.as_ref().is_ok_and(|key| self.value_read(key).is_some());
        let mut previous_expiry = Expiry::Keep;
        self.write(|writes| {
            let key = key.clone()?;
            previous_expiry = writes.expiry(&key);
            let expiry = if has_read { previous_expiry } else { Expiry::Never };
            writes.push(key, Change::Put(json?, expiry))
        });
        TransactionPut { tx: self, key: key.unwrap_or_default(), previous_expiry }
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

/// The options of a [`Transaction::put`] or [`Transaction::insert`]. The write takes effect without them too.
#[derive(Debug)]
pub struct TransactionPut<'a> {
    tx: &'a Transaction,
    key: String,
    /// The expiry of the key before this put.
    previous_expiry: Expiry,
}

impl TransactionPut<'_> {
    /// Makes the key expire `ttl` after the commit, from 1 ms to 100 years.
    pub fn ttl(self, ttl: Duration) {
        self.tx
            .write(|writes| ttl_ms(ttl).map(|ms| writes.set_expiry(&self.key, Expiry::TtlMs(ms))));
    }

    /// Keeps the time at which the key expires, even if the transaction has not read the key.
    pub fn keep_ttl(self) {
        self.tx.writes.lock().set_expiry(&self.key, self.previous_expiry);
    }

    /// Removes the key's TTL, even if the transaction has read the key.
    pub fn no_ttl(self) {
        self.tx.writes.lock().set_expiry(&self.key, Expiry::Never);
    }
}
