//! Paginated listing of keys by prefix: `GET /v1/kv?prefix=`.

use std::time::Duration;
use std::vec;

use bytes::Bytes;
pub use hearth_api::kv::PAGE_KEYS_MAX;
use hearth_api::kv::{KeyItem, KeyPage};

use crate::client::{Call, Client};
use crate::error::Error;
use crate::kv::Consistency;
use crate::path::Query;
use crate::retry::RequestKind;

/// Options for listing keys. The default lists all keys in byte order, without values.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ListOptions {
    /// Key prefix. An empty prefix matches all keys.
    pub prefix: String,
    /// The key after which to start, in listing order.
    pub after: Option<String>,
    /// Maximum number of keys per page, from 1 to [`PAGE_KEYS_MAX`], or `None` for the server's
    /// default. A page is also limited to 4 MiB.
    pub page_keys_max: Option<u16>,
    /// Whether to include values.
    pub values: bool,
    /// Whether to list keys in descending order.
    pub reverse: bool,
    /// Read consistency of the first page. Later pages are at least as recent.
    pub consistency: Consistency,
}

/// One page of keys, all read at the same revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Page {
    /// The store's revision that the page reflects.
    pub revision: u64,
    /// The keys, in order.
    pub items: Vec<Item>,
    /// The value of [`ListOptions::after`] for the next page, or `None` on the last page.
    pub next: Option<String>,
}

/// A key in a page.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Item {
    /// The key.
    pub key: String,
    /// The revision of the key's last write.
    pub revision: u64,
    /// The revision that created the key.
    pub created_revision: u64,
    /// The size of the value in bytes.
    pub size: u64,
    /// The stored media type.
    pub content_type: Option<String>,
    /// Time until the key expires, or `None` if it has no TTL.
    pub expires_in: Option<Duration>,
    /// The value, if requested.
    pub value: Option<Bytes>,
}

/// Iterates over all pages of a listing.
///
/// A key that exists throughout the listing is returned exactly once. Each page reflects the store
/// at the time it is fetched, may come from any node, and is never older than the previous pages.
pub struct Paginator {
    client: Client,
    /// The options for the next page.
    options: ListOptions,
    /// Minimum revision of the next page.
    min_revision: u64,
    /// Remaining items of the current page.
    items: vec::IntoIter<Item>,
    /// Whether the last page has been fetched.
    is_done: bool,
}

impl Client {
    /// Returns the first page of a listing.
    pub async fn kv_list(&self, list: &ListOptions) -> Result<Page, Error> {
        self.kv_page(list, 0).await
    }

    /// Returns a paginator that fetches pages on demand.
    pub fn kv_paginate(&self, list: ListOptions) -> Paginator {
        Paginator {
            client: self.clone(),
            options: list,
            min_revision: 0,
            items: Vec::new().into_iter(),
            is_done: false,
        }
    }

    /// Fetches a page that reflects at least `min_revision`.
    async fn kv_page(&self, list: &ListOptions, min_revision: u64) -> Result<Page, Error> {
        let page: KeyPage<'_> = self
            .call(Call::get(RequestKind::Read, list.path(min_revision)))
            .await?
            .json()?;
        Ok(Page {
            revision: page.revision,
            items: page.items.into_iter().map(Item::from).collect(),
            next: page.next.map(Into::into),
        })
    }
}

impl ListOptions {
    fn path(&self, min_revision: u64) -> String {
        let mut query = self
            .consistency
            .add_to_query(Query::new("/v1/kv").with("prefix", &self.prefix));
        if let Some(after) = &self.after {
            query = query.with("after", after);
        }
        if let Some(limit) = self.page_keys_max {
            query = query.with("limit", &limit.to_string());
        }
        for (name, enabled) in [("values", self.values), ("reverse", self.reverse)] {
            if enabled {
                query = query.with(name, "true");
            }
        }
        if min_revision > 0 {
            query = query.with("at", &min_revision.to_string());
        }
        query.finish()
    }
}

impl Paginator {
    /// Returns the next key, or `None` at the end.
    pub async fn next(&mut self) -> Result<Option<Item>, Error> {
        loop {
            if let Some(item) = self.items.next() {
                return Ok(Some(item));
            }
            match self.next_page().await? {
                Some(page) => self.items = page.items.into_iter(),
                None => return Ok(None),
            }
        }
    }

    /// Returns the next page, or `None` at the end. Skips any items that [`Paginator::next`] has
    /// not yet returned.
    pub async fn next_page(&mut self) -> Result<Option<Page>, Error> {
        self.items = Vec::new().into_iter();
        if self.is_done {
            return Ok(None);
        }
        let page = self
            .client
            .kv_page(&self.options, self.min_revision)
            .await?;
        self.min_revision = self.min_revision.max(page.revision);
        match &page.next {
            Some(next) => self.options.after = Some(next.clone()),
            None => self.is_done = true,
        }
        Ok(Some(page))
    }
}

impl From<KeyItem<'_>> for Item {
    fn from(body: KeyItem<'_>) -> Self {
        Self {
            key: body.key.into(),
            revision: body.revision,
            created_revision: body.created_revision,
            size: body.size as u64,
            content_type: body.content_type.map(Into::into),
            expires_in: body.expires_in_ms.map(Duration::from_millis),
            value: body.value.map(|value| value.0.into_owned().into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{Item, ListOptions, PAGE_KEYS_MAX};
    use crate::kv::Consistency;
    use crate::mock_server::{MockServer, json};

    #[test]
    fn encodes_options_in_query() {
        assert_eq!(ListOptions::default().path(0), "/v1/kv?prefix=");
        let list = ListOptions {
            prefix: "a/".into(),
            after: Some("a/b c".into()),
            page_keys_max: Some(PAGE_KEYS_MAX),
            values: true,
            reverse: true,
            consistency: Consistency::MaxStaleness(Duration::from_millis(1500)),
        };
        assert_eq!(
            list.path(7),
            "/v1/kv?prefix=a%2F&max_staleness=1500ms&after=a%2Fb%20c&limit=1000&values=true&reverse=true&at=7"
        );
        let local = ListOptions {
            consistency: Consistency::Local,
            ..ListOptions::default()
        };
        assert_eq!(local.path(0), "/v1/kv?prefix=&consistency=local");
    }

    #[tokio::test]
    async fn paginator_never_requests_older_revision() {
        let item = |key: &str| {
            format!(
                r#"{{"key":"{key}","revision":3,"created_revision":2,"size":2,"content_type":null,"expires_in_ms":null}}"#
            )
        };
        let last = r#"{"key":"c","revision":4,"created_revision":4,"size":2,"content_type":"x/y","expires_in_ms":1500,"value":"AP8="}"#;
        let server = MockServer::start(vec![
            json(&format!(
                r#"{{"revision":9,"items":[{},{}],"next":"b"}}"#,
                item("a"),
                item("b")
            )),
            json(r#"{"revision":10,"items":[],"next":"bb"}"#),
            json(&format!(r#"{{"revision":9,"items":[{last}],"next":null}}"#)),
        ])
        .await;
        let mut paginator = server.client().kv_paginate(ListOptions::default());
        let mut keys = Vec::new();
        let mut found = None;
        while let Some(item) = paginator.next().await.unwrap() {
            keys.push(item.key.clone());
            found = Some(item);
        }
        assert_eq!(keys, ["a", "b", "c"]);
        let expected = Item {
            key: "c".into(),
            revision: 4,
            created_revision: 4,
            size: 2,
            content_type: Some("x/y".into()),
            expires_in: Some(Duration::from_millis(1500)),
            value: Some(vec![0, 255].into()),
        };
        assert_eq!(found, Some(expected));
        assert_eq!(paginator.next().await.unwrap(), None);
        assert_eq!(
            server.request_lines(),
            [
                "GET /v1/kv?prefix=",
                "GET /v1/kv?prefix=&after=b&at=9",
                "GET /v1/kv?prefix=&after=bb&at=10"
            ]
        );
    }
}
