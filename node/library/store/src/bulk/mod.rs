//! Changes of any number of rows. An interruption must not lead to a row being changed twice.
//!
//! | The call | Commits | A repetition is safe because |
//! |---|---|---|
//! | Has a name in a [`job`] | its position or its completion with each transaction | it continues there |
//! | Has `each_attempt` in a job | atomically, or in pages | the application says so |
//! | Fits in one transaction, outside a job | atomically | all rows were changed, or none |
//! | Is any other | atomically, or in pages | each transaction has passed a second run of the closure |

mod change;
pub(crate) mod job;
pub(crate) mod pages;
mod record;

use std::fmt::Display;
use std::marker::PhantomData;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::bulk::change::{BulkChange, BulkPage, Kind, PageError, Target, Visited};
use crate::bulk::job::Retry;
use crate::name::{decode_name, key_text};
use crate::value::canonical;
use crate::{Code, Error, Key, List, Name, Result, Store, Table, ToName, Transaction};

impl<T, K: Name, O> List<T, K, Store, O> {
    /// Passes each row to `change`, and stores it if it has changed. Returns the number of rows that it
    /// has visited. This is `UPDATE … WHERE`, for any number of rows.
    ///
    /// ```
    /// # use hearth::{Index, Result, Store, Table};
    /// # #[derive(serde::Serialize, serde::Deserialize)]
    /// # struct Message { user: u64, is_read: bool }
    /// const MESSAGES: Table<Message, u64> = Table::new("messages/");
    /// const BY_USER: Index<Message, u64, (u64, bool)> = MESSAGES.index(&["user", "is_read"]);
    ///
    /// async fn mark_read(store: &Store, user: u64) -> Result<u64> {
    ///     store.list(BY_USER.equal((user, false))).for_each(async |_tx, _id, message| {
    ///         message.is_read = true;
    ///         Ok(())
    ///     }).await
    /// }
    /// ```
    ///
    /// It visits the keys that are in the list at its start, each once, and holds those keys in memory. It
    /// reads each row again in a [transaction](Store::transact), and skips one that has left the range.
    /// `change` may read and write other rows through that transaction. It may run several times for a row, so
    /// it must have no other effect.
    ///
    /// If the change fits the limits of one transaction, it is atomic. A larger one commits pages of up to 50
    /// rows, which give way to other writes, or of up to 1,000 while the cluster is idle. It must then be *safe
    /// to repeat*: each changed row has left the list, or a second run of `change` alters nothing. A page is
    /// checked for that before it commits.
    ///
    /// A job may run again, so its call says what happens then, with [`List::once`] or [`List::each_attempt`]. A
    /// call with neither starts again. Whatever its size, it must be safe to repeat, have no `offset` or
    /// `limit`, and be in an attempt that does not use `once`.
    ///
    /// # Errors
    /// The first error of `change` or of a transaction ends it. [`Error::rows_done`] has the number of
    /// rows that were committed before. Besides:
    /// - [`Code::InvalidBody`] if it breaks one of those rules.
    /// - [`Code::LockLost`] if the attempt of its job has ended.
    /// - [`Code::ResultTooLarge`], before any change, if even the differences between the keys do not fit in
    ///   the node's memory.
    pub fn for_each<F>(self, change: F) -> impl Future<Output = Result<u64>>
    where
        T: Serialize + DeserializeOwned,
        F: AsyncFnOnce(&Transaction, K, &mut T) -> Result<()> + Clone,
    {
        for_each::<T, K, F>(self.into_target(), change)
    }

    /// Deletes the rows, and returns their number. This is `DELETE … WHERE`, for any number of rows.
    ///
    /// It follows the rules of [`List::for_each`]: it is atomic if it fits in one transaction,
    /// and it leaves the rows that were added after its start. It decodes no row, and beside requests, its
    /// pages have up to 500 rows.
    pub fn delete(self) -> impl Future<Output = Result<u64>> {
        delete(self.into_target())
    }

    /// Selects the rows of this list that have one of `names`, to change or delete them. This is
    /// `WHERE id = ANY($1)`. It reads no other row, and visits each once, in the order of the names.
    ///
    /// ```
    /// # use hearth::{Index, Result, Store, Table};
    /// # #[derive(serde::Serialize, serde::Deserialize)]
    /// # struct Message { user: u64, is_read: bool }
    /// const MESSAGES: Table<Message, u64> = Table::new("messages/");
    /// const BY_USER: Index<Message, u64, u64> = MESSAGES.index(&["user"]);
    ///
    /// // It skips the messages of other users.
    /// async fn discard(store: &Store, user: u64, ids: &[u64]) -> Result<u64> {
    ///     store.list(BY_USER.equal(user)).among(ids).delete().await
    /// }
    /// ```
    ///
    /// The call fails with [`Code::InvalidParameter`] if the list has an `offset` or a `limit`.
    pub fn among(self, names: impl IntoIterator<Item: ToName<K>>) -> Among<T, K> {
        let keys = names.into_iter().map(|name| key_text(&self.table_prefix, &name));
        let keys = keys.map(|key| whole_key::<()>(&key).into_text()).collect::<Result<_>>();
        let target = self.into_target().and_then(|target| target.among(keys?));
        Among { target, types: PhantomData }
    }

    /// Names a job's `for_each` or `delete`, which then changes each row once over all attempts of that job.
    ///
    /// ```
    /// # use hearth::{Job, Result, Table};
    /// const BALANCES: Table<i64, u64> = Table::new("balances/");
    ///
    /// async fn pay_bonus(job: Job, bonus: i64) -> Result<()> {
    ///     job.store().list(BALANCES).once("bonus").for_each(async |_tx, _user, cents| {
    ///         *cents += bonus;
    ///         Ok(())
    ///     }).await?;
    ///     Ok(())
    /// }
    /// ```
    ///
    /// Each commit records how far the call has got. In the next attempt, the call with this name continues
    /// there, in the order of the keys, or only returns its number again if it has finished.
    ///
    /// A name has 1 to 1,024 bytes, and a job may have any number of them. The call fails with
    /// [`Code::InvalidBody`] outside a job, if this attempt has used the name or has made a call with neither
    /// `once` nor [`each_attempt`](List::each_attempt), or if an earlier attempt gave the name to another list.
    pub fn once(self, name: impl Display) -> JobStep<T, K> {
        JobStep::new(self.into_target(), Retry::Once(name.to_string()))
    }

    /// Says that a job's `for_each` or `delete` starts again in each attempt, like the job's other code. It need
    /// not be safe to repeat. Outside a job, this has no effect.
    pub fn each_attempt(self) -> JobStep<T, K> {
        JobStep::new(self.into_target(), Retry::EachAttempt)
    }

    fn into_target(mut self) -> Result<Target> {
        Ok(Target {
            request: self.take_request()?,
            store: self.source,
            limit: self.limit,
            prefix_bytes: self.table_prefix.len(),
            keys: None,
            retry: Retry::Unstated,
        })
    }
}

/// The rows that [`List::among`] has selected.
#[derive(Debug)]
#[must_use = "call `for_each` or `delete`"]
pub struct Among<T, K = String> {
    target: Result<Target>,
    types: PhantomData<fn() -> (T, K)>,
}

impl<T, K: Name> Among<T, K> {
    /// See [`List::for_each`].
    pub fn for_each<F>(self, change: F) -> impl Future<Output = Result<u64>>
    where
        T: Serialize + DeserializeOwned,
        F: AsyncFnOnce(&Transaction, K, &mut T) -> Result<()> + Clone,
    {
        for_each::<T, K, F>(self.target, change)
    }

    /// See [`List::delete`].
    pub fn delete(self) -> impl Future<Output = Result<u64>> {
        delete(self.target)
    }

    /// See [`List::once`].
    pub fn once(self, name: impl Display) -> JobStep<T, K> {
        JobStep::new(self.target, Retry::Once(name.to_string()))
    }

    /// See [`List::each_attempt`].
    pub fn each_attempt(self) -> JobStep<T, K> {
        JobStep::new(self.target, Retry::EachAttempt)
    }
}

/// The rows of a job's call, from [`List::once`] or [`List::each_attempt`].
#[derive(Debug)]
#[must_use = "call `for_each` or `delete`"]
pub struct JobStep<T, K = String> {
    target: Result<Target>,
    types: PhantomData<fn() -> (T, K)>,
}

impl<T, K: Name> JobStep<T, K> {
    fn new(target: Result<Target>, retry: Retry) -> Self {
        Self { target: target.map(|target| Target { retry, ..target }), types: PhantomData }
    }

    /// See [`List::for_each`].
    pub fn for_each<F>(self, change: F) -> impl Future<Output = Result<u64>>
    where
        T: Serialize + DeserializeOwned,
        F: AsyncFnOnce(&Transaction, K, &mut T) -> Result<()> + Clone,
    {
        for_each::<T, K, F>(self.target, change)
    }

    /// See [`List::delete`].
    pub fn delete(self) -> impl Future<Output = Result<u64>> {
        delete(self.target)
    }
}

async fn for_each<T, K, F>(target: Result<Target>, change: F) -> Result<u64>
where
    T: Serialize + DeserializeOwned,
    K: Name,
    F: AsyncFnOnce(&Transaction, K, &mut T) -> Result<()> + Clone,
{
    let mut bulk = BulkChange::begin(target?, Kind::ForEach).await?;
    while let Some(page) = bulk.next_page().await? {
        let change = change.clone();
        let result = bulk
            .store
            .run(page.progress(), async move |tx| change_page::<T, K, F>(tx, &page, change).await);
        let result = result.await;
        bulk.record(result)?;
    }
    Ok(bulk.finish())
}

async fn change_page<T, K, F>(
    tx: &Transaction,
    page: &BulkPage,
    change: F,
) -> Result<Visited, PageError>
where
    T: Serialize + DeserializeOwned,
    K: Name,
    F: AsyncFnOnce(&Transaction, K, &mut T) -> Result<()> + Clone,
{
    let started_s = wall_clock_s();
    let first_run = run_once::<T, K, F>(tx, page, change.clone()).await;
    let (visited, written) = first_run.map_err(PageError::Rows)?;
    let Some(reason) = page.reason_to_check().filter(|_| !written.is_empty()) else {
        return Ok(visited);
    };
    if page.is_first_check {
        // A closure that stores milliseconds fails here, and not on whichever page sees them change.
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    let trial = tx.begin_trial().map_err(PageError::Rows)?;
    let changed_row = run_again::<T, K, F>(tx, page, written, change).await;
    let other_effect = tx.end_trial(trial).await;
    let changed_row = changed_row.map_err(PageError::Rows)?;
    match changed_row.or(other_effect.map_err(PageError::Rows)?) {
        None => Ok(Visited { is_checked: true, ..visited }),
        Some(effect) if wall_clock_s() == started_s => {
            Err(PageError::Rows(not_repeatable(&effect, reason)))
        }
        Some(effect) => Err(PageError::ClockTick(not_repeatable(&effect, reason))),
    }
}

fn wall_clock_s() -> u64 {
    UNIX_EPOCH.elapsed().map_or(0, |time| time.as_secs())
}

/// Runs `change` for the rows of `page`, and records that. Also returns the positions at which it has written.
async fn run_once<T, K, F>(
    tx: &Transaction,
    page: &BulkPage,
    change: F,
) -> Result<(Visited, Vec<usize>)>
where
    T: Serialize + DeserializeOwned,
    K: Name,
    F: AsyncFnOnce(&Transaction, K, &mut T) -> Result<()> + Clone,
{
    let claim = page.read_claim(tx).await?;
    let mut rows = 0;
    let mut written = Vec::new();
    let mut cursor = page.cursor(tx);
    while cursor.next_key().await?.is_some() {
        let position = cursor.visited() - 1;
        let Some(key) = page.key_in_range(tx, position).await? else { continue };
        let Some(mut row) = RowUpdate::<T>::read(tx, key).await? else { continue };
        let old_write_count = tx.write_count()?;
        change.clone()(tx, decode_name(key, page.prefix_bytes)?, &mut row.value).await?;
        row.write(tx).await?;
        if tx.write_count()? != old_write_count {
            written.push(position);
        }
        rows += 1;
    }
    let visited = Visited { keys: cursor.visited(), rows, is_checked: false };
    page.record(tx, claim, visited).await?;
    Ok((visited, written))
}

/// Runs `change` for the rows at `positions` that are still in the list. Describes the first that it changes.
async fn run_again<T, K, F>(
    tx: &Transaction,
    page: &BulkPage,
    positions: Vec<usize>,
    change: F,
) -> Result<Option<String>>
where
    T: Serialize + DeserializeOwned,
    K: Name,
    F: AsyncFnOnce(&Transaction, K, &mut T) -> Result<()> + Clone,
{
    for position in positions {
        let Some(key) = page.key_in_range(tx, position).await? else { continue };
        let Some(mut row) = RowUpdate::<T>::read(tx, key).await? else { continue };
        let result = change.clone()(tx, decode_name(key, page.prefix_bytes)?, &mut row.value).await;
        if row.is_changed() {
            return Ok(Some(format!("change {key:?} again")));
        }
        match result.and_then(|()| tx.write_count()) {
            Ok(_) => {}
            // An insert ends a second call here, before that has changed this row or a later one. A job's
            // next attempt would never get further.
            Err(error) if error.code() == Code::Duplicate && !page.is_in_job() => break,
            Err(error) if error.is_retryable() || change::is_limit(&error) => return Err(error),
            Err(error) => return Ok(Some(format!("fail at {key:?} ({error})"))),
        }
    }
    Ok(None)
}

fn not_repeatable(effect: &str, reason: &str) -> Error {
    let detail = format!(
        "for_each: this change is not safe to repeat, because a second call would {effect}. {reason}"
    );
    Error::new(Code::InvalidBody, detail).misuse()
}

async fn delete(target: Result<Target>) -> Result<u64> {
    let mut bulk = BulkChange::begin(target?, Kind::Delete).await?;
    while let Some(page) = bulk.next_page().await? {
        let result = bulk.store.run(page.progress(), async move |tx| {
            delete_page(tx, &page).await.map_err(PageError::Rows)
        });
        let result = result.await;
        bulk.record(result)?;
    }
    Ok(bulk.finish())
}

async fn delete_page(tx: &Transaction, page: &BulkPage) -> Result<Visited> {
    let claim = page.read_claim(tx).await?;
    let mut rows = 0;
    let mut cursor = page.cursor(tx);
    while cursor.next_key().await?.is_some() {
        let Some(key) = page.key_in_range(tx, cursor.visited() - 1).await? else { continue };
        tx.delete(whole_key::<()>(key));
        rows += 1;
    }
    let visited = Visited { keys: cursor.visited(), rows, is_checked: false };
    page.record(tx, claim, visited).await?;
    Ok(visited)
}

/// A row that was read so that a closure can change it.
pub(crate) struct RowUpdate<T> {
    pub(crate) value: T,
    key: Key<T>,
    /// The JSON in the store, and that of `value`, before the change.
    stored: Option<Bytes>,
    encoded: Option<String>,
}

impl<T: Serialize + DeserializeOwned> RowUpdate<T> {
    pub(crate) async fn read(tx: &Transaction, key: &str) -> Result<Option<Self>> {
        let Some(value) = tx.get(whole_key::<T>(key)).await? else { return Ok(None) };
        let encoded = to_json(&value);
        Ok(Some(Self { value, key: whole_key(key), stored: tx.get_json(key).await?, encoded }))
    }

    fn is_changed(&self) -> bool {
        to_json(&self.value) != self.encoded
    }

    /// Puts the row if it has changed. Takes `&mut self`, so that `T` need not be `Sync`.
    pub(crate) async fn write(&mut self, tx: &Transaction) -> Result<()> {
        if !self.is_changed() {
            return Ok(());
        }
        if tx.get_json(self.key.as_str()).await? != self.stored {
            let detail = "the closure changed its row, and also wrote or deleted it through `tx`. Do \
                only one of these";
            return Err(Error::new(Code::InvalidBody, detail).misuse());
        }
        tx.put(&self.key, &self.value);
        Ok(())
    }
}

fn whole_key<T>(key: &str) -> Key<T> {
    Table::<T>::new("").key(key)
}

/// Returns `None` for a row that cannot be encoded. A put reports the reason.
fn to_json<T: Serialize>(row: &T) -> Option<String> {
    canonical::encode(row).ok().map(|encoded| encoded.json)
}
