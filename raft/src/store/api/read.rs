//! Reads of values and key ranges, which may need the disk.

use std::io;

use bytes::Bytes;
use hearthdb_io::storage_error::is_corruption;
use hearthdb_state::command::op::Txn;
use hearthdb_state::command::query::RangeQuery;
use hearthdb_state::command::reply::Reply;
use hearthdb_state::mvcc::query::{QueryLimits, QueryPage, read_query};
use hearthdb_state::mvcc::range::{self, RangePage, RangeRequest};
use hearthdb_state::mvcc::values::read_values;
use hearthdb_state::state::contents::View;
use hearthdb_state::state::record::PinnedRecord;
use hearthdb_state::state::txn_budget::TxnBudget;

use crate::store::RaftStore;
use crate::store::errors::ReadError;

/// Maximum number of concurrent counts and historical reads. They have their own limit, so that
/// long scans do not delay reads of values.
pub(in crate::store) const SCANS_MAX: usize = 4;
/// Maximum number of keys that a query visits on the caller's thread. They take about as long as
/// switching to another thread.
const QUICK_KEYS_MAX: usize = 512;

impl RaftStore {
    /// Returns the value of `record`. A value that is not in memory is read on a blocking thread, or
    /// from another member if that fails.
    ///
    /// # Errors
    /// [`ReadError::Io`] if no member can read it.
    pub async fn read_value(&self, record: &PinnedRecord) -> Result<Bytes, ReadError> {
        let directory = self.checkpoints.value_directory();
        let read = read_values(directory, std::slice::from_ref(record), false).await;
        Ok(read.map_err(read_error)?.pop().unwrap_or_default())
    }

    /// Returns the values of `records`, in order. The caller must bound their total size. A read
    /// that `is_scan` does not fill the cache.
    ///
    /// # Errors
    /// See [`RaftStore::read_value`].
    pub async fn read_values(
        &self,
        records: &[PinnedRecord],
        is_scan: bool,
    ) -> Result<Vec<Bytes>, ReadError> {
        read_values(self.checkpoints.value_directory(), records, is_scan).await.map_err(read_error)
    }

    /// Reads one page of keys from `view`, at its revision or an earlier one. The caller must bound
    /// the size of the page.
    ///
    /// # Errors
    /// [`ReadError::Compacted`] or [`ReadError::FutureRevision`] if `view` does not cover the
    /// requested revision, and [`ReadError::History`] if this node cannot read it.
    pub async fn range(&self, view: View, request: RangeRequest) -> Result<RangePage, ReadError> {
        let is_current = check_revision(&view, request.revision, view.compacted_revision())?;
        let is_quick =
            is_current && (request.rollup.is_none() || !request.count && request.offset == 0);
        self.scan(is_quick, move || range::read_page(&view, &request)).await
    }

    /// Runs `query` on `view`, within `limits`. The values are not read.
    ///
    /// # Errors
    /// Like [`RaftStore::range`], except that the oldest readable revision is
    /// [`State::oldest_complete_revision`](hearthdb_state::state::contents::State::oldest_complete_revision).
    pub async fn query(
        &self,
        view: View,
        query: RangeQuery,
        limits: QueryLimits,
    ) -> Result<QueryPage, ReadError> {
        let is_current = check_revision(&view, query.revision, view.oldest_complete_revision())?;
        let is_short = query.limit == 0 || query.limit <= QUICK_KEYS_MAX && query.is_plain();
        let is_small = || view.keys.count_created(&query.range, u64::MAX) <= QUICK_KEYS_MAX;
        let is_quick = is_current && (is_short || query.range.is_single() || is_small());
        self.scan(is_quick, move || read_query(&view, &query, limits)).await
    }

    /// Runs a [read-only](Txn::is_read_only) transaction on `view`, without a log entry. It can
    /// return up to `bytes_max`. The reply is [`Reply::Txn`] or [`Reply::TxnFailed`].
    ///
    /// # Errors
    /// See [`RaftStore::read_value`].
    pub async fn read_txn(&self, view: View, txn: Txn, bytes_max: u64) -> Result<Reply, ReadError> {
        if let Ok(reply @ Reply::Txn(_)) =
            view.read_txn(&txn, TxnBudget::in_memory(QUICK_KEYS_MAX, bytes_max))
        {
            return Ok(reply);
        }
        // Any failure that the smaller budget did not cause occurs again.
        let read = move || view.read_txn(&txn, TxnBudget::new(bytes_max));
        self.scans.run(read).await.map_err(read_error)
    }

    /// Returns a hash of all keys and their values at `revision`, by default that of `view`. It is
    /// the same on every member. Fails like [`RaftStore::query`].
    pub async fn hash_keys(&self, view: View, revision: Option<u64>) -> Result<u64, ReadError> {
        check_revision(&view, revision, view.oldest_complete_revision())?;
        self.scan(false, move || range::hash_keys(&view, revision.unwrap_or(view.revision()))).await
    }

    /// Runs `read`, which may need the history, on a blocking thread, unless it is quick.
    pub(super) async fn scan<T: Send + 'static>(
        &self,
        is_quick: bool,
        read: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> Result<T, ReadError> {
        let result = if is_quick { read() } else { self.scans.run(read).await };
        result.map_err(|error| {
            // The node has logged the path, which clients must not see.
            let is_corrupt = is_corruption(&error);
            ReadError::History(if is_corrupt {
                "its copy is damaged".into()
            } else {
                error.to_string()
            })
        })
    }
}

fn read_error(error: io::Error) -> ReadError {
    ReadError::Io(error.to_string())
}

/// Checks that `revision` lies between `oldest` and the revision of `view`. Returns whether it is
/// the latter.
pub(super) fn check_revision(
    view: &View,
    revision: Option<u64>,
    oldest: u64,
) -> Result<bool, ReadError> {
    let newest = view.revision();
    match revision.unwrap_or(newest) {
        requested if requested < oldest => Err(ReadError::Compacted { requested, oldest, newest }),
        requested if requested > newest => {
            Err(ReadError::FutureRevision { requested, oldest: oldest.max(1), newest })
        }
        requested => Ok(requested == newest),
    }
}
