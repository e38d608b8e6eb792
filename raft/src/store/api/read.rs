//! Reads of values and key ranges, which may need the disk.

use std::io;

use bytes::Bytes;

use crate::mvcc::range::{self, RangePage, RangeRequest};
use crate::state::contents::View;
use crate::state::record::PinnedRecord;
use crate::storage::quarantine::QuarantineCause;
use crate::store::Store;
use crate::store::errors::ReadError;

/// Maximum number of concurrent reads from value files.
pub(in crate::store) const VALUE_READS_MAX: usize = 16;
/// Maximum number of concurrent counts and historical reads. They have their own limit, so that
/// long scans do not delay reads of values.
pub(in crate::store) const SCANS_MAX: usize = 4;

impl Store {
    /// Returns the value of `record`. A value that is not in memory is read on a blocking thread.
    ///
    /// # Errors
    /// [`ReadError::Quarantined`] if the value is corrupt; [`ReadError::Io`].
    pub async fn read_value(&self, record: &PinnedRecord) -> Result<Bytes, ReadError> {
        if let Some(value) = record.try_read() {
            return Ok(value);
        }
        let record = record.clone();
        let read = self.value_reads.run(move || record.read_blocking());
        read.await.map_err(|error| self.read_error(&error))
    }

    /// Returns the values of `records`, in order. The caller must bound their total size.
    ///
    /// # Errors
    /// See [`Store::read_value`].
    pub async fn read_values(&self, records: Vec<PinnedRecord>) -> Result<Vec<Bytes>, ReadError> {
        let mut values: Vec<Bytes> = records.iter().map_while(PinnedRecord::try_read).collect();
        if values.len() == records.len() {
            return Ok(values);
        }
        let read = self.value_reads.run(move || {
            for record in &records[values.len()..] {
                values.push(record.read_blocking()?);
            }
            Ok(values)
        });
        read.await.map_err(|error| self.read_error(&error))
    }

    /// Reads one page of keys from `view`, at its revision or an earlier one. The caller must bound
    /// the size of the page.
    ///
    /// # Errors
    /// [`ReadError::Compacted`] or [`ReadError::FutureRevision`] if `view` does not cover the
    /// requested revision, and the errors of [`Store::read_value`].
    pub async fn range(&self, view: View, request: RangeRequest) -> Result<RangePage, ReadError> {
        let (oldest, newest) = (view.compacted_revision().max(1), view.revision());
        let requested = request.revision.unwrap_or(newest);
        if requested < view.compacted_revision() {
            return Err(ReadError::Compacted {
                requested,
                oldest,
                newest,
            });
        }
        if requested > newest {
            return Err(ReadError::FutureRevision {
                requested,
                oldest,
                newest,
            });
        }
        let is_quick = requested == newest && !request.count;
        let read = move || range::read_page(&view, &request);
        let page = match is_quick {
            true => read(),
            false => self.scans.run(read).await,
        };
        page.map_err(|error| self.read_error(&error))
    }

    /// Converts the error of a read from a value file. Quarantines the node before the caller
    /// responds, so that the next request is rejected too.
    fn read_error(&self, error: &io::Error) -> ReadError {
        let Some(number) = self.checkpoints.value_directory().corrupt_file() else {
            tracing::warn!(%error, "failed to read a value file");
            return ReadError::Io(error.kind().to_string());
        };
        let cause = QuarantineCause::CorruptFile { number };
        self.state.quarantine().enter(cause);
        ReadError::Quarantined(cause)
    }
}
