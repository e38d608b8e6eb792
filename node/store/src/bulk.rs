//! Changes of any number of rows, in one transaction for each page.

use std::sync::Arc;

use bytes::Bytes;
use hearthdb_model::index::IndexDefinition;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::backend::{KeyRange, PageRequest, Progress, Projection};
use crate::name::decode_name;
use crate::packed_keys::PackedKeys;
use crate::transaction::index_scan::index_position;
use crate::value::canonical;
use crate::{Code, Error, Key, List, Name, Outcome, Result, Store, Table, Transaction};

/// Maximum number of rows in a page that runs a closure. With twice as many, the p99 of other
/// requests' reads more than doubles.
pub const PAGE_ROWS_MAX: usize = 50;
/// Maximum number of rows in a page that only deletes.
const DELETED_ROWS_MAX: usize = 500;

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
    /// reads each row again in a [transaction](Store::transact) with up to 50 rows, and skips one that has
    /// left the range. `change` may read and write other rows through that transaction. It may run several
    /// times for a row, so it must have no other effect. The transactions shrink to fit their limits, and give
    /// way to other writes.
    ///
    /// **It is not atomic, and a second call starts over.** It also stops if it is dropped, as a handler is
    /// when its client disconnects. To be sure that it finishes, call it from a job, with a change that is
    /// safe to repeat.
    ///
    /// # Errors
    /// The first error of `change` or of a transaction ends it. [`Error::rows_done`] has the number of
    /// rows that were committed before. It fails with [`Code::ResultTooLarge`], before any change, if even the
    /// differences between the keys do not fit in the node's memory.
    pub async fn for_each<F>(self, change: F) -> Result<u64>
    where
        T: Serialize + DeserializeOwned,
        F: AsyncFnOnce(&Transaction, K, &mut T) -> Result<()> + Clone,
    {
        let prefix_bytes = self.table_prefix.len();
        let mut bulk = self.begin(PAGE_ROWS_MAX).await?;
        while let Some(page) = bulk.next_page().await? {
            let change = change.clone();
            let result = bulk.store.transact_page(async move |tx| {
                let mut rows = 0;
                for position in 0..page.keys.len() {
                    let Some(key) = page.key_in_range(tx, position).await? else { continue };
                    let Some(mut row) = RowUpdate::<T>::read(tx, key).await? else { continue };
                    change.clone()(tx, decode_name(key, prefix_bytes)?, &mut row.value).await?;
                    row.write(tx).await?;
                    rows += 1;
                }
                Ok(rows)
            });
            let result = result.await;
            bulk.record(result)?;
        }
        Ok(bulk.rows_done)
    }

    /// Deletes the rows, and returns their number. This is `DELETE … WHERE`, for any number of rows.
    ///
    /// It follows the rules of [`List::for_each`], so **it is not atomic**, and leaves the rows that were
    /// added after its start. It decodes no row.
    pub async fn delete(self) -> Result<u64> {
        let mut bulk = self.begin(DELETED_ROWS_MAX).await?;
        while let Some(page) = bulk.next_page().await? {
            let result = bulk.store.transact_page(async move |tx| {
                let mut rows = 0;
                for position in 0..page.keys.len() {
                    let Some(key) = page.key_in_range(tx, position).await? else { continue };
                    tx.delete(whole_key::<()>(key));
                    rows += 1;
                }
                Ok(rows)
            });
            let result = result.await;
            bulk.record(result)?;
        }
        Ok(bulk.rows_done)
    }

    /// Reads the keys of the list. An index has no history, and the change itself may compact that of a table,
    /// so they cannot be read page by page later.
    async fn begin(self, page_rows_max: usize) -> Result<BulkChange> {
        let request =
            PageRequest { projection: Projection::Keys, is_local: false, ..self.request? };
        let range = request.remaining_range();
        let index = range.definition()?;
        let limit = self.limit;
        let store = self.source.current();
        let keys = store.read_snapshot(async move |tx| tx.scan_keys(request, limit).await).await?;
        let pages = Pages::new(Vec::new(), page_rows_max);
        Ok(BulkChange { store, filter: Arc::new((range, index)), keys, pages, rows_done: 0 })
    }
}

impl Store {
    /// Like [`Store::transact`], for one of a [`Pages`]. It gives way to ordinary writes.
    #[doc(hidden)]
    pub async fn transact_page<R, E, F>(&self, body: F) -> Result<R, E>
    where
        F: AsyncFnOnce(&Transaction) -> Result<R, E> + Clone,
        E: From<Error>,
    {
        self.run(Progress { is_bulk: true, ..Progress::start() }, body).await
    }
}

/// Divides keys into pages. A page that fails shrinks to a tenth, and the size doubles again after each.
#[derive(Debug)]
pub struct Pages {
    keys: Vec<String>,
    start: usize,
    rows: usize,
    rows_max: usize,
}

impl Pages {
    /// Begins with a page of `rows_max` keys.
    pub fn new(keys: Vec<String>, rows_max: usize) -> Self {
        Self { keys, start: 0, rows: rows_max, rows_max }
    }

    /// Returns the current page, or `None` after the last.
    pub fn current(&self) -> Option<&[String]> {
        self.keys[self.start..].chunks(self.rows).next()
    }

    /// Moves to the next page.
    pub fn advance(&mut self) {
        self.start = self.keys.len().min(self.start + self.rows);
        self.rows = self.rows_max.min(2 * self.rows);
    }

    /// Shrinks the current page. Returns false if it has only one key.
    pub fn shrink(&mut self) -> bool {
        let rows = self.current().map_or(1, <[String]>::len);
        self.rows = rows.div_ceil(10);
        rows > 1
    }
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

    /// Puts the row if it has changed. Takes `&mut self`, so that `T` need not be `Sync`.
    pub(crate) async fn write(&mut self, tx: &Transaction) -> Result<()> {
        if to_json(&self.value) == self.encoded {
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

/// The state of a [`List::for_each`] or a [`List::delete`].
struct BulkChange {
    store: Store,
    /// The range of the list, and its index if it has one.
    filter: Arc<(KeyRange, Option<IndexDefinition>)>,
    /// The keys that follow those in `pages`.
    keys: PackedKeys,
    pages: Pages,
    rows_done: u64,
}

impl BulkChange {
    async fn next_page(&mut self) -> Result<Option<BulkPage>> {
        let Pages { keys, start, rows, .. } = &mut self.pages;
        keys.drain(..std::mem::take(start));
        let missing = rows.saturating_sub(keys.len());
        keys.extend(std::iter::from_fn(|| self.keys.pop()).take(missing));
        self.keys.reserve().await.map_err(|error| error.with_rows_done(self.rows_done))?;
        let page = self.pages.current();
        Ok(page.map(|keys| BulkPage { keys: keys.into(), filter: Arc::clone(&self.filter) }))
    }

    /// Takes the number of rows that the current page has visited.
    fn record(&mut self, result: Result<u64>) -> Result<()> {
        match result {
            Ok(rows) => {
                self.rows_done += rows;
                self.pages.advance();
                Ok(())
            }
            Err(error) if may_fit_in_parts(&error) && self.pages.shrink() => Ok(()),
            Err(error) => Err(error.with_rows_done(self.rows_done)),
        }
    }
}

#[derive(Clone)]
struct BulkPage {
    keys: Arc<[String]>,
    filter: Arc<(KeyRange, Option<IndexDefinition>)>,
}

impl BulkPage {
    /// Returns the key at `position`, if its row still exists and is in the range.
    async fn key_in_range(&self, tx: &Transaction, position: usize) -> Result<Option<&str>> {
        let key = self.keys[position].as_str();
        let Some(json) = tx.get_json(key).await? else { return Ok(None) };
        let (range, Some(index)) = &*self.filter else { return Ok(Some(key)) };
        Ok(index_position(index, key, &json)?
            .filter(|position| range.contains(position))
            .map(|_| key))
    }
}

/// Returns whether a transaction was too large, too slow or too contended, and has changed nothing.
fn may_fit_in_parts(error: &Error) -> bool {
    matches!(
        error.code(),
        Code::BodyTooLarge | Code::ResultTooLarge | Code::PrefixTooLarge | Code::Overloaded
    ) && error.outcome() == Outcome::NotApplied
}

fn whole_key<T>(key: &str) -> Key<T> {
    Table::<T>::new("").key(key)
}

/// Returns `None` for a row that cannot be encoded. A put reports the reason.
fn to_json<T: Serialize>(row: &T) -> Option<String> {
    canonical::encode(row).ok().map(|encoded| encoded.json)
}
