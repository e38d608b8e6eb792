//! Lists and counts that include the writes of their transaction.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use serde::de::DeserializeOwned;

use crate::backend::{Expiry, KeyRange, PageRequest, Projection};
use crate::list::Source;
use crate::transaction::Transaction;
use crate::transaction::write_set::Change;
use crate::{Entry, List, Name, Result};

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
            return Box::pin(self.scan_index(index, request, limit)).await;
        }
        let range = request.remaining_range();
        let Overlay { mut parts, changes } = self.overlay(&range)?;
        if changes.is_empty() && parts == [range] {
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

impl Source for &Transaction {
    fn scan(&self, request: PageRequest, limit: usize) -> BoxFuture<'_, Result<Vec<Entry<Bytes>>>> {
        Box::pin(self.scan_range(request, limit))
    }

    fn record_listed(&self, entries: Vec<Entry<Bytes>>) {
        self.writes.lock().record_listed(entries);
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
