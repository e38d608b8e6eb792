//! The puts of a transaction, which keep what their types do not know.
//!
//! | Before the put | Change |
//! |---|---|
//! | The closure has read the row | An update of that value |
//! | The [catalog](crate::catalog) is cached and has the table, and the type has all of its columns | A replacement |
//! | Otherwise | A [merge](Change::Merge), which reads the row when it is needed |

use std::borrow::Borrow;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::backend::{CONCURRENT_READS_MAX, Catalog, Expiry};
use crate::transaction::Transaction;
use crate::transaction::change::Change;
use crate::value::encode;
use crate::value::update::{DetachedRow, EncodedRow, Update, merge};
use crate::write::ttl_ms;
use crate::{Key, Result};

impl Transaction {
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

    /// Sets a key, and keeps the columns that `T` does not know. See [`Table`](crate::Table#updates).
    ///
    /// If the transaction has read the row, it also keeps the TTL. Otherwise it removes that, like
    /// [`Store::put`](crate::Store::put).
    pub fn put<T, K, V>(&self, key: impl Into<Key<T, K>>, value: &V) -> TransactionPut<'_>
    where
        T: Borrow<V> + Serialize + DeserializeOwned,
        V: Serialize + ?Sized,
    {
        let key = key.into().into_text();
        let row = EncodedRow::new::<T, V>(value);
        let change = key.as_ref().map_err(Clone::clone).and_then(|key| self.plan(key, row?, value));
        self.push_put(key, change)
    }

    /// Like [`Transaction::put`], but stores exactly `value`. Use it to remove a column or a nested field
    /// once no running release of the application needs it.
    pub fn replace<T, K, V>(&self, key: impl Into<Key<T, K>>, value: &V) -> TransactionPut<'_>
    where
        T: Borrow<V> + DeserializeOwned,
        V: Serialize + ?Sized,
    {
        let change = encode::<T, V>(value).map(|json| Change::Put(json, Expiry::Never));
        self.push_put(key.into().into_text(), change)
    }

    /// Returns the change for a put of `value`, whose encoding is `row`.
    fn plan<V: Serialize + ?Sized>(&self, key: &str, row: EncodedRow, value: &V) -> Result<Change> {
        let read = self.value_read(key);
        let earlier = self.writes.lock().change(key);
        let stored = match (earlier, read) {
            (Some(Change::Delete | Change::Add(_)), _) | (None, Some(None)) => None,
            (_, None) if !row.may_keep_fields(key) || self.can_replace(key, &row) => None,
            (Some(Change::Put(stored, _)), _) | (None, Some(Some(stored))) => Some(stored),
            (None, None) => {
                return Ok(Change::Merge(vec![Arc::new(row.detach(value))], Expiry::Never));
            }
            (Some(Change::Merge(mut rows, expiry)), _) => {
                rows.retain(|earlier| earlier.row.type_name != row.type_name);
                rows.push(Arc::new(row.detach(value)));
                return Ok(Change::Merge(rows, expiry));
            }
        };
        let json = match stored {
            Some(stored) => self.record_loss(row.update(key, &stored, value)?),
            None => row.json,
        };
        Ok(Change::Put(json, Expiry::Never))
    }

    /// Returns whether the cached catalog lets `row` replace `key`. The commit then depends on it.
    fn can_replace(&self, key: &str, row: &EncodedRow) -> bool {
        self.snapshot.cached_catalog().is_some_and(|catalog| self.rely_on(&catalog, key, row))
    }

    fn rely_on(&self, catalog: &Arc<Catalog>, key: &str, row: &EncodedRow) -> bool {
        let is_covered = catalog.is_covered_by(key, row);
        if is_covered {
            self.snapshot.depend_on(catalog);
        }
        is_covered
    }

    fn record_loss(&self, update: Update) -> Bytes {
        if !update.losses.is_empty() {
            self.writes.lock().losses.extend(update.losses);
        }
        update.json
    }

    /// Returns the value that the closure has read for `key`, if it has read the key.
    fn value_read(&self, key: &str) -> Option<Option<Bytes>> {
        self.snapshot.returned_value(key).or_else(|| self.writes.lock().recorded_value(key))
    }

    /// Adds `change`, with the expiry that a put has by default.
    fn push_put(&self, key: Result<String>, change: Result<Change>) -> TransactionPut<'_> {
        let has_read = key.as_ref().is_ok_and(|key| self.value_read(key).is_some());
        let mut previous_expiry = Expiry::Keep;
        self.write(|writes| {
            let key = key.clone()?;
            let mut change = change?;
            previous_expiry = writes.expiry(&key);
            change.set_expiry(if has_read { previous_expiry } else { Expiry::Never });
            writes.push(key, change)
        });
        TransactionPut { tx: self, key: key.unwrap_or_default(), previous_expiry }
    }

    /// Makes the writes of [`Store::put`](crate::Store::put), for a row that it must read. The commit
    /// stores its revision in `revision`.
    pub(crate) fn put_over(
        &self,
        key: &str,
        update: Update,
        expiry: Expiry,
        revision: Arc<AtomicU64>,
    ) {
        let json = self.record_loss(update);
        self.snapshot.report_revision(revision);
        self.write(|writes| writes.push(key.to_owned(), Change::Put(json, expiry)));
    }

    /// Turns the merges into puts, and fails if this release must not drop what they or the updates drop.
    pub(super) async fn complete_puts(&self) -> Result<()> {
        let merges = self.writes.lock().take_merges();
        if !merges.is_empty() {
            let catalog = self.snapshot.catalog().await?;
            let complete = async |(key, rows, expiry): &(String, Vec<Arc<DetachedRow>>, Expiry)| {
                let is_covered =
                    |catalog| rows.last().is_some_and(|last| self.rely_on(catalog, key, &last.row));
                let update = match catalog.as_ref().is_some_and(is_covered) {
                    true => merge(key, None, &rows[rows.len() - 1..])?,
                    false => merge(key, self.snapshot.get(key).await?.map(|it| it.value), rows)?,
                };
                let json = self.record_loss(update);
                self.writes.lock().push(key.clone(), Change::Put(json, *expiry))
            };
            for merges in merges.chunks(CONCURRENT_READS_MAX) {
                try_join_all(Vec::from_iter(merges.iter().map(complete))).await?;
            }
        }
        if self.writes.lock().losses.is_empty() {
            return Ok(());
        }
        let later_releases = self.snapshot.later_releases().await?;
        later_releases.check(&self.writes.lock().losses)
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
