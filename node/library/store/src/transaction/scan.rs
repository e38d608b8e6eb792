//! Lists and counts that include the writes of their transaction.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, Stream};
use futures_util::{StreamExt, TryStreamExt};
use hearthdb_api::kv::PAGE_KEYS_MAX;
use serde::de::DeserializeOwned;

use crate::backend::{Expiry, KeyRange, PageRequest, Projection};
use crate::list::{Listed, Source, decode_all};
use crate::packed_keys::PackedKeys;
use crate::read::page_limit;
use crate::transaction::Transaction;
use crate::transaction::index_scan::{IndexOverlay, index_position, to_row};
use crate::transaction::write_set::Change;
use crate::{Entry, List, Name, Result};

/// The size of a stream's first page. Each is twice as large, so a stream that stops early has few conflicts.
const FIRST_PAGE_ROWS: usize = 32;

/// The effect of a transaction's writes on a range.
pub(super) struct Overlay {
    /// The parts in which the snapshot's keys are visible, in ascending order.
    pub(super) parts: Vec<KeyRange>,
    /// In the order of their keys.
    pub(super) changes: Vec<(String, Change)>,
}

impl Transaction {
    pub(super) fn overlay(&self, range: &KeyRange) -> Result<Overlay> {
        let writes = self.writes.lock();
        writes.check()?;
        Ok(Overlay { parts: writes.undeleted_parts(range), changes: writes.changes_in(range) })
    }

    pub(crate) async fn count_range(&self, range: KeyRange) -> Result<u64> {
        if let Some(index) = range.definition()? {
            return Box::pin(self.count_index(index, range)).await;
        }
        let (Overlay { parts, changes }, mut count) = (self.overlay(&range)?, 0);
        for part in &parts {
            count += self.snapshot.count(part.clone()).await?;
        }
        for (key, change) in changes {
            let is_visible = parts.iter().any(|part| part.contains(&key));
            count -= u64::from(is_visible && self.snapshot.get(&key).await?.is_some());
            count += u64::from(!matches!(change, Change::Delete));
        }
        Ok(count)
    }

    pub(crate) async fn scan_range(
        &self,
        request: PageRequest,
        limit: usize,
    ) -> Result<Vec<Entry<Bytes>>> {
        if let Some(index) = request.range.definition()? {
            return Box::pin(self.scan_index(&self.index_overlay(index)?, request, limit)).await;
        }
        self.scan_table(self.overlay(&request.remaining_range())?, request, limit).await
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

    /// `overlay` is that of the request's remaining range.
    async fn scan_table(
        &self,
        overlay: Overlay,
        request: PageRequest,
        limit: usize,
    ) -> Result<Vec<Entry<Bytes>>> {
        let Overlay { mut parts, changes } = overlay;
        if changes.is_empty() && parts == [request.remaining_range()] {
            return self.snapshot.scan(request, limit).await;
        }
        if request.is_reverse {
            parts.reverse();
        }
        // With this many entries of the snapshot, the list ends before the first one that is missing.
        let offset = usize::try_from(request.offset).unwrap_or(usize::MAX);
        let deletes = changes.iter().filter(|(_, change)| matches!(change, Change::Delete)).count();
        let needed = offset.saturating_add(limit).saturating_add(deletes);
        let mut merged = BTreeMap::new();
        for range in parts {
            let request = PageRequest { range, after: None, offset: 0, ..request };
            let entries = self.snapshot.scan(request, needed - merged.len()).await?;
            merged.extend(entries.into_iter().map(|entry| (entry.name.clone(), entry)));
        }
        for (key, mut change) in changes {
            if request.projection == Projection::Keys && matches!(change, Change::Add(_)) {
                change = Change::Put(Bytes::new(), Expiry::Keep);
            }
            let entry = change.apply(&key, merged.remove(&key))?;
            merged.extend(entry.map(|entry| (key, entry)));
        }
        let mut entries = Vec::from_iter(merged.into_values());
        if request.is_reverse {
            entries.reverse();
        }
        Ok(entries.into_iter().skip(offset).take(limit).collect())
    }
}

/// The rest of a stream.
struct Cursor {
    /// The writes from before the stream. With later ones, a row could move ahead and be listed again.
    writes: EarlierWrites,
    request: PageRequest,
    remaining: usize,
    page_rows: usize,
}

enum EarlierWrites {
    Table(Overlay),
    Index(IndexOverlay),
}

impl Cursor {
    fn new(tx: &Transaction, request: PageRequest, limit: usize) -> Result<Self> {
        let writes = match request.range.definition()? {
            Some(index) => EarlierWrites::Index(tx.index_overlay(index)?),
            None => EarlierWrites::Table(tx.overlay(&request.remaining_range())?),
        };
        // Each page of a table reads one more row for each delete, and must outweigh those.
        let page_rows = match &writes {
            EarlierWrites::Table(overlay) => overlay.changes.len().max(FIRST_PAGE_ROWS),
            EarlierWrites::Index(_) => FIRST_PAGE_ROWS,
        };
        Ok(Self { writes, request, remaining: limit, page_rows })
    }

    async fn next_page(&mut self, tx: &Transaction) -> Result<Vec<Entry<Bytes>>> {
        let rows = self.page_rows.min(self.remaining);
        let request = self.request.clone();
        let page = match &self.writes {
            EarlierWrites::Index(overlay) => tx.scan_index(overlay, request, rows).await?,
            EarlierWrites::Table(overlay) => {
                tx.scan_table(overlay.after(&request), request, rows).await?
            }
        };
        self.remaining = if page.len() < rows { 0 } else { self.remaining - rows };
        self.page_rows = (2 * rows).min(PAGE_KEYS_MAX.into()).max(rows);
        self.request.offset = 0;
        self.request.after = match (page.last(), &self.writes) {
            (Some(last), EarlierWrites::Index(overlay)) => {
                index_position(&overlay.index, &last.name, &last.value)?
            }
            (last, _) => last.map(|last| last.name.clone()),
        };
        Ok(page)
    }
}

impl Overlay {
    /// Returns the part for the remaining range of `request`.
    fn after(&self, request: &PageRequest) -> Self {
        let range = request.remaining_range();
        let parts = self
            .parts
            .iter()
            .map(|part| PageRequest { range: part.clone(), ..request.clone() }.remaining_range());
        let changes = self.changes.iter().filter(|(key, _)| range.contains(key));
        Self {
            parts: parts.filter(|part| !part.is_empty()).collect(),
            changes: changes.cloned().collect(),
        }
    }
}

impl<'a, T: DeserializeOwned + Send + 'static, K: Name, O> List<T, K, &'a Transaction, O> {
    /// Returns the entries as a stream that reads a page at a time, so a filter with a limit stops early. Only
    /// the pages that it has read can cause a conflict, or count for the limit of 64 MiB.
    ///
    /// It shows the transaction's writes from before this call, and none that follow. It continues after an
    /// entry that cannot be decoded.
    pub fn stream(self) -> impl Stream<Item = Result<Entry<T, K>>> + Send + Unpin + 'a {
        let tx = self.source;
        let prefix_bytes = self.table_prefix.len();
        let cursor = self.request.and_then(|request| Cursor::new(tx, request, self.limit));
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
        decode: impl Fn(&Entry<Bytes>) -> Result<R>,
    ) -> Result<Vec<R>> {
        let rows = decode_all(entries.iter().map(decode));
        self.writes.lock().record_listed(entries);
        rows
    }

    fn count(&self, request: PageRequest) -> BoxFuture<'_, Result<u64>> {
        Box::pin(self.count_range(request.range))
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
