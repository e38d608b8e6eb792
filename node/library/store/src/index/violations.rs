//! Scans a table for the rows that keep an index from being right.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::pin::pin;

use futures_util::TryStreamExt;
use hearthdb_api::tables::RowFailure;
use hearthdb_model::index::{IndexDefinition, has_null};

use crate::backend::{Declaration, KeyRange};
use crate::read::first_page;
use crate::{Result, Store};

/// Maximum number of violations that are described.
const EXAMPLES_MAX: usize = 100;

/// The result of a scan.
#[derive(Debug, Default)]
pub struct Violations {
    /// The number of rows that must be changed or deleted.
    pub rows: u64,
    /// Whether one of them lacks a field.
    pub has_missing_field: bool,
    /// The first hundred.
    pub examples: Vec<RowFailure>,
    /// The keys in `examples`, including those of the rows that they duplicate.
    pub keys: Vec<String>,
}

impl Violations {
    fn add_example(&mut self, key: &str, duplicate: Option<&str>, error: impl FnOnce() -> String) {
        if self.examples.len() < EXAMPLES_MAX {
            self.examples.push(RowFailure { key: key.to_owned(), error: error() });
            self.keys.extend(duplicate.into_iter().chain([key]).map(str::to_owned));
        }
    }
}

#[doc(hidden)]
impl Store {
    /// Finds the rows that an index would omit or misplace because their JSON lacks a field, and those
    /// that fail its build: duplicates, and values that cannot be indexed.
    ///
    /// It needs 8 bytes for each row of a unique index, because it first compares only hashes.
    pub async fn violating_rows(&self, declaration: &Declaration) -> Result<Violations> {
        let index = &declaration.definition;
        let mut found = Violations::default();
        let hasher = RandomState::new();
        let mut hashes = Vec::new();
        let check =
            |key: &str, json: &[u8]| match (declaration.unfillable_field(json), index.term(json)) {
                (Some(field), _) => {
                    found.rows += 1;
                    found.has_missing_field = true;
                    found.add_example(key, None, || format!("lacks the field {:?}", field.path));
                }
                (None, Err(error)) => {
                    found.rows += 1;
                    found.add_example(key, None, || format!("cannot be indexed: {error}"));
                }
                (None, Ok(Some(term))) if index.is_unique() && !has_null(term.as_bytes()) => {
                    hashes.push(hasher.hash_one(term));
                }
                (None, Ok(_)) => {}
            };
        self.for_each_row(index, check).await?;

        let repeated = repeated_hashes(hashes);
        if repeated.is_empty() {
            return Ok(found);
        }
        found.rows += repeated.len() as u64;
        // The first row with each repeated hash, until there are enough for the examples.
        let mut first_keys = HashMap::<String, String>::new();
        let name = |key: &str, json: &[u8]| {
            let Ok(Some(term)) = index.term(json) else { return };
            if let Some(first) = first_keys.get(&term) {
                found.add_example(key, Some(first), || format!("has the same value as {first:?}"));
            } else if first_keys.len() < EXAMPLES_MAX
                && repeated.binary_search(&hasher.hash_one(&term)).is_ok()
            {
                first_keys.insert(term, key.to_owned());
            }
        };
        self.for_each_row(index, name).await?;
        Ok(found)
    }

    /// Visits the rows of the table of `index`, as of one revision.
    async fn for_each_row(
        &self,
        index: &IndexDefinition,
        mut visit: impl FnMut(&str, &[u8]),
    ) -> Result<()> {
        let request = first_page(KeyRange::prefix(index.prefix().to_owned()));
        let mut rows = pin!(self.clone().entries(request, usize::MAX));
        while let Some(row) = rows.try_next().await? {
            visit(&row.name, &row.value);
            // The rows of a page need no waiting, and the node may be serving requests.
            tokio::task::consume_budget().await;
        }
        Ok(())
    }
}

/// Returns each occurrence of a hash but its first, in ascending order.
fn repeated_hashes(mut hashes: Vec<u64>) -> Vec<u64> {
    hashes.sort_unstable();
    let mut previous = None;
    hashes.retain(|hash| previous.replace(*hash) == Some(*hash));
    hashes
}
