//! The history of keys, and its times: `/v1/history`.

use std::time::{SystemTime, UNIX_EPOCH};

pub use hearthdb_api::history::{HistoryStatus, KeyChange, KeyEvent, KeyHistory, RangeHistory};
use hearthdb_api::kv::KeyPage;

use crate::client::Client;
use crate::error::Error;
use crate::list::ListOptions;
use crate::path::{Query, resource_path};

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
}

fn select(resource: &str, keys: &ListOptions) -> Query {
    Query::new(resource).with_keys(&keys.prefix, &[("start", &keys.start), ("end", &keys.end)])
}
