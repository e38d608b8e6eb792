//! Divides the keys of a `for_each`, a `delete` or a backfill into transactions.
//!
//! A transaction is offered a page of up to [`BULK_PAGE_ROWS_MAX`] keys, and reads their rows in *steps*. Beside
//! requests, it ends after its first step, because every node's reads wait while it is applied. While the
//! cluster is idle, it continues until it is large or slow.

use std::time::{Duration, Instant};

use hearthdb_model::limits::{BULK_PAGE_BYTES_MAX, BULK_PAGE_ROWS_MAX};

use crate::backend::Progress;
use crate::{Error, Result, Store, Transaction};

/// The rows in a step that runs a closure. With twice as many, the p99 of other requests' reads more than
/// doubles.
pub const STEP_ROWS: usize = 50;
/// The rows in a step that only deletes.
pub(super) const DELETE_STEP_ROWS: usize = 500;
/// A page begins no further step after this time. A job with a short timeout could not progress otherwise.
const PAGE_TIME_MAX: Duration = Duration::from_millis(100);

impl Store {
    /// Like [`Store::transact`], for the current page of a [`Pages`]. It gives way to ordinary writes.
    #[doc(hidden)]
    pub async fn transact_page<R, E, F>(&self, body: F) -> Result<R, E>
    where
        F: AsyncFnOnce(&Transaction) -> Result<R, E> + Clone,
        E: From<Error>,
    {
        self.run(Progress { is_bulk: true, ..Progress::start() }, body).await
    }
}

/// The keys that are left. A page that fails shrinks to at most a tenth of a step, and each finished page
/// doubles the size again.
#[derive(Debug)]
pub struct Pages {
    pub(super) keys: Vec<String>,
    /// The size of the current page.
    pub(super) rows: usize,
    pub(super) step_rows: usize,
}

impl Pages {
    /// Begins with a page of the largest size.
    pub fn new(keys: Vec<String>, step_rows: usize) -> Self {
        Self { keys, rows: BULK_PAGE_ROWS_MAX, step_rows }
    }

    /// Returns the current page, or `None` after the last.
    pub fn current(&self) -> Option<&[String]> {
        self.keys.chunks(self.rows).next()
    }

    /// Moves past the first `keys` of the current page, and returns them.
    pub fn advance(&mut self, keys: usize) -> std::vec::Drain<'_, String> {
        self.rows = BULK_PAGE_ROWS_MAX.min(2 * self.rows);
        self.keys.drain(..keys)
    }

    /// Shrinks the current page. Returns false if it has only one key.
    pub fn shrink(&mut self) -> bool {
        let rows = self.current().map_or(1, <[String]>::len);
        self.rows = rows.min(self.step_rows).div_ceil(10);
        rows > 1
    }
}

/// Yields the keys of a page for as long as its transaction may continue.
#[derive(Debug)]
pub struct PageCursor<'a> {
    tx: &'a Transaction,
    keys: &'a [String],
    step_rows: usize,
    /// The time from which it begins no step, or `None` if the transaction must have all keys.
    pub(crate) deadline: Option<Instant>,
    visited: usize,
}

impl<'a> PageCursor<'a> {
    /// Returns a cursor that may end after any step.
    pub fn new(tx: &'a Transaction, keys: &'a [String], step_rows: usize) -> Self {
        tx.mark_bulk();
        Self { tx, keys, step_rows, deadline: Some(Instant::now() + PAGE_TIME_MAX), visited: 0 }
    }

    /// Makes it yield every key.
    pub(super) fn whole(self) -> Self {
        Self { deadline: None, ..self }
    }

    /// Returns the number of keys that it has yielded.
    pub fn visited(&self) -> usize {
        self.visited
    }

    /// Returns the next key. The rows of a step are read together.
    pub async fn next_key(&mut self) -> Result<Option<&'a str>> {
        let rest = &self.keys[self.visited..];
        let Some(key) = rest.first() else { return Ok(None) };
        if self.visited.is_multiple_of(self.step_rows) {
            if self.visited > 0 && self.is_full()? {
                return Ok(None);
            }
            self.tx.prefetch(&rest[..rest.len().min(self.step_rows)]).await?;
        }
        self.visited += 1;
        Ok(Some(key))
    }

    fn is_full(&self) -> Result<bool> {
        let Some(deadline) = self.deadline else { return Ok(false) };
        Ok(!self.tx.is_cluster_idle()
            || deadline <= Instant::now()
            || self.tx.write_count()? >= BULK_PAGE_ROWS_MAX
            || self.tx.size_bytes() >= BULK_PAGE_BYTES_MAX)
    }
}
