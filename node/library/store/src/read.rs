//! Reads of one key, and of consecutive pages.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, Stream};
use futures_util::{StreamExt, TryStreamExt};
use hearthdb_api::kv::PAGE_KEYS_MAX;
use serde::de::DeserializeOwned;

use crate::backend::{KeyRange, Page, PageRequest, Projection};
use crate::{Entry, Key, Name, Result, Store};

impl Store {
    /// Reads a key. The result is `Option<Entry<T, K>>`.
    ///
    /// Fails with [`Code::UnexpectedValue`](crate::Code::UnexpectedValue) if the value is not a `T`.
    pub fn get<T, K>(&self, key: impl Into<Key<T, K>>) -> Get<T, K> {
        Get { store: self.clone(), key: key.into(), is_local: false }
    }
}

/// A request from [`Store::get`].
#[derive(Debug)]
#[must_use = "a request does nothing until it is awaited"]
pub struct Get<T, K = String> {
    store: Store,
    key: Key<T, K>,
    is_local: bool,
}

impl<T, K> Get<T, K> {
    /// Reads the node's own copy without asking the leader. That is faster and works without a
    /// quorum, but the result may be stale.
    pub fn local(self) -> Self {
        Self { is_local: true, ..self }
    }
}

impl<T: DeserializeOwned + 'static, K: Name> IntoFuture for Get<T, K> {
    type Output = Result<Option<Entry<T, K>>>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let prefix_bytes = self.key.prefix_bytes;
            let entry = self.store.backend()?.get(self.key.into_text()?, self.is_local).await?;
            entry.map(|entry| entry.decode(prefix_bytes)).transpose()
        })
    }
}

/// Returns the request for the first entries of `range`.
pub(crate) fn first_page(range: KeyRange) -> PageRequest {
    PageRequest {
        range,
        after: None,
        offset: 0,
        revision: None,
        limit: PAGE_KEYS_MAX,
        is_reverse: false,
        projection: Projection::Entries,
        is_local: false,
    }
}

/// Returns the request for the number of keys in `range`.
pub(crate) fn count_of(range: KeyRange) -> PageRequest {
    PageRequest { projection: Projection::Count, limit: 1, ..first_page(range) }
}

/// Returns the limit of a page for a list that needs this many more entries.
pub(crate) fn page_limit(entries: usize) -> u16 {
    u16::try_from(entries).unwrap_or(u16::MAX).clamp(1, PAGE_KEYS_MAX)
}

/// Returns the entries of `first`, and then those of the other pages at the same revision.
pub(crate) fn continue_list(
    store: Store,
    request: PageRequest,
    first: Page,
) -> impl Stream<Item = Result<Entry<Bytes>>> {
    let request = PageRequest { revision: Some(first.revision), offset: 0, ..request };
    let cursor =
        |page: &Page| page.entries.last().filter(|_| page.has_more).map(|it| it.name.clone());
    let rest = stream::try_unfold(cursor(&first), move |after| {
        let (store, request) = (store.clone(), PageRequest { after, ..request.clone() });
        async move {
            if request.after.is_none() {
                return Ok(None);
            }
            let page = store.backend()?.list(request).await?;
            let next = cursor(&page);
            Result::<_>::Ok(Some((stream::iter(page.entries).map(Ok), next)))
        }
    });
    stream::iter(first.entries).map(Ok).chain(rest.try_flatten())
}
