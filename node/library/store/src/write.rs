//! Writes of one key.

use std::borrow::Borrow;
use std::mem::discriminant;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use hearthdb_model::limits::TTL_MS_MAX;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::backend::{Condition, Expiry, Progress, Write, Written};
use crate::value::encode;
use crate::value::loss::DroppedFields;
use crate::value::update::{DetachedRow, EncodedRow, merge};
use crate::{Code, Error, Key, Outcome, Result, Store};

impl Store {
    /// Adds a row, like `INSERT` in SQL. The result is the revision of the write, a `u64`.
    ///
    /// Fails with [`Code::Duplicate`] if the key exists, and [`Error::key`] then returns it. The other
    /// errors are those of [`Store::put`].
    pub fn insert<T, K, V>(&self, key: impl Into<Key<T, K>>, value: &V) -> Insert
    where
        T: Borrow<V> + DeserializeOwned,
        V: Serialize + ?Sized,
    {
        let entry = key.into().into_text().and_then(|key| Ok((key, encode::<T, V>(value)?)));
        Insert { store: self.clone(), entry, ttl: None }
    }

    /// Sets a key to a value of up to 1.5 MiB of JSON, and removes any earlier TTL. The result is
    /// the revision of the write, a `u64`.
    ///
    /// It keeps the columns that `T` does not know: see [`Table`](crate::Table#updates). To change a row
    /// that you have read, use [`Store::update`] or [`Put::if_revision`].
    ///
    /// Fails with [`Code::InvalidBody`] if the value would not read back, such as a NaN.
    pub fn put<T, K, V>(&self, key: impl Into<Key<T, K>>, value: &V) -> Put
    where
        T: Borrow<V> + Serialize + DeserializeOwned,
        V: Serialize + ?Sized,
    {
        let row = EncodedRow::new::<T, V>(value).map(|row| Row::Merged(row.detach(value).into()));
        Put::new(self, key.into().into_text(), row)
    }

    /// Like [`Store::put`], but stores exactly `value`. Use it to remove a column or a nested field once
    /// no running release of the application needs it.
    pub fn replace<T, K, V>(&self, key: impl Into<Key<T, K>>, value: &V) -> Put
    where
        T: Borrow<V> + DeserializeOwned,
        V: Serialize + ?Sized,
    {
        Put::new(self, key.into().into_text(), encode::<T, V>(value).map(Row::Exact))
    }

    /// Deletes a key. The result is whether it existed, a `bool`.
    pub fn delete<T, K>(&self, key: impl Into<Key<T, K>>) -> Delete {
        Delete { store: self.clone(), key: key.into().into_text(), only_if: Ok(None) }
    }

    /// Adds to a counter atomically. A missing key counts as 0. The result is the sum, an `i64`.
    ///
    /// Fails with [`Code::NotAnInteger`] or [`Code::IntegerOverflow`].
    pub fn add<K>(&self, key: impl Into<Key<i64, K>>, by: i64) -> Add {
        Add { store: self.clone(), key: key.into().into_text(), by, ttl: None, max: None }
    }

    async fn write(&self, write: Write) -> Result<Written> {
        self.backend()?.write(write).await
    }

    /// Applies a write of `key`, whose condition must hold.
    async fn write_key(
        &self,
        (key, only_if): (String, Option<Condition>),
        write: impl FnOnce(String) -> Write,
    ) -> Result<Written> {
        let condition = only_if.map(|condition| (key.clone(), condition));
        let written = self.write(write(key)).await?;
        match condition.filter(|_| written.is_conflict) {
            None => Ok(written),
            Some((key, condition)) => Err(conflict(&key, condition)),
        }
    }

    /// Stores exactly `value`, and returns the revision.
    async fn put_json(
        &self,
        key: String,
        value: Bytes,
        expiry: Expiry,
        only_if: Option<Condition>,
    ) -> Result<u64> {
        let write = |key| Write::Put { key, value, expiry, only_if };
        Ok(self.write_key((key, only_if), write).await?.revision)
    }

    /// Puts `row` over the value that `key` has at `revision`.
    async fn put_over_revision(
        &self,
        key: String,
        row: Arc<DetachedRow>,
        expiry: Expiry,
        revision: u64,
    ) -> Result<u64> {
        let update = merge(&key, Some(self.read_revision(&key, revision).await?), &[row])?;
        if !update.losses.is_empty() {
            self.backend()?.later_releases().await?.check(&update.losses)?;
        }
        let only_if = Some(Condition::Revision(revision));
        let result = self.put_json(key, update.json, expiry, only_if).await;
        let is_refused = result.as_ref().is_err_and(|error| error.outcome() == Outcome::NotApplied);
        if !is_refused {
            update.losses.into_iter().for_each(DroppedFields::warn);
        }
        result
    }

    /// Puts `row` over any value. It reads that only if the catalog shows that it must.
    async fn put_over_any(
        &self,
        key: String,
        row: Arc<DetachedRow>,
        expiry: Expiry,
        must_exist: bool,
    ) -> Result<u64> {
        let catalog = self.backend()?.catalog().await?;
        if let Some(catalog) = catalog.filter(|catalog| catalog.is_covered_by(&key, &row.row)) {
            let value = row.row.json.clone();
            let write = Write::Overwrite { key: key.clone(), value, expiry, must_exist, catalog };
            let written = self.write(write).await?;
            if !written.is_conflict {
                return Ok(written.revision);
            }
        }
        let revision = Arc::new(AtomicU64::new(0));
        let reported = Arc::clone(&revision);
        let progress = Progress { key: Some(key.clone()), ..Progress::start() };
        let transaction = self.run(progress, async move |tx| {
            let stored = tx.get_json(&key).await?;
            if must_exist && stored.is_none() {
                return Err(conflict(&key, Condition::Exists));
            }
            tx.put_over(&key, merge(&key, stored, &[row])?, expiry, reported);
            Ok(())
        });
        // Boxed, so that it does not enlarge the future of every put.
        Box::pin(transaction).await?;
        Ok(revision.load(Ordering::Relaxed))
    }

    /// Returns the JSON that `key` has at `revision`. Fails with a conflict if it has another.
    async fn read_revision(&self, key: &str, revision: u64) -> Result<Bytes> {
        let backend = self.backend()?;
        // The node's own copy needs no round trip, and the write finds out if it is stale. Any error
        // that matters recurs below.
        if let Ok(Some(entry)) = backend.get(key.to_owned(), true).await
            && entry.revision == revision
        {
            return Ok(entry.value);
        }
        match Arc::clone(backend).current().get(key.to_owned(), false).await? {
            Some(entry) if entry.revision == revision => Ok(entry.value),
            _ => Err(conflict(key, Condition::Revision(revision))),
        }
    }
}

fn conflict(key: &str, condition: Condition) -> Error {
    let detail = match condition {
        Condition::Absent => format!("{key:?} already exists"),
        Condition::Exists => format!("{key:?} does not exist"),
        Condition::Revision(revision) => format!("{key:?} does not have revision {revision}"),
    };
    Error::new(Code::PreconditionFailed, detail).private()
}

/// Returns a TTL in milliseconds, rounded up.
pub(crate) fn ttl_ms(ttl: Duration) -> Result<u64> {
    let ms = u64::try_from(ttl.as_nanos().div_ceil(1_000_000)).ok();
    ms.filter(|ms| (1..=TTL_MS_MAX).contains(ms)).ok_or_else(|| {
        let detail = format!("ttl: {ttl:?} is not between 1 ms and 100 years");
        Error::new(Code::InvalidParameter, detail)
    })
}

/// Returns `condition`, unless the request already has another.
fn sole_condition(
    earlier: Result<Option<Condition>>,
    condition: Condition,
) -> Result<Option<Condition>> {
    match earlier? {
        Some(earlier) if earlier != condition => Err(Error::exclusive("two conditions")),
        _ => Ok(Some(condition)),
    }
}

/// A request from [`Store::insert`].
#[derive(Debug)]
#[must_use = "a request does nothing until it is awaited"]
pub struct Insert {
    store: Store,
    entry: Result<(String, Bytes)>,
    ttl: Option<Duration>,
}

impl Insert {
    /// Makes the key expire after `ttl`, from 1 ms to 100 years.
    pub fn ttl(self, ttl: Duration) -> Self {
        Self { ttl: Some(ttl), ..self }
    }
}

impl IntoFuture for Insert {
    type Output = Result<u64>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let (key, value) = self.entry?;
            let expiry = self.ttl.map(ttl_ms).transpose()?.map_or(Expiry::Never, Expiry::TtlMs);
            let only_if = Some(Condition::Absent);
            let write = Write::Put { key: key.clone(), value, expiry, only_if };
            let written = self.store.write(write).await?;
            if written.is_conflict { Err(Error::duplicate_key(&key)) } else { Ok(written.revision) }
        })
    }
}

/// A request from [`Store::put`] or [`Store::replace`]. It may have one condition. If that does not hold, it
/// fails with an error that [`is_conflict`](Error::is_conflict).
#[derive(Debug)]
#[must_use = "a request does nothing until it is awaited"]
pub struct Put {
    store: Store,
    entry: Result<(String, Row)>,
    expiry: Result<Option<Expiry>>,
    only_if: Result<Option<Condition>>,
}

#[derive(Debug)]
enum Row {
    Merged(Arc<DetachedRow>),
    Exact(Bytes),
}

impl Put {
    fn new(store: &Store, key: Result<String>, row: Result<Row>) -> Self {
        let entry = key.and_then(|key| Ok((key, row?)));
        Self { store: store.clone(), entry, expiry: Ok(None), only_if: Ok(None) }
    }

    /// Makes the key expire after `ttl`, from 1 ms to 100 years.
    pub fn ttl(self, ttl: Duration) -> Self {
        self.with_expiry(ttl_ms(ttl).map(Expiry::TtlMs))
    }

    /// Keeps the time at which the key expires, even without [`Put::if_revision`].
    pub fn keep_ttl(self) -> Self {
        self.with_expiry(Ok(Expiry::Keep))
    }

    /// Removes the key's TTL, even with [`Put::if_revision`].
    pub fn no_ttl(self) -> Self {
        self.with_expiry(Ok(Expiry::Never))
    }

    fn with_expiry(self, new: Result<Expiry>) -> Self {
        let expiry = self.expiry.and_then(|earlier| match (earlier, new?) {
            (Some(earlier), new) if discriminant(&earlier) != discriminant(&new) => {
                Err(Error::exclusive("ttl, keep_ttl and no_ttl"))
            }
            (_, new) => Ok(Some(new)),
        });
        Self { expiry, ..self }
    }

    /// Writes only if the key exists.
    pub fn if_exists(self) -> Self {
        Self { only_if: sole_condition(self.only_if, Condition::Exists), ..self }
    }

    /// Writes only if the key exists and has this [`revision`](crate::Entry::revision).
    ///
    /// That proves a read, so the put is an [update](crate::Table#updates), which also keeps the TTL.
    pub fn if_revision(self, revision: u64) -> Self {
        Self { only_if: sole_condition(self.only_if, Condition::Revision(revision)), ..self }
    }
}

impl IntoFuture for Put {
    type Output = Result<u64>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let ((key, row), expiry, only_if) = (self.entry?, self.expiry?, self.only_if?);
            let is_update = matches!(only_if, Some(Condition::Revision(_)));
            let expiry = expiry.unwrap_or(if is_update { Expiry::Keep } else { Expiry::Never });
            let store = self.store;
            match (row, only_if) {
                (Row::Exact(json), _) => store.put_json(key, json, expiry, only_if).await,
                (Row::Merged(row), Some(Condition::Revision(revision))) => {
                    store.put_over_revision(key, row, expiry, revision).await
                }
                (Row::Merged(row), None | Some(Condition::Exists))
                    if row.row.may_keep_fields(&key) =>
                {
                    store.put_over_any(key, row, expiry, only_if.is_some()).await
                }
                (Row::Merged(row), _) => {
                    store.put_json(key, row.row.json.clone(), expiry, only_if).await
                }
            }
        })
    }
}

/// A request from [`Store::delete`].
#[derive(Debug)]
#[must_use = "a request does nothing until it is awaited"]
pub struct Delete {
    store: Store,
    key: Result<String>,
    only_if: Result<Option<Condition>>,
}

impl Delete {
    /// Deletes only if the key exists and has this [`revision`](crate::Entry::revision).
    pub fn if_revision(self, revision: u64) -> Self {
        Self { only_if: sole_condition(self.only_if, Condition::Revision(revision)), ..self }
    }
}

impl IntoFuture for Delete {
    type Output = Result<bool>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let only_if = self.only_if?;
            let write = |key| Write::Delete { key, only_if };
            Ok(self.store.write_key((self.key?, only_if), write).await?.is_deleted)
        })
    }
}

/// A request from [`Store::add`].
#[derive(Debug)]
#[must_use = "a request does nothing until it is awaited"]
pub struct Add {
    store: Store,
    key: Result<String>,
    by: i64,
    ttl: Option<Duration>,
    max: Option<i64>,
}

impl Add {
    /// Makes the counter expire after `ttl`, if this call creates it. An existing counter keeps its
    /// TTL, so the sum counts the events of a fixed window, as a rate limit needs.
    pub fn ttl(self, ttl: Duration) -> Self {
        Self { ttl: Some(ttl), ..self }
    }

    /// Fails with [`Code::OutOfBounds`], and changes nothing, if an increment would exceed `max`.
    pub fn max(self, max: i64) -> Self {
        Self { max: Some(max), ..self }
    }
}

impl IntoFuture for Add {
    type Output = Result<i64>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let ttl_ms = self.ttl.map(ttl_ms).transpose()?;
            let write = Write::Add { key: self.key?, by: self.by, ttl_ms, max: self.max };
            self.store.write(write).await?.sum.ok_or_else(|| {
                Error::new(Code::Internal, "the store returned no sum")
                    .with_outcome(Outcome::Unknown, false)
            })
        })
    }
}
