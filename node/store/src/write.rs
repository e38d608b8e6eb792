//! Writes of one key, transactions, and read-modify-write loops.

use std::borrow::Borrow;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use hearth_api::limits::{IDEMPOTENCY_KEY_BYTES_MAX, TTL_MS_MAX, TXN_OPS_MAX};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};

use crate::backend::{Condition, Expiry, Operation, Write, Written};
use crate::key::encode;
use crate::{Code, Entry, Error, Key, Outcome, Result, Store};

/// Time for which [`Store::update`] repeats after conflicts.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum pause between two attempts of an update.
const UPDATE_PAUSE_MAX: Duration = Duration::from_millis(200);
/// Maximum size of the keys and values of a transaction. In Base64, it fits into an HTTP request.
const TXN_BYTES_MAX: usize = 2 << 20;

impl Store {
    /// Sets a key to a value of up to 1.5 MiB of JSON, and removes any earlier TTL. The result is
    /// the revision of the write, a `u64`.
    pub fn put<T, V>(&self, key: impl Into<Key<T>>, value: &V) -> Put
    where
        T: Borrow<V>,
        V: Serialize + ?Sized,
    {
        let entry = key.into().into_text().and_then(|key| Ok((key, encode(value)?)));
        Put { store: self.clone(), entry, expiry: Ok(Expiry::Never), only_if: Ok(None), once: None }
    }

    /// Deletes a key. The result is whether it existed, a `bool`.
    pub fn delete<T>(&self, key: impl Into<Key<T>>) -> Delete {
        Delete { store: self.clone(), key: key.into().into_text(), only_if: Ok(None), once: None }
    }

    /// Adds to a counter atomically. A missing key counts as 0. The result is the sum, an `i64`.
    ///
    /// Fails with [`Code::NotAnInteger`] or [`Code::IntegerOverflow`].
    pub fn add(&self, key: impl Into<Key<i64>>, by: i64) -> Add {
        Add {
            store: self.clone(),
            key: key.into().into_text(),
            by,
            ttl: None,
            max: None,
            once: None,
        }
    }

    /// Replaces a value with the result of `change`, and returns the new entry. The key keeps its
    /// TTL.
    ///
    /// `change` receives the current value, if there is one, and can refuse by returning an error.
    /// If the key is written in the meantime, `change` is called again, so it must have no side
    /// effects. It is never called again after a write that may have been applied.
    ///
    /// Fails with [`Code::Overloaded`] after ten seconds of conflicts. For a counter, use
    /// [`Store::add`], which has none.
    pub async fn update<T>(
        &self,
        key: impl Into<Key<T>>,
        mut change: impl FnMut(Option<T>) -> Result<T>,
    ) -> Result<Entry<T>>
    where
        T: Serialize + DeserializeOwned + 'static,
    {
        let (key, started) = (key.into(), Instant::now());
        while started.elapsed() < UPDATE_TIMEOUT {
            let (old, only_if, expires_in) = match self.get(&key).await? {
                Some(it) => (Some(it.value), Condition::Revision(it.revision), it.expires_in),
                None => (None, Condition::Absent, None),
            };
            let value = change(old)?;
            let put = Put { only_if: Ok(Some(only_if)), ..self.put(&key, &value).keep_ttl() };
            match put.await {
                Ok(revision) => {
                    let name = key.as_str()[key.prefix_bytes..].to_owned();
                    return Ok(Entry { name, value, revision, expires_in });
                }
                // Random pauses that grow with the wait let the contenders take turns.
                Err(error) if error.is_conflict() => {
                    sleep(started.elapsed().min(UPDATE_PAUSE_MAX).mul_f64(rand::random())).await;
                }
                Err(error) => return Err(error),
            }
        }
        let detail =
            format!("other writers kept changing {key:?} for {UPDATE_TIMEOUT:?}. Retry later");
        Err(Error::new(Code::Overloaded, detail))
    }

    /// Applies all operations of `txn` atomically, and returns the revision of the store after that.
    ///
    /// If a condition does not hold, changes nothing and fails with an error that
    /// [`is_conflict`](Error::is_conflict).
    pub async fn commit(&self, txn: Txn) -> Result<u64> {
        let Txn { conditions, operations, error, once } = txn;
        if let Some(error) = error {
            return Err(error);
        }
        let size = |operation: &Operation| match operation {
            Operation::Put { key, value, .. } => key.len() + value.len(),
            Operation::Delete { key } | Operation::Add { key, .. } => key.len(),
        };
        let sizes = operations.iter().map(size).chain(conditions.iter().map(|(key, _)| key.len()));
        for (count, unit, max) in [
            (conditions.len(), "conditions", TXN_OPS_MAX),
            (operations.len(), "operations", TXN_OPS_MAX),
            (sizes.sum(), "bytes", TXN_BYTES_MAX),
        ] {
            if count > max {
                let detail = format!("the transaction has {count} {unit}; the limit is {max}");
                return Err(Error::new(Code::BodyTooLarge, detail));
            }
        }
        let write = Write::Txn { conditions, operations };
        match self.write(write, once).await? {
            Written { is_conflict: true, .. } => {
                let detail = "a condition of the transaction does not hold. Nothing was changed";
                Err(Error::new(Code::PreconditionFailed, detail))
            }
            written => Ok(written.revision),
        }
    }

    async fn write(&self, write: Write, idempotency_key: Option<String>) -> Result<Written> {
        if let Some(key) = &idempotency_key
            && !((1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&key.len())
                && key.bytes().all(|byte| byte.is_ascii_graphic()))
        {
            let detail = format!(
                "the idempotency key must be 1 to {IDEMPOTENCY_KEY_BYTES_MAX} visible ASCII \
                 characters, without spaces"
            );
            return Err(Error::new(Code::InvalidRequest, detail));
        }
        self.0.write(write, idempotency_key).await
    }

    /// Applies a write of `key`, whose condition must hold.
    async fn write_key(
        &self,
        (key, only_if): (String, Option<Condition>),
        write: impl FnOnce(String) -> Write,
        idempotency_key: Option<String>,
    ) -> Result<Written> {
        let condition = only_if.map(|condition| (key.clone(), condition));
        let written = self.write(write(key), idempotency_key).await?;
        let detail = match condition.filter(|_| written.is_conflict) {
            None => return Ok(written),
            Some((key, Condition::Absent)) => format!("{key:?} already exists"),
            Some((key, Condition::Exists)) => format!("{key:?} does not exist"),
            Some((key, Condition::Revision(it))) => format!("{key:?} does not have revision {it}"),
        };
        Err(Error::new(Code::PreconditionFailed, detail))
    }
}

/// Returns a TTL in milliseconds, rounded up.
fn ttl_ms(ttl: Duration) -> Result<u64> {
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

/// A request from [`Store::put`]. It may have one condition. If that does not hold, it fails with an
/// error that [`is_conflict`](Error::is_conflict).
#[derive(Debug)]
#[must_use = "a request does nothing until it is awaited"]
pub struct Put {
    store: Store,
    entry: Result<(String, Bytes)>,
    expiry: Result<Expiry>,
    only_if: Result<Option<Condition>>,
    once: Option<String>,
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
    pub fn if_absent(self) -> Self {
        Self { only_if: sole_condition(self.only_if, Condition::Absent), ..self }
    }

    /// Writes only if the key exists and has this [`Entry::revision`].
    pub fn if_revision(self, revision: u64) -> Self {
        Self { only_if: sole_condition(self.only_if, Condition::Revision(revision)), ..self }
    }

    /// Applies the write at most once, however often and on whichever nodes it is repeated with the
    /// same `idempotency_key`. A repetition returns the first result, even if that was a conflict.
    /// The write is also retried automatically if the leader fails before it responds.
    ///
    /// The key has 1 to 128 visible ASCII characters, and is remembered for `idempotency.window`,
    /// ten minutes by default. It identifies one write with exactly the same arguments, so these
    /// must not contain the time or a random number. Any other write with the same key fails with
    /// [`Code::IdempotencyKeyReused`]. Each principal has its own keys: each authenticated client,
    /// the public routes, and the jobs together with `Context::store`.
    ///
    /// The remote client generates a key for each write that has none.
    pub fn once(self, idempotency_key: impl Into<String>) -> Self {
        Self { once: Some(idempotency_key.into()), ..self }
    }
}

impl IntoFuture for Put {
    type Output = Result<u64>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let ((key, value), expiry, only_if) = (self.entry?, self.expiry?, self.only_if?);
            let write = |key| Write::Put { key, value, expiry, only_if };
            Ok(self.store.write_key((key, only_if), write, self.once).await?.revision)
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
    once: Option<String>,
}

impl Delete {
    /// See [`Put::if_revision`].
    pub fn if_revision(self, revision: u64) -> Self {
        Self { only_if: sole_condition(self.only_if, Condition::Revision(revision)), ..self }
    }

    /// See [`Put::once`].
    pub fn once(self, idempotency_key: impl Into<String>) -> Self {
        Self { once: Some(idempotency_key.into()), ..self }
    }
}

impl IntoFuture for Delete {
    type Output = Result<bool>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let only_if = self.only_if?;
            let write = |key| Write::Delete { key, only_if };
            Ok(self.store.write_key((self.key?, only_if), write, self.once).await?.is_deleted)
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
    once: Option<String>,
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

    /// See [`Put::once`].
    pub fn once(self, idempotency_key: impl Into<String>) -> Self {
        Self { once: Some(idempotency_key.into()), ..self }
    }
}

impl IntoFuture for Add {
    type Output = Result<i64>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let ttl = self.ttl.map(ttl_ms).transpose()?.map(Duration::from_millis);
            let add = Operation::Add { key: self.key?, by: self.by, ttl, max: self.max };
            let write = Write::Txn { conditions: Vec::new(), operations: vec![add] };
            self.store.write(write, self.once).await?.sum.ok_or_else(|| {
                Error::new(Code::Internal, "the store returned no sum")
                    .with_outcome(Outcome::Unknown, false)
            })
        })
    }
}

/// Conditions and writes of several keys, which [`Store::commit`] applies atomically.
///
/// To change keys according to their values, read them first, require their revisions with
/// [`Txn::if_revision`], and start again after a conflict:
///
/// ```
/// # use hearth_store::{Result, Store, Table, Txn};
/// const PENDING: Table<String> = Table::new("pending/");
/// const CLAIMED: Table<String> = Table::new("claimed/");
///
/// async fn claim(store: &Store, id: u64) -> Result<Option<String>> {
///     while let Some(job) = store.get(PENDING.key(id)).await? {
///         let txn = Txn::new()
///             .if_revision(PENDING.key(id), job.revision)
///             .delete(PENDING.key(id))
///             .put(CLAIMED.key(id), &job.value);
///         match store.commit(txn).await {
///             Err(error) if error.is_conflict() => {}
///             result => return result.map(|_| Some(job.value)),
///         }
///     }
///     Ok(None)
/// }
/// ```
///
/// The conditions are checked first. The operations then apply in order, and may repeat a key. A
/// conflict costs as much as a write, and does not say which condition failed.
///
/// A transaction has at most 128 conditions, 128 operations, and 2 MiB of keys and values.
#[derive(Debug, Clone, Default)]
#[must_use = "a transaction does nothing until it is committed"]
pub struct Txn {
    conditions: Vec<(String, Condition)>,
    operations: Vec<Operation>,
    /// The first invalid argument.
    error: Option<Error>,
    once: Option<String>,
}

impl Txn {
    /// Returns an empty transaction.
    pub fn new() -> Self {
        Self::default()
    }

    /// Requires that `key` does not exist.
    pub fn if_absent<T>(self, key: impl Into<Key<T>>) -> Self {
        self.require(key.into().into_text(), Condition::Absent)
    }

    /// Requires that `key` exists.
    pub fn if_exists<T>(self, key: impl Into<Key<T>>) -> Self {
        self.require(key.into().into_text(), Condition::Exists)
    }

    /// Requires that `key` exists and has this [`Entry::revision`].
    pub fn if_revision<T>(self, key: impl Into<Key<T>>, revision: u64) -> Self {
        self.require(key.into().into_text(), Condition::Revision(revision))
    }

    /// See [`Store::put`].
    pub fn put<T, V>(self, key: impl Into<Key<T>>, value: &V) -> Self
    where
        T: Borrow<V>,
        V: Serialize + ?Sized,
    {
        let put = |key| Ok(Operation::Put { key, value: encode(value)?, ttl: None });
        self.push(key.into().into_text().and_then(put))
    }

    /// Like [`Txn::put`], for a key that expires after `ttl`.
    pub fn put_with_ttl<T, V>(self, key: impl Into<Key<T>>, value: &V, ttl: Duration) -> Self
    where
        T: Borrow<V>,
        V: Serialize + ?Sized,
    {
        self.push(key.into().into_text().and_then(|key| {
            let ttl = Some(Duration::from_millis(ttl_ms(ttl)?));
            Ok(Operation::Put { key, value: encode(value)?, ttl })
        }))
    }

    /// See [`Store::delete`].
    pub fn delete<T>(self, key: impl Into<Key<T>>) -> Self {
        self.push(key.into().into_text().map(|key| Operation::Delete { key }))
    }

    /// See [`Store::add`].
    pub fn add(self, key: impl Into<Key<i64>>, by: i64) -> Self {
        self.push(key.into().into_text().map(|key| Operation::Add {
            key,
            by,
            ttl: None,
            max: None,
        }))
    }

    /// See [`Put::once`].
    pub fn once(self, idempotency_key: impl Into<String>) -> Self {
        Self { once: Some(idempotency_key.into()), ..self }
    }

    fn require(mut self, key: Result<String>, condition: Condition) -> Self {
        match key {
            Ok(key) => self.conditions.push((key, condition)),
            Err(error) => self.error = self.error.or(Some(error)),
        }
        self
    }

    fn push(mut self, operation: Result<Operation>) -> Self {
        match operation {
            Ok(operation) => self.operations.push(operation),
            Err(error) => self.error = self.error.or(Some(error)),
        }
        self
    }
}
