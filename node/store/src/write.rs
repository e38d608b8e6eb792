//! Writes of one key.

use std::borrow::Borrow;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use hearthdb_model::limits::TTL_MS_MAX;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::backend::{Condition, Expiry, Write, Written};
use crate::value::encode;
use crate::value::loss::DroppedFields;
use crate::value::update::EncodedRow;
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
    /// This replaces the whole row, except with [`Put::if_revision`]. To change a part of it, use
    /// [`Store::update`].
    ///
    /// Fails with [`Code::InvalidBody`] if the value would not read back, such as a NaN.
    pub fn put<T, K, V>(&self, key: impl Into<Key<T, K>>, value: &V) -> Put
    where
        T: Borrow<V> + Serialize + DeserializeOwned,
        V: Serialize + ?Sized,
    {
        let key = key.into().into_text();
        let entry = key.and_then(|key| Ok((key, EncodedRow::new::<T, V>(value)?)));
        Put { store: self.clone(), entry, expiry: Ok(Expiry::Never), only_if: Ok(None) }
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

/// A request from [`Store::put`]. It may have one condition. If that does not hold, it fails with an
/// error that [`is_conflict`](Error::is_conflict).
#[derive(Debug)]
#[must_use = "a request does nothing until it is awaited"]
pub struct Put {
    store: Store,
    entry: Result<(String, EncodedRow)>,
    expiry: Result<Expiry>,
    only_if: Result<Option<Condition>>,
}

impl Put {
    /// Makes the key expire after `ttl`, from 1 ms to 100 years.
    pub fn ttl(self, ttl: Duration) -> Self {
        let expiry = self.expiry.and_then(|earlier| match earlier {
            Expiry::Keep => Err(Error::exclusive("keep_ttl and ttl")),
            _ => ttl_ms(ttl).map(Expiry::TtlMs),
        });
        Self { expiry, ..self }
    }

    /// Keeps the time at which the key expires, if it has one.
    pub fn keep_ttl(self) -> Self {
        let expiry = self.expiry.and_then(|earlier| match earlier {
            Expiry::TtlMs(_) => Err(Error::exclusive("ttl and keep_ttl")),
            _ => Ok(Expiry::Keep),
        });
        Self { expiry, ..self }
    }

    /// Writes only if the key does not exist.
    #[deprecated(note = "use `Store::insert`, which fails with `Code::Duplicate`")]
    pub fn if_absent(self) -> Self {
        Self { only_if: sole_condition(self.only_if, Condition::Absent), ..self }
    }

    /// Writes only if the key exists.
    pub fn if_exists(self) -> Self {
        Self { only_if: sole_condition(self.only_if, Condition::Exists), ..self }
    }

    /// Writes only if the key exists and has this [`revision`](crate::Entry::revision).
    ///
    /// That proves a read, so the put is an [update](crate::Table#updates), which keeps the columns that
    /// the type does not know. It reads the row again for that. Unlike in a transaction, it still removes
    /// the TTL, unless you add [`Put::keep_ttl`].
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
            let type_name = row.type_name;
            let (value, lossy_column) = match only_if {
                Some(Condition::Revision(revision)) => {
                    let update = row.update(&self.store.read_revision(&key, revision).await?)?;
                    (update.json, update.lossy_column)
                }
                _ => (row.json, None),
            };
            let loss =
                lossy_column.map(|column| DroppedFields { key: key.clone(), column, type_name });
            let write = |key| Write::Put { key, value, expiry, only_if };
            let result = self.store.write_key((key, only_if), write).await;
            let is_refused =
                result.as_ref().is_err_and(|error| error.outcome() == Outcome::NotApplied);
            if let Some(loss) = loss.filter(|_| !is_refused) {
                loss.warn();
            }
            Ok(result?.revision)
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
