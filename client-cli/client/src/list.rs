//! Paginated listing of keys by prefix or range: `GET /v1/kv`.

use std::fmt;
use std::time::Duration;
use std::vec;

use bytes::Bytes;
use hearthdb_api::headers::HEARTH_BACKGROUND;
pub use hearthdb_api::kv::PAGE_KEYS_MAX;
use hearthdb_api::kv::{KeyItem, KeyPage, PrefixItem};
use serde::Deserialize;

use crate::client::{Call, Client};
use crate::connection::HttpResponse;
use crate::error::Error;
use crate::kv::Consistency;
use crate::path::Query;
use crate::retry::RequestKind;

/// Options for listing keys. The default lists all keys in byte order, without values.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ListOptions {
    /// Key prefix. An empty prefix matches all keys.
    pub prefix: String,
    /// Groups the keys that contain this string after the prefix into [`Page::prefixes`]. It must
    /// not be empty, and cannot be combined with a range.
    pub delimiter: Option<String>,
    /// The first key of a range, inclusive. A range narrows the prefix.
    pub start: Option<String>,
    /// The end of a range, exclusive.
    pub end: Option<String>,
    /// The revision to read. Defaults to the current revision.
    pub revision: Option<u64>,
    /// Whether to count all keys in the prefix or range, and in each common prefix. Without a
    /// delimiter, a [`Paginator`] counts only once.
    pub count: bool,
    /// The key or common prefix after which to start, in listing order.
    pub after: Option<String>,
    /// Number of keys to skip after that. Cannot be combined with a delimiter.
    pub offset: u64,
    /// Maximum number of entries per page, from 1 to [`PAGE_KEYS_MAX`], or `None` for the server's
    /// default. A page is also limited to 4 MiB.
    pub page_keys_max: Option<u16>,
    /// Whether to include values.
    pub values: bool,
    /// Whether to list keys in descending order.
    pub reverse: bool,
    /// Read consistency, which determines the revision if none is given.
    pub consistency: Consistency,
}

/// One page of keys, all read at the same revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Page {
    /// The store's revision that the page reflects.
    pub revision: u64,
    /// The keys, in order.
    pub items: Vec<Item>,
    /// The common prefixes, in order. Empty without [`ListOptions::delimiter`].
    pub prefixes: Vec<CommonPrefix>,
    /// The value of [`ListOptions::after`] for the next page, or `None` on the last page.
    pub next: Option<String>,
    /// Number of keys in the whole prefix or range, if requested.
    pub count: Option<u64>,
}

/// A page that is not decoded yet, so that the next one can be requested first.
#[derive(Debug)]
pub struct RawPage {
    next: Option<String>,
    response: HttpResponse,
}

impl RawPage {
    /// Decodes the page.
    pub fn decode(&self) -> Result<Page, Error> {
        let has_next = |page: &KeyPage<'static>| page.next.as_deref() == self.next.as_deref();
        self.response.decode_page(has_next).map(Page::from)
    }
}

/// An entry that stands for all keys that begin with it, like a folder.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommonPrefix {
    /// The prefix, from the start of the keys up to and including the delimiter.
    pub prefix: String,
    /// The exact prefix if it is not UTF-8, in which case `prefix` has replacement characters.
    pub binary_prefix: Option<Bytes>,
    /// Number of keys that begin with the prefix, at any depth, if requested.
    pub count: Option<u64>,
}

/// A key in a page.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Item {
    /// The key.
    pub key: String,
    /// The exact key if it is not UTF-8, in which case `key` has replacement characters and must
    /// not be used to address it.
    pub binary_key: Option<Bytes>,
    /// The revision of the key's last write.
    pub revision: u64,
    /// The revision that created the key.
    pub created_revision: u64,
    /// Number of writes to the key since it was created, starting at 1.
    pub version: u64,
    /// The size of the value in bytes.
    pub size: u64,
    /// The stored media type.
    pub content_type: Option<String>,
    /// Time until the key expires, or `None` if it has no TTL.
    pub expires_in: Option<Duration>,
    /// The session that the key is attached to, if any.
    pub session: Option<u64>,
    /// The value, if requested.
    pub value: Option<Bytes>,
}

/// Iterates over all pages of a listing.
///
/// All pages are read at the revision of the first one, so they form a consistent snapshot even if
/// they come from different nodes. If that revision is compacted in the meantime, the next page
/// fails with 410 `compacted`.
pub struct Paginator {
    client: Client,
    /// The options for the next page.
    options: ListOptions,
    /// Remaining items of the current page.
    items: vec::IntoIter<Item>,
    /// Whether the last page has been fetched.
    is_done: bool,
}

impl fmt::Debug for Paginator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Paginator").field("options", &self.options).finish_non_exhaustive()
    }
}

impl Client {
    /// Returns the first page of a listing. Fails with 410 `compacted` or 400 `future_revision` if
    /// the requested revision is not available.
    pub async fn kv_list(&self, list: &ListOptions) -> Result<Page, Error> {
        self.read::<KeyPage<'_>>(list.path("/v1/kv")).await.map(Page::from)
    }

    /// Like [`Client::kv_list`], for a step of whole-table work. It does not count as a client's read,
    /// so the cluster stays idle.
    #[doc(hidden)]
    pub async fn kv_list_in_background(&self, list: &ListOptions) -> Result<Page, Error> {
        let call = Call::get(RequestKind::Read, list.path("/v1/kv"));
        let response = self.call(call.header(HEARTH_BACKGROUND, "true")?).await?;
        response.json::<KeyPage<'_>>().map(Page::from)
    }

    /// Returns a paginator that fetches pages on demand.
    pub fn kv_paginate(&self, list: ListOptions) -> Paginator {
        Paginator {
            client: self.clone(),
            options: list,
            items: Vec::new().into_iter(),
            is_done: false,
        }
    }
}

impl ListOptions {
    pub(crate) fn path(&self, resource: &str) -> String {
        let bounds = [("start", &self.start), ("end", &self.end)];
        let query = Query::new(resource).with_keys(&self.prefix, &bounds);
        self.consistency
            .add_to_query(query)
            .with_optional("delimiter", self.delimiter.as_ref())
            .with_optional("after", self.after.as_ref())
            .with_optional("offset", (self.offset > 0).then_some(self.offset))
            .with_optional("limit", self.page_keys_max)
            .with_flag("values", self.values)
            .with_flag("reverse", self.reverse)
            .with_flag("count", self.count)
            .with_optional("revision", self.revision)
            .finish()
    }
}

impl Paginator {
    /// Returns the next key, or `None` at the end. Only [`Paginator::next_page`] returns common
    /// prefixes.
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
        let page = self.client.kv_list(&self.options).await?;
        self.advance(page.revision, page.next.clone());
        Ok(Some(page))
    }

    /// Like [`Paginator::next_page`], for a reader that decodes the pages on another thread.
    pub async fn next_raw_page(&mut self) -> Result<Option<RawPage>, Error> {
        #[derive(Deserialize)]
        struct Head {
            revision: u64,
        }
        self.items = Vec::new().into_iter();
        if self.is_done {
            return Ok(None);
        }
        let call = Call::get(RequestKind::Read, self.options.path("/v1/kv"));
        let response = self.client.call(call).await?;
        let revision = match self.options.revision {
            Some(revision) => revision,
            None => response.json::<Head>()?.revision,
        };
        let next = response.peek_next()?;
        self.advance(revision, next.clone());
        Ok(Some(RawPage { next, response }))
    }

    fn advance(&mut self, revision: u64, next: Option<String>) {
        self.options.revision = Some(revision);
        self.options.offset = 0;
        self.options.count &= self.options.delimiter.is_some();
        match next {
            Some(next) => self.options.after = Some(next),
            None => self.is_done = true,
        }
    }
}

impl From<KeyPage<'_>> for Page {
    fn from(body: KeyPage<'_>) -> Self {
        Self {
            revision: body.revision,
            items: body.items.into_iter().map(Item::from).collect(),
            prefixes: body.prefixes.into_iter().flatten().map(CommonPrefix::from).collect(),
            next: body.next.map(Into::into),
            count: body.count,
        }
    }
}

impl From<PrefixItem<'_>> for CommonPrefix {
    fn from(body: PrefixItem<'_>) -> Self {
        Self {
            prefix: body.prefix.into(),
            binary_prefix: body.prefix_base64.map(|bytes| bytes.0.into_owned().into()),
            count: body.count,
        }
    }
}

impl From<KeyItem<'_>> for Item {
    fn from(body: KeyItem<'_>) -> Self {
        Self {
            key: body.key.into(),
            binary_key: body.key_base64.map(|key| key.0.into_owned().into()),
            revision: body.revision,
            created_revision: body.created_revision,
            version: body.version,
            size: body.size as u64,
            content_type: body.content_type.map(Into::into),
            expires_in: body.expires_in_ms.map(Duration::from_millis),
            session: body.session,
            value: body.value.map(|value| value.0.into_owned().into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{Item, ListOptions};
    use crate::mock_server::{MockServer, json};

    #[tokio::test]
    async fn raw_pages_continue_before_they_are_decoded() {
        let item = r#"{"key":"\"next\":","revision":3,"created_revision":2,"size":0}"#;
        let server = MockServer::start(vec![
            json(&format!(r#"{{"revision":9,"items":[{item}],"next":"b"}}"#)),
            json(r#"{"revision":9,"next":"c","items":[],"other":{"next":null}}"#),
        ])
        .await;
        let mut paginator = server.client().kv_paginate(ListOptions::default());
        let first = paginator.next_raw_page().await.unwrap().unwrap();
        let misplaced = paginator.next_raw_page().await.unwrap().unwrap();
        assert_eq!(
            server.request_lines(),
            ["GET /v1/kv?prefix=", "GET /v1/kv?prefix=&after=b&revision=9"]
        );
        assert_eq!(first.decode().unwrap().items[0].key, "\"next\":");
        assert!(misplaced.decode().is_err());
    }

    #[tokio::test]
    async fn paginator_reads_all_pages_at_one_revision() {
        let item = |key: &str| {
            format!(
                r#"{{"key":"{key}","revision":3,"created_revision":2,"size":2,"content_type":null,"expires_in_ms":null}}"#
            )
        };
        let last = r#"{"key":"c","revision":4,"created_revision":4,"version":1,"size":2,"content_type":"x/y","expires_in_ms":1500,"value":"AP8="}"#;
        let server = MockServer::start(vec![
            json(&format!(r#"{{"revision":9,"items":[{},{}],"next":"b"}}"#, item("a"), item("b"))),
            json(r#"{"revision":9,"items":[],"next":"bb"}"#),
            json(&format!(r#"{{"revision":9,"items":[{last}],"next":null}}"#)),
        ])
        .await;
        let mut paginator = server.client().kv_paginate(ListOptions {
            count: true,
            offset: 2,
            ..ListOptions::default()
        });
        let mut keys = Vec::new();
        let mut found = None;
        while let Some(item) = paginator.next().await.unwrap() {
            keys.push(item.key.clone());
            found = Some(item);
        }
        assert_eq!(keys, ["a", "b", "c"]);
        let expected = Item {
            key: "c".into(),
            binary_key: None,
            revision: 4,
            created_revision: 4,
            version: 1,
            size: 2,
            content_type: Some("x/y".into()),
            expires_in: Some(Duration::from_millis(1500)),
            session: None,
            value: Some(vec![0, 255].into()),
        };
        assert_eq!(found, Some(expected));
        assert_eq!(paginator.next().await.unwrap(), None);
        assert_eq!(
            server.request_lines(),
            [
                "GET /v1/kv?prefix=&offset=2&count=true",
                "GET /v1/kv?prefix=&after=b&revision=9",
                "GET /v1/kv?prefix=&after=bb&revision=9"
            ]
        );
    }
}
