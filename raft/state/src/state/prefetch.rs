//! Fetches many small values from another member at once. A damaged file may have 200,000 of them.

use std::io;

use bytes::Bytes;
use hearthdb_io::codec;

use crate::command::key::Key;
use crate::state::record::PinnedRecord;
use crate::value_log::ValueLog;
use crate::value_log::replicas::ReplicaRequestV1;

/// Number of records that one request considers. A rotating disk reads them within its timeout.
const RECORDS_MAX: usize = 128;
/// Maximum size of their keys, which must fit in an admin frame.
const KEY_BYTES_MAX: usize = 32 << 10;

/// A request whose results go to the cache. If it fails, the caller's own request for its value
/// reports the reason.
pub struct Prefetch(Vec<PinnedRecord>);

impl Prefetch {
    /// Prepares a request for the first of `records` and its successors. Returns `None` if the first
    /// is large or already in memory.
    pub fn new(records: impl Iterator<Item = PinnedRecord>) -> Option<(Self, ReplicaRequestV1)> {
        let is_wanted = |it: &PinnedRecord| it.is_small_but_stored() && it.try_read().is_none();
        let (mut records, mut key_bytes) = (records.take(RECORDS_MAX).peekable(), 0);
        records.peek().filter(|first| is_wanted(first))?;
        let wanted = records.filter(is_wanted).map_while(|record| {
            let key = Key::from(record.key());
            key_bytes += key.len();
            (key_bytes <= KEY_BYTES_MAX).then(|| ((key, record.revision), record))
        });
        let (records, wanted): (Vec<_>, _) = wanted.unzip();
        let revision = records.iter().map(|(_, revision)| *revision).max()?;
        Some((Self(wanted), ReplicaRequestV1::Values { records, revision }))
    }

    /// Caches the values in `response` that match their digests.
    pub fn complete(self, response: io::Result<Bytes>) {
        match response.and_then(|bytes| Ok(codec::decode::<Vec<Bytes>>("values", &bytes)?)) {
            Ok(values) => {
                for (record, bytes) in self.0.iter().zip(&values) {
                    if record.stored_value().is_some_and(|value| value.matches(bytes)) {
                        record.cache(bytes);
                    }
                }
            }
            Err(error) => tracing::debug!(%error, "failed to prefetch values"),
        }
    }

    /// Prepares, sends and completes a request. Blocks on network I/O.
    pub fn run(log: &ValueLog, records: impl Iterator<Item = PinnedRecord>) {
        if let Some((prefetch, request)) = Self::new(records) {
            prefetch.complete(log.fetch_blocking(request, io::ErrorKind::InvalidData.into()));
        }
    }
}
