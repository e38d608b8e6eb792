//! Decides whether a put can replace its row without reading it.
//!
//! That is safe if the catalog has the table, and lists no column that the put's type lacks. A backend caches
//! the catalog, so the put is conditional on it, and reads its row after a conflict.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use hearthdb_api::kv::PAGE_KEYS_MAX;
use hearthdb_api::tables::CATALOG_PREFIX;
use serde::Deserialize;

use crate::Entry;
use crate::backend::{KeyRange, PageRequest};
use crate::read::first_page;
use crate::value::update::EncodedRow;

/// The columns of the tables, as a backend has last read them.
#[derive(Debug)]
pub struct Catalog {
    /// The revision with which the backend detects a change.
    pub revision: u64,
    /// By the prefix of the table. `None` stands for an entry that cannot be decoded.
    columns: BTreeMap<String, Option<Vec<String>>>,
}

impl Catalog {
    /// Returns the request for the entries. If more follow its page, the catalog must count as unknown.
    pub fn request() -> PageRequest {
        PageRequest { limit: PAGE_KEYS_MAX, ..first_page(KeyRange::prefix(CATALOG_PREFIX.into())) }
    }

    /// Decodes the result of [`Catalog::request`].
    pub fn new(revision: u64, entries: &[Entry<Bytes>]) -> Self {
        #[derive(Deserialize)]
        struct Table {
            columns: Vec<String>,
        }
        let columns = entries.iter().filter_map(|entry| {
            let prefix = entry.name.strip_prefix(CATALOG_PREFIX)?;
            let table = serde_json::from_slice::<Table>(&entry.value).ok();
            Some((prefix.to_owned(), table.map(|table| table.columns)))
        });
        Self { revision, columns: columns.collect() }
    }

    /// Returns the number of entries.
    pub fn table_count(&self) -> u64 {
        self.columns.len() as u64
    }

    /// Returns whether the table of `key` is listed, and `row` has all of its columns.
    pub(crate) fn is_covered_by(&self, key: &str, row: &EncodedRow) -> bool {
        // No prefix begins with another, so only the nearest can be that of the key.
        let mut earlier = self.columns.range::<str, _>((Bound::Unbounded, Bound::Included(key)));
        match earlier.next_back().filter(|(prefix, _)| key.starts_with(*prefix)) {
            Some((_, Some(columns))) => row.has_columns(columns),
            Some((_, None)) | None => false,
        }
    }
}
