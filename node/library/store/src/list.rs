//! Lists of a table or an index, from a store or within a transaction.

use std::marker::PhantomData;
use std::ops::Bound;
use std::pin::pin;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, Stream};
use futures_util::{StreamExt, TryStreamExt};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::backend::{
    KeyRange, LISTED_ROW_BYTES, ListMemory, PageRequest, Projection, UNRESERVED_BYTES_MAX,
};
use crate::name::{bounded, decode_name, key_text};
use crate::read::{continue_list, count_of, first_page, page_limit};
use crate::term::Term;
use crate::{
    Argument, Bounds, ByName, ByValue, Code, Entry, Error, Name, Result, Selection, Store, ToName,
};

const TOO_LARGE_REMEDY: &str = "Read it with `stream()`, or in pages with `limit` and `after`";

impl Store {
    /// Reads a table, in the order of its names. The result is `Vec<Entry<T, K>>`, as of one
    /// revision. For a large table, use [`List::limit`] or [`List::stream`].
    ///
    /// It also reads an [`Index`](crate::Index), or a part of one. That is a
    /// [transaction](Store::transact), so it can read 64 MiB. For more, use a stream.
    ///
    /// Fails with [`Code::UnexpectedValue`] if a value is not a `T`,
    /// or a name is not a `K`. In a node, it fails with [`Code::ResultTooLarge`]
    /// if the rows cannot fit in the node's memory. Large lists that do fit take turns.
    pub fn list<T, K, O>(&self, rows: impl Into<Selection<T, K, O>>) -> List<T, K, Self, O> {
        List::new(self.clone(), rows.into())
    }

    pub(crate) fn entries(
        self,
        request: PageRequest,
        limit: usize,
    ) -> impl Stream<Item = Result<Entry<Bytes>>> {
        let entries = async move {
            let request = PageRequest { limit: page_limit(limit), ..request };
            let page = self.backend()?.list(request.clone()).await?;
            Result::<_>::Ok(continue_list(self, request, page))
        };
        stream::once(entries).try_flatten().take(limit)
    }

    /// Collects the entries of a table. Once they exceed a page, it reserves the memory for all.
    async fn collect(&self, request: PageRequest, limit: usize) -> Result<Listed> {
        let mut stream = pin!(self.clone().entries(request.clone(), limit));
        let mut listed = Listed::from(Vec::new());
        let (mut bytes, mut reserved_bytes) = (0, UNRESERVED_BYTES_MAX);
        while let Some(entry) = stream.try_next().await? {
            bytes += LISTED_ROW_BYTES + entry.name.len() + entry.value.len();
            if bytes > reserved_bytes {
                reserved_bytes = usize::MAX;
                listed.memory = listed.memory.or_else(|| self.0.list_memory());
                if let Some(memory) = &mut listed.memory {
                    // If rows have shrunk since the list began, this is too little, and is repeated.
                    let rest = PageRequest { after: Some(entry.name.clone()), ..request.clone() };
                    let rows = limit - listed.entries.len() - 1;
                    reserved_bytes = bytes + memory.measure(rest, rows).await?;
                    memory.hold(reserved_bytes, TOO_LARGE_REMEDY).await?;
                    memory.check_reserve(reserved_bytes)?;
                }
            }
            listed.entries.push(entry);
        }
        Ok(listed)
    }
}

/// Entries whose names are whole keys, and the memory that is reserved for them until they are decoded.
#[expect(missing_debug_implementations, reason = "a reservation has none")]
pub struct Listed {
    entries: Vec<Entry<Bytes>>,
    memory: Option<Box<dyn ListMemory>>,
}

impl From<Vec<Entry<Bytes>>> for Listed {
    fn from(entries: Vec<Entry<Bytes>>) -> Self {
        Self { entries, memory: None }
    }
}

/// A store or a transaction. Other crates cannot name this trait.
pub trait Source: Send + Sync {
    /// Returns up to `limit` entries, beginning with those of `request`.
    fn scan(&self, request: PageRequest, limit: usize) -> BoxFuture<'_, Result<Listed>>;
    /// Decodes the entries for the application. Each is freed at once, unless the source needs it.
    fn decode<R>(
        &self,
        entries: Vec<Entry<Bytes>>,
        mut decode: impl FnMut(&Entry<Bytes>) -> Result<R>,
    ) -> Result<Vec<R>> {
        decode_all(entries.into_iter().map(|entry| decode(&entry)))
    }
    /// Returns the means to check the node's reserve, if a list of `bytes` is large enough to be refused for it.
    fn memory_to_check(&self, bytes: usize) -> Option<Box<dyn ListMemory>>;
    /// Returns the number of keys in the range of `request`.
    fn count(&self, request: PageRequest) -> BoxFuture<'_, Result<u64>>;
}

/// Like `collect`, but allocates only once.
pub(crate) fn decode_all<R>(mut rows: impl ExactSizeIterator<Item = Result<R>>) -> Result<Vec<R>> {
    let mut decoded = Vec::with_capacity(rows.len());
    rows.try_for_each(|row| row.map(|row| decoded.push(row)))?;
    Ok(decoded)
}

impl Source for Store {
    fn scan(&self, request: PageRequest, limit: usize) -> BoxFuture<'_, Result<Listed>> {
        // An index has no history, so only a transaction can read several pages of one state.
        if request.range.index.is_some() {
            return Box::pin(self.read_snapshot(async move |tx| {
                tx.scan_range(request, limit).await.map(Listed::from)
            }));
        }
        Box::pin(self.collect(request, limit))
    }

    fn memory_to_check(&self, bytes: usize) -> Option<Box<dyn ListMemory>> {
        (bytes > UNRESERVED_BYTES_MAX).then(|| self.0.list_memory())?
    }

    fn count(&self, request: PageRequest) -> BoxFuture<'_, Result<u64>> {
        if request.range.index.is_some() {
            return Box::pin(self.read_snapshot(async move |tx| {
                tx.count_range(tx.resolve(request).await?.range).await
            }));
        }
        Box::pin(async move { Ok(self.backend()?.list(request).await?.count) })
    }
}

impl PageRequest {
    /// Returns the part of the range that follows `after`.
    pub fn remaining_range(&self) -> KeyRange {
        match self.after.clone() {
            Some(key) => self.range.clone().after(key, self.is_reverse),
            None => self.range.clone(),
        }
    }
}

/// A request from [`Store::list`] or [`Transaction::list`](crate::Transaction::list).
///
/// As in SQL, the options apply in a fixed order: `range`, `reverse`, `after`, `offset`, `limit`.
#[derive(Debug)]
#[must_use = "a request does nothing until it is awaited"]
pub struct List<T, K = String, S = Store, O = ByName> {
    pub(crate) source: S,
    request: Result<PageRequest>,
    /// See [`Rows::lacks_none`](crate::selection::Rows::lacks_none). A bound excludes `None` in any case.
    lacks_none: bool,
    pub(crate) limit: usize,
    pub(crate) table_prefix: String,
    term: Term,
    types: PhantomData<Selection<T, K, O>>,
}

impl<T, K, S, O> List<T, K, S, O> {
    pub(crate) fn new(source: S, selection: Selection<T, K, O>) -> Self {
        let lacks_none = selection.rows.as_ref().is_ok_and(|rows| rows.lacks_none);
        let (request, table_prefix, term) = match selection.rows {
            Ok(rows) => (Ok(first_page(rows.range)), rows.table_prefix, rows.term),
            Err(error) => (Err(error), String::new(), Term::default()),
        };
        let limit = usize::MAX;
        Self { source, request, lacks_none, limit, table_prefix, term, types: PhantomData }
    }

    /// Returns the request, once all options are set.
    pub(crate) fn take_request(&mut self) -> Result<PageRequest> {
        if self.lacks_none && self.request.is_ok() {
            let detail = "index query: the first field is an Option, and the rows in which it is None \
                are not in the index. To list only the others, omit that Option from the type of the \
                index. To list all, put a field that every row has before it";
            return Err(Error::new(Code::InvalidParameter, detail).misuse());
        }
        std::mem::replace(&mut self.request, Ok(first_page(KeyRange::prefix(String::new()))))
    }

    fn with(mut self, change: impl FnOnce(&mut PageRequest)) -> Self {
        if let Ok(request) = &mut self.request {
            change(request);
        }
        self
    }
}

impl<T, K: Name, S, const IS_INDEX: bool> List<T, K, S, ByName<IS_INDEX>> {
    /// Selects the entries whose names are in a range, such as `10..20`, `"a".."c"` or `since..`.
    pub fn range(self, names: impl Bounds<K, Value: ToName<K>>) -> Self {
        let narrow = |it: PageRequest| Ok(PageRequest { range: bounded(it.range, names)?, ..it });
        Self { request: self.request.and_then(narrow), ..self }
    }

    /// Starts after the entry `name`, which need not exist.
    pub fn after(self, name: impl ToName<K>) -> Self {
        self.with(|request| request.after = Some(key_text(&request.range.prefix, &name)))
    }
}

impl<T, K: Name, S, V> List<T, K, S, ByValue<V>> {
    /// Selects the entries whose indexed values are in a range, such as `10..20` or `since..`.
    ///
    /// As in SQL, `None` is not less than a value, so `..Some(3)` excludes it. To include it, write
    /// `None..Some(3)`. The range `..` has no condition, and selects every entry.
    ///
    /// The list fails with [`Code::InvalidParameter`] if it would compare
    /// enums, which sort by their names, or if bounds with several fields would enclose a `None` that the
    /// upper bound does not admit. Select the leading fields with [`within`](crate::Index::within) then.
    pub fn range(self, values: impl Bounds<V, Value: Serialize>) -> Self {
        let bounds = (values.start_bound(), values.end_bound());
        let lacks_none = self.lacks_none && matches!(bounds, (Bound::Unbounded, Bound::Unbounded));
        let narrow = |it: PageRequest| {
            Ok(PageRequest { range: self.term.bounded::<V, _>(it.range, values)?, ..it })
        };
        Self { request: self.request.and_then(narrow), lacks_none, ..self }
    }

    /// Starts after the entry with this indexed value and this name, which need not exist.
    pub fn after(self, (value, name): (impl Argument<V> + Serialize, impl ToName<K>)) -> Self {
        let request = self.request.and_then(|request| {
            let position = self.term.complete(&value)? + &key_text(&self.table_prefix, &name);
            Ok(PageRequest { after: Some(position), ..request })
        });
        Self { request, ..self }
    }
}

impl<T, K: Name, S: Source, O> List<T, K, S, O> {
    /// Lists in descending order.
    pub fn reverse(self) -> Self {
        self.with(|request| request.is_reverse = true)
    }

    /// Skips `entries`, in logarithmic time. A transaction that has written to the range reads them.
    pub fn offset(self, entries: usize) -> Self {
        self.with(|request| request.offset = entries as u64)
    }

    /// Returns at most `entries`.
    pub fn limit(self, entries: usize) -> Self {
        Self { limit: entries, ..self }
    }

    /// Returns the number of entries that the list would have, in logarithmic time. For the total of
    /// all pages, omit `after`, `offset` and `limit`.
    pub async fn count(mut self) -> Result<u64> {
        let list = self.take_request()?;
        let request = PageRequest { is_local: list.is_local, ..count_of(list.remaining_range()) };
        Ok(self.source.count(request).await?.saturating_sub(list.offset).min(self.limit as u64))
    }

    /// Returns only the names, without reading or decoding the values.
    pub async fn names(mut self) -> Result<Vec<K>> {
        let request = PageRequest { projection: Projection::Keys, ..self.take_request()? };
        let prefix_bytes = self.table_prefix.len();
        let listed = self.source.scan(request, self.limit).await?;
        decode_all(listed.entries.into_iter().map(|entry| decode_name(&entry.name, prefix_bytes)))
    }

    /// Returns the first entry, if there is one, and reads no other.
    pub async fn first(self) -> Result<Option<Entry<T, K>>>
    where
        T: DeserializeOwned,
    {
        Ok(Self { limit: self.limit.min(1), ..self }.entries().await?.pop())
    }

    pub(crate) async fn entries(mut self) -> Result<Vec<Entry<T, K>>>
    where
        T: DeserializeOwned,
    {
        let request = self.take_request()?;
        let prefix_bytes = self.table_prefix.len();
        let listed = self.source.scan(request, self.limit).await?;
        // A row may take many times its stored size. Half of a response with all rows must fit outside the reserve.
        let bytes: usize = listed.entries.iter().map(|entry| entry.value.len()).sum();
        let mut memory = self.source.memory_to_check(bytes);
        self.source.decode(listed.entries, |entry| {
            memory.as_mut().map_or(Ok(()), |memory| memory.check_reserve(bytes / 2))?;
            entry.decode(prefix_bytes)
        })
    }
}

impl<T, K> List<T, K> {
    /// See [`Get::local`](crate::Get::local). It is not available for an index.
    pub fn local(self) -> Self {
        self.with(|request| request.is_local = true)
    }
}

impl<T: DeserializeOwned + 'static, K: Name, O: 'static> IntoFuture for List<T, K, Store, O> {
    type Output = Result<Vec<Entry<T, K>>>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.entries())
    }
}
