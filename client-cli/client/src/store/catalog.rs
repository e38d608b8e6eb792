//! The client's copy of the catalog, with which a put needs no read of its row.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use hearthdb_store::backend::Catalog;

use super::read_set::is_unchanged;
use super::{Code, RemoteStore, Result};
use crate::txn::Condition;

/// The result of the last read of the catalog, if there was one. See [`RemoteStore::load_catalog`].
#[derive(Default)]
pub(crate) struct CatalogCache(Mutex<Option<Option<Arc<Catalog>>>>);

impl CatalogCache {
    fn lock(&self) -> MutexGuard<'_, Option<Option<Arc<Catalog>>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn get(&self) -> Option<Arc<Catalog>> {
        self.lock().clone().flatten()
    }

    /// Makes the next put read the catalog again.
    pub(super) fn clear(&self) {
        *self.lock() = None;
    }
}

impl RemoteStore {
    /// Returns `None` if the principal may not read the catalog, or if that exceeds a page.
    pub(super) async fn load_catalog(&self) -> Result<Option<Arc<Catalog>>> {
        if let Some(cached) = self.0.catalog.lock().clone() {
            return Ok(cached);
        }
        let catalog = match self.page(Catalog::request(), &[]).await {
            Ok(page) if page.has_more => None,
            Ok(page) => Some(Arc::new(Catalog::new(page.revision, &page.entries))),
            Err(error) if error.code() == Code::Forbidden => None,
            Err(error) => return Err(error),
        };
        *self.0.catalog.lock() = Some(catalog.clone());
        Ok(catalog)
    }
}

/// Returns the condition of a write that relies on `catalog`.
pub(super) fn condition(catalog: &Catalog) -> Condition {
    is_unchanged(Catalog::request().range, catalog.revision, catalog.table_count())
}
