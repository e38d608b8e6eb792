//! Reads of one key, and of a table.

use std::marker::PhantomData;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, Stream};
use futures_util::{StreamExt, TryStreamExt};
use hearth_api::kv::PAGE_KEYS_MAX;
use serde::de::DeserializeOwned;

use crate::backend::{Page, PageRequest};
use crate::{Entry, Error, Key, Result, Store, Table};

impl Store {
    /// Reads a key. The result is `Option<Entry<T>>`.
    ///
    /// Fails with [`Code::UnexpectedValue`](crate::Code::UnexpectedValue) if the value is not a `T`.
    pub fn get<T>(&self, key: impl Into<Key<T>>) -> Get<T> {
        Get { store: self.clone(), key: key.into(), is_local: false }
    }

    /// Reads a table, in the byte order of its keys. The result is `Vec<Entry<T>>`, as of one
    /// revision. For a large table, use [`List::limit`] or [`List::stream`].
    ///
    /// Fails with [`Code::UnexpectedValue`](crate::Code::UnexpectedValue) if a value is not a `T`.
    pub fn list<T>(&self, table: impl Into<Table<T>>) -> List<T> {
        let request = table.into().into_prefix().map(|prefix| PageRequest {
            prefix,
            after: None,
            revision: None,
            limit: PAGE_KEYS_MAX,
            is_reverse: false,
            is_count: false,
            is_local: false,
        });
        List { store: self.clone(), request, limit: usize::MAX, value: PhantomData }
    }
}

/// A request from [`Store::get`].
#[derive(Debug)]
#[must_use = "a request does nothing until it is awaited"]
pub struct Get<T> {
    store: Store,
    key: Key<T>,
    is_local: bool,
}

impl<T> Get<T> {
    /// Reads the node's own copy without asking the leader. That is faster and works without a
    /// quorum, but the result may be stale.
    pub fn local(self) -> Self {
        Self { is_local: true, ..self }
    }
}

impl<T: DeserializeOwned + 'static> IntoFuture for Get<T> {
    type Output = Result<Option<Entry<T>>>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let prefix_bytes = self.key.prefix_bytes;
            let entry = self.store.0.get(self.key.into_text()?, self.is_local).await?;
            entry.map(|entry| entry.decode(prefix_bytes)).transpose()
        })
    }
}

/// A request from [`Store::list`].
#[derive(Debug)]
#[must_use = "a request does nothing until it is awaited"]
pub struct List<T> {
    store: Store,
    pub(crate) request: Result<PageRequest>,
    limit: usize,
    value: PhantomData<fn() -> T>,
}

impl<T: DeserializeOwned + Send + 'static> List<T> {
    fn with(mut self, change: impl FnOnce(&mut PageRequest)) -> Self {
        self.request = self.request.map(|mut request| {
            change(&mut request);
            request
        });
        self
    }

    /// Starts after the entry `name`, which need not exist.
    pub fn after(self, name: impl std::fmt::Display) -> Self {
        self.with(|request| request.after = Some(format!("{}{name}", request.prefix)))
    }

    /// Returns at most `entries`.
    pub fn limit(self, entries: usize) -> Self {
        let per_page = u16::try_from(entries).unwrap_or(u16::MAX).clamp(1, PAGE_KEYS_MAX);
        Self { limit: entries, ..self.with(|request| request.limit = per_page) }
    }

    /// Lists in descending order.
    pub fn reverse(self) -> Self {
        self.with(|request| request.is_reverse = true)
    }

    /// See [`Get::local`].
    pub fn local(self) -> Self {
        self.with(|request| request.is_local = true)
    }

    /// Returns the number of keys in the table, up to `limit`. Fails if `after` is set.
    pub async fn count(self) -> Result<u64> {
        let request = PageRequest { is_count: true, limit: 1, ..self.request? };
        if request.after.is_some() {
            return Err(Error::exclusive("after and count"));
        }
        Ok(self.store.0.list(request).await?.count.min(self.limit as u64))
    }

    /// Returns the entries as a stream that holds one page at a time.
    ///
    /// It fails with [`Code::Compacted`](crate::Code::Compacted) if it is not read to the end
    /// within `history.retention`, which is 15 minutes by default.
    pub fn stream(self) -> BoxStream<'static, Result<Entry<T>>> {
        let entries = async move {
            let request = self.request?;
            let (prefix_bytes, page) =
                (request.prefix.len(), self.store.0.list(request.clone()).await?);
            let entries = continue_list(self.store, request, page);
            Result::<_>::Ok(entries.map(move |entry| entry?.decode(prefix_bytes)))
        };
        stream::once(entries).try_flatten().take(self.limit).boxed()
    }
}

impl<T: DeserializeOwned + Send + 'static> IntoFuture for List<T> {
    type Output = Result<Vec<Entry<T>>>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.stream().try_collect())
    }
}

/// Returns the entries of `first`, and then those of the other pages at the same revision.
pub(crate) fn continue_list(
    store: Store,
    request: PageRequest,
    first: Page,
) -> impl Stream<Item = Result<Entry<Bytes>>> {
    let request = PageRequest { revision: Some(first.revision), ..request };
    let cursor =
        |page: &Page| page.entries.last().filter(|_| page.has_more).map(|it| it.name.clone());
    let rest = stream::try_unfold(cursor(&first), move |after| {
        let (store, request) = (store.clone(), PageRequest { after, ..request.clone() });
        async move {
            if request.after.is_none() {
                return Ok(None);
            }
            let page = store.0.list(request).await?;
            let next = cursor(&page);
            Result::<_>::Ok(Some((stream::iter(page.entries).map(Ok), next)))
        }
    });
    stream::iter(first.entries).map(Ok).chain(rest.try_flatten())
}
