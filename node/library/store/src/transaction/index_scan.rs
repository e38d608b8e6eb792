//! Lists and counts of an index that include the writes of their transaction.
//!
//! A write hides its row wherever the snapshot has it, and a put adds the row at its new position.

use std::collections::BTreeMap;

use bytes::Bytes;
use hearthdb_model::index::IndexDefinition;

use crate::backend::{Expiry, KeyRange, PageRequest, Projection};
use crate::read::first_page;
use crate::transaction::Transaction;
use crate::transaction::scan::Overlay;
use crate::transaction::write_set::Change;
use crate::{Code, Entry, Error, Result};

/// The effect of a transaction's writes on an index.
pub(super) struct IndexOverlay {
    pub(super) index: IndexDefinition,
    table: Overlay,
    has_range_delete: bool,
}

enum Row<'a> {
    Stored(Entry<Bytes>),
    Put(&'a str, &'a Change),
}

/// Returns the position of a row, unless the index leaves it out.
pub(crate) fn index_position(
    index: &IndexDefinition,
    key: &str,
    json: &[u8],
) -> Result<Option<String>> {
    let term = index.term(json).map_err(|reason| {
        let detail = format!("the value of {key:?} does not fit {index}: {reason}");
        Error::new(Code::InvalidBody, detail).private().with_index(index.name())
    })?;
    Ok(term.map(|term| term + key))
}

/// Replaces the position in the name of `entry` with its key.
pub(crate) fn to_row(index: &IndexDefinition, mut entry: Entry<Bytes>) -> Result<Entry<Bytes>> {
    let key = index.row_key(&entry.name).ok_or_else(|| {
        Error::new(Code::Internal, format!("the index {index} has an invalid entry"))
    })?;
    entry.name.drain(..entry.name.len() - key.len());
    Ok(entry)
}

impl IndexOverlay {
    /// Returns the position of a row, if it is in `range`.
    fn position(&self, range: &KeyRange, key: &str, json: &[u8]) -> Result<Option<String>> {
        Ok(index_position(&self.index, key, json)?.filter(|position| range.contains(position)))
    }

    fn is_unwritten(&self, key: &str) -> bool {
        self.table.parts.iter().any(|part| part.contains(key))
            && self.table.changes.binary_search_by(|(other, _)| other.as_str().cmp(key)).is_err()
    }
}

impl Transaction {
    pub(super) fn index_overlay(&self, index: IndexDefinition) -> Result<IndexOverlay> {
        let keys = KeyRange::prefix(index.prefix().to_owned());
        let table = self.overlay(&keys)?;
        Ok(IndexOverlay { has_range_delete: table.parts != [keys], index, table })
    }

    /// Returns the rows that the transaction has put into `range`, by position.
    async fn put_rows<'a>(
        &self,
        overlay: &'a IndexOverlay,
        range: &KeyRange,
    ) -> Result<BTreeMap<String, Row<'a>>> {
        let mut rows = BTreeMap::new();
        for (key, change) in &overlay.table.changes {
            if let Change::Put(json, _) = change {
                rows.extend(overlay.position(range, key, json)?.zip(Some(Row::Put(key, change))));
            } else if let Change::Merge(..) = change
                && let Some(row) = change.clone().apply(key, self.snapshot.get(key).await?)?
            {
                rows.extend(overlay.position(range, key, &row.value)?.zip(Some(Row::Stored(row))));
            }
        }
        Ok(rows)
    }

    pub(super) async fn count_index(&self, index: IndexDefinition, range: KeyRange) -> Result<u64> {
        let overlay = self.index_overlay(index)?;
        // The deleted rows may be anywhere in the index.
        if overlay.has_range_delete || range.is_empty() {
            let request = PageRequest { projection: Projection::Keys, ..first_page(range) };
            return Ok(self.scan_index(&overlay, request, usize::MAX).await?.len() as u64);
        }
        let mut count = self.snapshot.count(range.clone()).await?;
        for (key, _) in &overlay.table.changes {
            if count > 0
                && let Some(old) = self.snapshot.get(key).await?
            {
                count -= u64::from(overlay.position(&range, key, &old.value)?.is_some());
            }
        }
        Ok(count + self.put_rows(&overlay, &range).await?.len() as u64)
    }

    pub(super) async fn scan_index(
        &self,
        overlay: &IndexOverlay,
        request: PageRequest,
        limit: usize,
    ) -> Result<Vec<Entry<Bytes>>> {
        let range = request.remaining_range();
        if range.is_empty() {
            return Ok(Vec::new());
        }
        if overlay.table.changes.is_empty() && !overlay.has_range_delete {
            let entries = self.snapshot.scan(request, limit).await?;
            return entries.into_iter().map(|entry| to_row(&overlay.index, entry)).collect();
        }
        let offset = usize::try_from(request.offset).unwrap_or(usize::MAX);
        let mut rows = self.put_rows(overlay, &range).await?;
        rows.extend(self.unwritten_rows(overlay, &request, offset.saturating_add(limit)).await?);
        let (mut rows, mut entries) = (Vec::from_iter(rows.into_values()), Vec::new());
        if request.is_reverse {
            rows.reverse();
        }
        for row in rows.into_iter().skip(offset).take(limit) {
            entries.extend(match row {
                Row::Stored(entry) => Some(entry),
                // Its TTL is that of the old row, which may be outside the range.
                Row::Put(key, put @ Change::Put(_, Expiry::Keep))
                    if request.projection == Projection::Entries =>
                {
                    put.clone().apply(key, self.snapshot.get(key).await?)?
                }
                Row::Put(key, put) => put.clone().apply::<()>(key, None)?,
            });
        }
        Ok(entries)
    }

    /// Returns at least the first `needed` rows that the transaction has not written, or all.
    async fn unwritten_rows(
        &self,
        overlay: &IndexOverlay,
        request: &PageRequest,
        needed: usize,
    ) -> Result<Vec<(String, Row<'static>)>> {
        let mut request = PageRequest { offset: 0, ..request.clone() };
        let (mut rows, mut hidden) = (Vec::new(), 0);
        while rows.len() < needed {
            // Each scan becomes a condition of the commit, so they grow geometrically.
            let limit = (needed - rows.len()).max(hidden);
            let entries = self.snapshot.scan(request.clone(), limit).await?;
            request.after = entries.get(limit - 1).map(|entry| entry.name.clone());
            for entry in entries {
                let (position, row) = (entry.name.clone(), to_row(&overlay.index, entry)?);
                if overlay.is_unwritten(&row.name) {
                    rows.push((position, Row::Stored(row)));
                } else {
                    hidden += 1;
                }
            }
            if request.after.is_none() {
                break;
            }
        }
        Ok(rows)
    }
}
