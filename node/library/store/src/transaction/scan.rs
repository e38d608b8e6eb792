//! Lists that include the writes of their transaction.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, Stream};
use futures_util::{StreamExt, TryStreamExt};
use hearthdb_api::kv::PAGE_KEYS_MAX;
use hearthdb_model::index::IndexDefinition;
use serde::de::DeserializeOwned;

use crate::backend::{
    self, Expiry, KeyRange, ListMemory, PageRequest, Projection, UNCHECKED_TRANSACTION_BYTES_MAX,
};
use crate::list::{Listed, Source, decode_all};
use crate::packed_keys::PackedKeys;
use crate::read::page_limit;
use crate::transaction::Transaction;
use crate::transaction::change::Change;
use crate::transaction::overlay::{Overlay, members};
use crate::transaction::positions::to_row;
use crate::{Entry, List, Name, Result};

/// The size of a stream's first page. Each is twice as large, so a stream that stops early has few conflicts.
const FIRST_PAGE_ROWS: usize = 32;

/// Later lists skip a run of this many hidden rows. Each run that they skip costs a request and a condition,
/// so they read the shorter ones again.
const SKIPPED_ROWS_MIN: usize = 16;

impl Transaction {
    /// Makes this a page of a bulk change.
    pub(crate) fn mark_bulk(&self) {
        self.snapshot.is_bulk.get_or_init(|| ());
    }

    /// Returns `request` by the rule of `::lower` that its index has.
    pub(crate) async fn resolve(&self, mut request: PageRequest) -> Result<PageRequest> {
        if let Some(unicode) = request.take_unicode()
            && self.snapshot.lowers_every_letter(request.range.subject()).await?
        {
            return Ok(unicode);
        }
        Ok(request)
    }

    pub(crate) async fn scan_range(
        &self,
        request: PageRequest,
        limit: usize,
    ) -> Result<Vec<Entry<Bytes>>> {
        let request = self.resolve(request).await?;
        let index = request.range.definition()?;
        let mut overlay = self.writes.lock().overlay(&request.remaining_range())?;
        to_rows(index.as_ref(), self.scan_positions(overlay.as_mut(), request, limit).await?)
    }

    /// Returns up to `limit` keys, which do not count for the limit of 64 MiB, and the lowest and highest of
    /// their positions. It records no read, so the transaction must be read-only, and its snapshot current.
    pub(crate) async fn scan_keys(
        &self,
        mut request: PageRequest,
        mut limit: usize,
    ) -> Result<(PackedKeys, Option<[String; 2]>)> {
        let index = request.range.definition()?;
        let mut keys = PackedKeys::new(self.snapshot.list_memory());
        let mut first = None;
        while limit > 0 {
            request.limit = page_limit(limit);
            let page = self.snapshot.unrecorded_page(request.clone()).await?;
            request.offset = 0;
            first = first.or_else(|| page.entries.first().map(|entry| entry.name.clone()));
            request.after = page.entries.last().map(|entry| entry.name.clone()).or(request.after);
            limit -= page.entries.len();
            for entry in page.entries {
                keys.push(match &index {
                    Some(index) => to_row(index, entry)?.name,
                    None => entry.name,
                });
            }
            self.snapshot.read(request.range.subject(), keys.reserve()).await?;
            if !page.has_more {
                break;
            }
        }
        let ends = first.zip(request.after).map(|(first, last)| match request.is_reverse {
            true => [last, first],
            false => [first, last],
        });
        Ok((keys, ends))
    }

    /// Returns up to `limit` entries, whose names are their positions.
    async fn scan_positions(
        &self,
        overlay: Option<&mut Overlay>,
        request: PageRequest,
        limit: usize,
    ) -> Result<Vec<Entry<Bytes>>> {
        match overlay {
            _ if request.remaining_range().is_empty() => Ok(Vec::new()),
            None => self.snapshot.scan(request, limit).await,
            // Boxed, so that it does not enlarge the future of every list.
            Some(overlay) => Box::pin(self.scan_written(overlay, request, limit)).await,
        }
    }

    /// Like [`Transaction::scan_positions`]. It merges the first written rows with the first stored ones.
    pub(super) async fn scan_written(
        &self,
        overlay: &mut Overlay,
        request: PageRequest,
        limit: usize,
    ) -> Result<Vec<Entry<Bytes>>> {
        // It may read no snapshot, so a loop of it could not be cancelled otherwise.
        tokio::task::consume_budget().await;
        self.place_rows(overlay).await?;
        let offset = usize::try_from(request.offset).unwrap_or(usize::MAX);
        let needed = offset.saturating_add(limit);
        let mut range = request.remaining_range();
        let written = in_order(members(&overlay.added.set, &range), request.is_reverse);
        let written = Vec::from_iter(written.take(needed).cloned());
        if let Some(last) = written.last().filter(|_| written.len() == needed) {
            range = range.through(last.clone(), request.is_reverse);
        }
        let stored_request = PageRequest { range, after: None, offset: 0, ..request };
        let stored = self.stored_rows(overlay, &stored_request, needed).await?;
        self.writes.lock().keep_overlay(&request.range, overlay);

        let mut rows = BTreeMap::from_iter(written.into_iter().map(|position| (position, None)));
        rows.extend(stored.into_iter().map(|entry| (entry.name.clone(), Some(entry))));
        let rows = in_order(rows.into_iter(), request.is_reverse).skip(offset).take(limit);
        let mut entries = Vec::new();
        for (position, stored) in rows {
            let key = overlay.key_at(&position)?;
            let entry = match overlay.change(key).cloned() {
                None => stored,
                Some(_) if request.projection == Projection::Keys => {
                    Some(backend::entry(String::new(), Bytes::new(), 0, None))
                }
                // It needs the old row, which may be outside the range.
                Some(change @ (Change::Put(_, Expiry::Keep) | Change::Merge(..)))
                    if overlay.index.is_some() =>
                {
                    change.apply(key, self.snapshot.get(key).await?)?
                }
                Some(change) => change.apply(key, stored)?,
            };
            entries.extend(entry.map(|entry| Entry { name: position, ..entry }));
        }
        Ok(entries)
    }

    /// Returns at least the first `needed` rows of the snapshot that `overlay` does not hide, or all. Adds the
    /// long runs of other rows to [`Overlay::hidden`].
    async fn stored_rows(
        &self,
        overlay: &mut Overlay,
        request: &PageRequest,
        needed: usize,
    ) -> Result<Vec<Entry<Bytes>>> {
        let is_reverse = request.is_reverse;
        let after_rows = |rows: &[Entry<Bytes>]| {
            let after = rows.last().map(|last| last.name.clone());
            PageRequest { after, ..request.clone() }.remaining_range()
        };
        let mut rows = Vec::new();
        let mut hidden_rows = 0;
        let mut run = HiddenRun::default();
        let mut rest = Some(request.range.clone());
        while rows.len() < needed
            && let Some(range) = rest.take()
        {
            let Some((gap, later)) = overlay.hidden.first_gap(range.clone(), is_reverse) else {
                break;
            };
            let has_skipped =
                if is_reverse { gap.end != range.end } else { gap.start != range.start };
            if has_skipped {
                run.rows = SKIPPED_ROWS_MIN;
                run.bound = if is_reverse { gap.end.clone() } else { Some(gap.start.clone()) };
            }
            // Each scan becomes a condition of the commit, so they grow geometrically.
            let limit = (needed - rows.len()).max(hidden_rows);
            let entries = self
                .snapshot
                .scan(PageRequest { range: gap, after: None, ..*request }, limit)
                .await?;
            rest = match entries.get(limit - 1) {
                Some(last) => Some(range.after(last.name.clone(), is_reverse)),
                None => later,
            };
            for entry in entries {
                if overlay.hides(&entry.name)? {
                    hidden_rows += 1;
                    run.rows += 1;
                    run.bound = Some(if is_reverse { entry.name } else { entry.name + "\0" });
                    continue;
                }
                std::mem::take(&mut run).end(overlay, || after_rows(&rows), is_reverse);
                rows.push(entry);
            }
        }
        run.end(overlay, || after_rows(&rows), is_reverse);
        Ok(rows)
    }
}

/// The hidden rows that follow the last visible one.
#[derive(Default)]
struct HiddenRun {
    /// A run that adjoins a known one counts as long.
    rows: usize,
    /// The bound at which it ends, in list order.
    bound: Option<String>,
}

impl HiddenRun {
    /// Records the run if it is long. It is at the beginning of `range`.
    fn end(self, overlay: &mut Overlay, range: impl FnOnce() -> KeyRange, is_reverse: bool) {
        if let Some(bound) = self.bound.filter(|_| self.rows >= SKIPPED_ROWS_MIN) {
            let range = if is_reverse { range().starting_at(bound) } else { range().before(bound) };
            overlay.hidden.insert(&range);
        }
    }
}

fn in_order<T>(
    mut items: impl DoubleEndedIterator<Item = T>,
    is_reverse: bool,
) -> impl Iterator<Item = T> {
    std::iter::from_fn(move || if is_reverse { items.next_back() } else { items.next() })
}

fn to_rows(
    index: Option<&IndexDefinition>,
    entries: Vec<Entry<Bytes>>,
) -> Result<Vec<Entry<Bytes>>> {
    match index {
        Some(index) => entries.into_iter().map(|entry| to_row(index, entry)).collect(),
        None => Ok(entries),
    }
}

/// The rest of a stream.
struct Cursor {
    index: Option<IndexDefinition>,
    /// The writes from before the stream. With later ones, a row could move ahead and be listed again.
    overlay: Option<Overlay>,
    request: PageRequest,
    remaining: usize,
    page_rows: usize,
    /// Until the first page, the cursor that takes over if the index lowers every letter.
    unicode: Option<Box<Cursor>>,
}

impl Cursor {
    fn new(tx: &Transaction, mut request: PageRequest, limit: usize) -> Result<Self> {
        let unicode =
            request.take_unicode().map(|request| Self::new(tx, request, limit).map(Box::new));
        let unicode = unicode.transpose()?;
        let index = request.range.definition()?;
        let overlay = tx.writes.lock().overlay(&request.remaining_range())?;
        Ok(Self { index, overlay, request, remaining: limit, page_rows: FIRST_PAGE_ROWS, unicode })
    }

    async fn next_page(&mut self, tx: &Transaction) -> Result<Vec<Entry<Bytes>>> {
        if let Some(unicode) = self.unicode.take()
            && tx.snapshot.lowers_every_letter(self.request.range.subject()).await?
        {
            *self = *unicode;
        }
        let rows = self.page_rows.min(self.remaining);
        let page = tx.scan_positions(self.overlay.as_mut(), self.request.clone(), rows).await?;
        self.remaining = if page.len() < rows { 0 } else { self.remaining - rows };
        self.page_rows = (2 * rows).min(PAGE_KEYS_MAX.into());
        self.request.offset = 0;
        self.request.after = page.last().map(|last| last.name.clone());
        to_rows(self.index.as_ref(), page)
    }
}

impl<'a, T: DeserializeOwned + Send + 'static, K: Name, O> List<T, K, &'a Transaction, O> {
    /// Returns the entries as a stream that reads a page at a time, so a filter with a limit stops early. Only
    /// the pages that it has read can cause a conflict, or count for the limit of 64 MiB.
    ///
    /// It shows the transaction's writes from before this call, and none that follow. It continues after an
    /// entry that cannot be decoded.
    pub fn stream(mut self) -> impl Stream<Item = Result<Entry<T, K>>> + Send + Unpin + 'a {
        let tx = self.source;
        let prefix_bytes = self.table_prefix.len();
        let cursor = self.take_request().and_then(|request| Cursor::new(tx, request, self.limit));
        let pages = stream::try_unfold(cursor, move |cursor| async move {
            let mut cursor = cursor?;
            if cursor.remaining == 0 {
                return Ok(None);
            }
            let page = cursor.next_page(tx).await?;
            Result::<_>::Ok(Some((stream::iter(page).map(Ok), Ok(cursor))))
        });
        let rows = pages.try_flatten().map(move |entry: Result<Entry<Bytes>>| {
            let entry = entry?;
            let row = entry.decode(prefix_bytes);
            tx.writes.lock().record_read(entry.name, Some(entry.value));
            row
        });
        rows.boxed()
    }
}

impl Source for &Transaction {
    fn scan(&self, request: PageRequest, limit: usize) -> BoxFuture<'_, Result<Listed>> {
        Box::pin(async move { self.scan_range(request, limit).await.map(Listed::from) })
    }

    fn decode<R>(
        &self,
        entries: Vec<Entry<Bytes>>,
        decode: impl FnMut(&Entry<Bytes>) -> Result<R>,
    ) -> Result<Vec<R>> {
        let rows = decode_all(entries.iter().map(decode));
        self.writes.lock().record_listed(entries);
        rows
    }

    fn memory_to_check(&self, bytes: usize) -> Option<Box<dyn ListMemory>> {
        (bytes > UNCHECKED_TRANSACTION_BYTES_MAX).then(|| self.snapshot.list_memory())?
    }

    fn count(&self, request: PageRequest) -> BoxFuture<'_, Result<u64>> {
        Box::pin(async move { self.count_range(self.resolve(request).await?.range).await })
    }
}

impl<'a, T: DeserializeOwned + 'static, K: Name, O: 'static> IntoFuture
    for List<T, K, &'a Transaction, O>
{
    type Output = Result<Vec<Entry<T, K>>>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.entries())
    }
}
