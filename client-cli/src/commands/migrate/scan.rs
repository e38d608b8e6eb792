//! Reads all keys of a cluster in order, one page at a time.

use std::cell::Cell;
use std::collections::VecDeque;

use bytes::Bytes;
use hearthdb_etcd_api::Code;
use hearthdb_etcd_api::proto::{KeyValue, RangeRequest, RangeResponse};

use super::connection::{Connection, ZERO_KEY, compacted};
use crate::support::failure::Failure;

/// Desired size of a page. etcd can limit only the number of keys.
pub(super) const PAGE_BYTES: usize = 4 << 20;
/// Maximum number of keys in a page.
pub(super) const PAGE_KEYS_MAX: usize = 4096;
/// Number of keys in the first page, when the size of the values is still unknown.
const FIRST_PAGE_KEYS: usize = 16;
/// Maximum factor by which the limit grows after a page, and the factor by which it shrinks after
/// a failure.
const LIMIT_FACTOR: usize = 4;

/// A cursor over all keys.
pub(super) struct Scan<'a> {
    connection: &'a Connection,
    /// With 0, each page is read at the current revision.
    revision: i64,
    /// Ascending keys that no request reads across. etcd counts all keys of the requested range
    /// whatever the limit, so a scan without boundaries takes quadratic time.
    boundaries: &'a [Bytes],
    /// Start of the next page, or `None` after the last page.
    start: Option<Bytes>,
    limit: usize,
    page: VecDeque<KeyValue>,
}

impl<'a> Scan<'a> {
    pub(super) fn new(connection: &'a Connection, revision: i64, boundaries: &'a [Bytes]) -> Self {
        Self {
            connection,
            revision,
            boundaries,
            start: Some(ZERO_KEY),
            limit: FIRST_PAGE_KEYS,
            page: VecDeque::new(),
        }
    }

    /// Returns the next key, or `None` at the end.
    pub(super) async fn next(&mut self) -> Result<Option<KeyValue>, Failure> {
        while self.page.is_empty()
            && let Some(start) = self.start.take()
        {
            let index = self.boundaries.partition_point(|key| *key <= start);
            let end = self.boundaries.get(index).cloned();
            let response = self.read(start, end.clone().unwrap_or(ZERO_KEY)).await?;
            self.start = match response.kvs.last() {
                Some(last) if response.more => Some([&last.key[..], b"\0"].concat().into()),
                _ => end,
            };
            let bytes = response.kvs.iter().map(size_bytes).sum();
            self.limit = next_limit(self.limit, response.kvs.len(), bytes);
            self.page = response.kvs.into();
        }
        Ok(self.page.pop_front())
    }

    async fn read(&self, start: Bytes, end: Bytes) -> Result<RangeResponse, Failure> {
        // Each retry requests fewer keys, because the size of the page may have caused the failure.
        let limit = Cell::new(self.limit);
        loop {
            let result = self
                .connection
                .call("read keys from", async |client| {
                    let keys = limit.replace(limit.get() / LIMIT_FACTOR).max(1);
                    let request = RangeRequest {
                        key: start.clone(),
                        range_end: end.clone(),
                        limit: i64::try_from(keys).unwrap_or(i64::MAX),
                        revision: self.revision,
                        ..RangeRequest::default()
                    };
                    client.range(request).await
                })
                .await;
            let error = match result {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            if error.status.message().ends_with("has been compacted") {
                return Err(compacted(self.revision));
            }
            let code = error.status.code();
            let is_too_large = matches!(code, Code::OutOfRange | Code::ResourceExhausted);
            if !is_too_large || limit.get() == 0 {
                return Err(error.into());
            }
        }
    }
}

/// Returns the size of the key and the value.
pub(super) fn size_bytes(entry: &KeyValue) -> usize {
    entry.key.len() + entry.value.len()
}

/// Returns the limit that follows a page of `keys` keys and `bytes` bytes.
fn next_limit(limit: usize, keys: usize, bytes: usize) -> usize {
    let Some(average_bytes) = bytes.checked_div(keys) else {
        return limit;
    };
    (PAGE_BYTES / average_bytes.max(1)).clamp(1, PAGE_KEYS_MAX.min(limit * LIMIT_FACTOR))
}

#[cfg(test)]
mod tests {
    use super::{PAGE_KEYS_MAX, next_limit};

    #[test]
    fn limit_grows_gradually_and_shrinks_at_once() {
        for (limit, keys, bytes, expected) in [
            (16, 16, 160, 64),
            (2048, 2048, 20_480, PAGE_KEYS_MAX),
            (1024, 1024, 1 << 30, 4),
            (4, 1, 10 << 20, 1),
            (64, 0, 0, 64),
        ] {
            assert_eq!(next_limit(limit, keys, bytes), expected, "{keys} {bytes}");
        }
    }
}
