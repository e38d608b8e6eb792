//! The change of one row by a backfill.
//!
//! **Invariant.** If the closure writes anything, its row no longer matches afterwards. A row is
//! therefore converted once each time that a writer stores it unfilled, however many nodes compete.

use std::fmt;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::bulk::RowUpdate;
use crate::name::decode_name;
use crate::value::decode;
use crate::{Code, Error, Name, Result, Table, Transaction};

/// An `async |tx, name, row| { … }` whose future is `Send`. `AsyncFnOnce` cannot require that.
#[diagnostic::on_unimplemented(
    message = "this cannot be the closure of a backfill",
    note = "write `async |tx, name, row| {{ …; Ok(()) }}`, and hold only `Send` values across an await"
)]
pub trait BackfillFn<'a, T: 'a, K> {
    /// Calls the closure.
    fn call(self, tx: &'a Transaction, name: K, row: &'a mut T) -> BoxFuture<'a, Result<()>>;
}

impl<'a, T: 'a, K, F, R> BackfillFn<'a, T, K> for F
where
    F: FnOnce(&'a Transaction, K, &'a mut T) -> R,
    R: Future<Output = Result<()>> + Send + 'a,
{
    fn call(self, tx: &'a Transaction, name: K, row: &'a mut T) -> BoxFuture<'a, Result<()>> {
        Box::pin(self(tx, name, row))
    }
}

/// The result of [`Backfill::fill`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FillOutcome {
    /// The row does not exist, or does not match.
    NoMatch,
    /// The closure has written nothing, so the row still matches.
    Unchanged,
    /// The row no longer matches.
    Changed,
}

/// The condition and the closure of a backfill.
pub trait Backfill: Send + Sync {
    /// Returns whether a stored row needs the backfill.
    fn matches(&self, key: &str, json: &[u8]) -> Result<bool>;
    /// Tests the condition again, and runs the closure. After an error, `tx` must not commit.
    fn fill<'a>(&'a self, tx: &'a Transaction, key: &'a str) -> BoxFuture<'a, Result<FillOutcome>>;
}

impl fmt::Debug for dyn Backfill {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Backfill")
    }
}

/// Erases the types of a backfill.
pub fn new_backfill<T, K>(
    table: Table<T, K>,
    condition: impl Fn(&T) -> bool + Send + Sync + 'static,
    change: impl for<'a> BackfillFn<'a, T, K> + Clone + Send + Sync + 'static,
) -> Arc<dyn Backfill>
where
    T: Serialize + DeserializeOwned + Send + 'static,
    K: Name,
{
    Arc::new(TypedBackfill { table, condition, change })
}

struct TypedBackfill<T, K, C, F> {
    table: Table<T, K>,
    condition: C,
    change: F,
}

impl<T, K, C, F> Backfill for TypedBackfill<T, K, C, F>
where
    T: Serialize + DeserializeOwned + Send + 'static,
    K: Name,
    C: Fn(&T) -> bool + Send + Sync,
    F: for<'a> BackfillFn<'a, T, K> + Clone + Send + Sync,
{
    fn matches(&self, key: &str, json: &[u8]) -> Result<bool> {
        Ok((self.condition)(&decode(key, json)?))
    }

    fn fill<'a>(&'a self, tx: &'a Transaction, key: &'a str) -> BoxFuture<'a, Result<FillOutcome>> {
        Box::pin(async move {
            let name = decode_name::<K>(key, self.table.prefix().len())?;
            let row = RowUpdate::<T>::read(tx, key).await?;
            let Some(mut row) = row.filter(|row| (self.condition)(&row.value)) else {
                return Ok(FillOutcome::NoMatch);
            };
            let old_write_count = tx.write_count()?;
            BackfillFn::call(self.change.clone(), tx, name, &mut row.value).await?;
            row.write(tx).await?;
            let is_written = tx.write_count()? != old_write_count;
            // This is the row as it is stored, which lacks any field that serde skips.
            let still_matches = match tx.get_json(key).await? {
                Some(json) => self.matches(key, &json)?,
                None => false,
            };
            match (is_written, still_matches) {
                (true, false) => Ok(FillOutcome::Changed),
                (false, _) if (self.condition)(&row.value) => Ok(FillOutcome::Unchanged),
                (false, _) => Err(misuse(
                    "the closure changed only fields that are not stored. Remove their \
                     #[serde(skip)] or #[serde(skip_serializing)]",
                )),
                (true, true) => Err(misuse(
                    "the row still matches after the closure's writes, which would be repeated forever. \
                     Make the condition false for a filled row",
                )),
            }
        })
    }
}

fn misuse(detail: &str) -> Error {
    Error::new(Code::InvalidBody, detail).misuse()
}
