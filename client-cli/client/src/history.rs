//! The history of keys, and its times: `/v1/history` and `/v1/changes`.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

pub use hearthdb_api::changes::{
    Change, ChangeCount, ChangePage, ChangeSummary, KeyVersion, RevertedTransaction, Transaction,
};
pub use hearthdb_api::history::{HistoryStatus, KeyChange, KeyEvent, KeyHistory, RangeHistory};
use hearthdb_api::kv::KeyPage;
use hyper::Method;

use crate::client::{Call, Client};
use crate::error::Error;
use crate::list::ListOptions;
use crate::path::{Query, resource_path};
use crate::retry::RequestKind;
use crate::wire::format_ms;

/// The start of the year 10000, which RFC 3339 cannot express.
const UNIX_SECONDS_END: u64 = 253_402_300_800;

impl Client {
    /// Returns the revision to read for the data of `time`. It includes every change up to a second
    /// before `time`, and none after `time`. The result is the same for all `keys`: their prefix or
    /// range only has to be one that this client may read.
    ///
    /// Fails with 410 `compacted` if the history does not reach back that far, and with 400
    /// `invalid_parameter` if `time` is in the future.
    pub async fn kv_revision_at(&self, keys: &ListOptions, time: SystemTime) -> Result<u64, Error> {
        if !time.duration_since(UNIX_EPOCH).is_ok_and(|it| it.as_secs() < UNIX_SECONDS_END) {
            return Err(Error::Usage("the time must be in the years 1970 to 9999".to_owned()));
        }
        let time = humantime::format_rfc3339_millis(time);
        let path = select("/v1/kv", keys).with("at", time).with("limit", 1).finish();
        Ok(self.read::<KeyPage<'_>>(path).await?.revision)
    }

    /// Returns up to `limit` (by default 100, at most 1,000) changes of `key` that precede the
    /// revision `before`, newest first.
    pub async fn kv_history(
        &self,
        key: &str,
        limit: Option<u16>,
        before: Option<u64>,
    ) -> Result<KeyHistory, Error> {
        let query = Query::new(resource_path("/v1/history", "key", key)?);
        self.read(query.with_optional("limit", limit).with_optional("before", before).finish())
            .await
    }

    /// Returns how far back the history reaches, and whether deleting the prefix or range of `keys`
    /// could be undone.
    pub async fn kv_range_history(&self, keys: &ListOptions) -> Result<RangeHistory, Error> {
        self.read(select("/v1/history", keys).finish()).await
    }

    /// Returns a page of the transactions that changed `keys`, with up to
    /// [`page_keys_max`](ListOptions::page_keys_max) changes. It starts [`after`](ListOptions::after) a
    /// revision or the previous page's `next`, and ends with [`revision`](ListOptions::revision).
    pub async fn kv_changes(&self, keys: &ListOptions) -> Result<ChangePage, Error> {
        let query = select_period("/v1/changes", keys);
        self.read(query.with_optional("limit", keys.page_keys_max).finish()).await
    }

    /// Like [`Client::kv_changes`], but counts the changes by minute and table.
    pub async fn kv_change_summary(&self, keys: &ListOptions) -> Result<ChangeSummary, Error> {
        self.read(select_period("/v1/changes/summary", keys).finish()).await
    }

    /// Suspends the compaction by age for `ttl`, or resumes it with `None`. Requires the admin role.
    pub async fn hold_history(&self, ttl: Option<Duration>) -> Result<HistoryStatus, Error> {
        let method = if ttl.is_some() { Method::PUT } else { Method::DELETE };
        let path = Query::new("/v1/compact/hold").with_optional("ttl", ttl.map(format_ms));
        let call = Call::write(method, path.finish(), None);
        self.call(Call { kind: RequestKind::IdempotentWrite, ..call }).await?.json()
    }
}

fn select(resource: &str, keys: &ListOptions) -> Query {
    Query::new(resource).with_keys(&keys.prefix, &[("start", &keys.start), ("end", &keys.end)])
}

fn select_period(resource: &str, keys: &ListOptions) -> Query {
    let query = select(resource, keys).with_optional("after", keys.after.as_ref());
    query.with_optional("until", keys.revision)
}
