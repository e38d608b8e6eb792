//! Counts that include the writes of their transaction.

use crate::Result;
use crate::backend::{KeyRange, PageRequest, Projection};
use crate::read::first_page;
use crate::transaction::Transaction;
use crate::transaction::overlay::{Overlay, members};
use crate::transaction::positions::index_position;

impl Transaction {
    pub(crate) async fn count_range(&self, range: KeyRange) -> Result<u64> {
        let overlay = self.writes.lock().overlay(&range)?;
        match overlay {
            _ if range.is_empty() => Ok(0),
            None => self.snapshot.count(range).await,
            // Boxed, so that it does not enlarge the future of every count.
            Some(overlay) => Box::pin(self.count_written(overlay, range)).await,
        }
    }

    async fn count_written(&self, mut overlay: Overlay, range: KeyRange) -> Result<u64> {
        let table = overlay.index.as_ref().map(|index| KeyRange::prefix(index.prefix().to_owned()));
        // The deleted rows may be anywhere in the index.
        if table.as_ref().is_some_and(|table| overlay.deleted.overlaps(table)) {
            let request = PageRequest { projection: Projection::Keys, ..first_page(range) };
            return Ok(self.scan_written(&mut overlay, request, usize::MAX).await?.len() as u64);
        }
        let stored = match table {
            Some(_) => self.snapshot.count(range.clone()).await?,
            None => self.count_undeleted(&overlay, range.clone()).await?,
        };
        if stored > 0 {
            self.find_replaced_rows(&mut overlay, table.as_ref().unwrap_or(&range)).await?;
        }
        self.place_rows(&mut overlay).await?;
        let count = stored + overlay.added.count(&range) - overlay.replaced.count(&range);
        self.writes.lock().keep_overlay(&range, &overlay);
        Ok(count)
    }

    /// Counts the snapshot's keys that are in `range`, and in no deleted range.
    async fn count_undeleted(&self, overlay: &Overlay, range: KeyRange) -> Result<u64> {
        let mut count = 0;
        let mut rest = Some(range);
        while let Some((gap, later)) = rest.and_then(|rest| overlay.deleted.first_gap(rest, false))
        {
            count += self.snapshot.count(gap).await?;
            rest = later;
        }
        Ok(count)
    }

    /// Looks up the written `keys` in the snapshot, unless an earlier count has.
    async fn find_replaced_rows(&self, overlay: &mut Overlay, keys: &KeyRange) -> Result<()> {
        let unread = Vec::from_iter(members(&overlay.unread, keys).cloned());
        for key in unread {
            let old = self.snapshot.get(&key).await?;
            overlay.unread.remove(&key);
            let position = match (old, &overlay.index) {
                (None, _) => None,
                (Some(old), Some(index)) => index_position(index, &key, &old.value)?,
                (Some(_), None) => Some(key),
            };
            if let Some(position) = position {
                overlay.replaced.insert(position);
            }
        }
        Ok(())
    }
}
