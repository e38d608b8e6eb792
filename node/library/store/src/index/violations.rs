//! Scans a table for the rows that keep an index from being right.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::pin::pin;

use futures_util::TryStreamExt;
use hearthdb_api::tables::RowFailure;
use hearthdb_model::index::{IndexLimits, has_null};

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

/// The check of one index during the scans of its table.
struct Check<'a> {
    declaration: &'a Declaration,
    limits: IndexLimits,
    found: Violations,
    hasher: RandomState,
    /// Those of the unique terms. After the first scan, only the [repeated](repeated_hashes) ones.
    hashes: Vec<u64>,
    /// The first row with each repeated hash, until there are enough for the examples.
    first_keys: HashMap<String, String>,
}

impl Check<'_> {
    fn check_row(&mut self, key: &str, json: &[u8]) {
        let (index, found) = (&self.declaration.definition, &mut self.found);
        match (self.declaration.unfillable_field(json), index.term_within(json, self.limits)) {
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
                self.hashes.push(self.hasher.hash_one(term));
            }
            (None, Ok(_)) => {}
        }
    }

    fn name_duplicate(&mut self, key: &str, json: &[u8]) {
        let Ok(Some(term)) = self.declaration.definition.term_within(json, self.limits) else {
            return;
        };
        if let Some(first) = self.first_keys.get(&term) {
            self.found.add_example(key, Some(first), || format!("has the same value as {first:?}"));
        } else if self.first_keys.len() < EXAMPLES_MAX
            && self.hashes.binary_search(&self.hasher.hash_one(&term)).is_ok()
        {
            self.first_keys.insert(term, key.to_owned());
        }
    }
}

#[doc(hidden)]
impl Store {
    /// Finds the rows that an index would omit or misplace because their JSON lacks a field, and those
    /// that fail its build: duplicates, and values that cannot be indexed. The `declarations` must have
    /// one table, which is read once for all. The result has an item for each.
    ///
    /// It needs 8 bytes for each row of a unique index, because it first compares only hashes.
    pub async fn violating_rows(
        &self,
        declarations: &[Declaration],
        limits: IndexLimits,
    ) -> Result<Vec<Violations>> {
        let Some(first) = declarations.first() else { return Ok(Vec::new()) };
        let prefix = first.definition.prefix();
        let mut checks = Vec::from_iter(declarations.iter().map(|declaration| Check {
            declaration,
            limits,
            found: Violations::default(),
            hasher: RandomState::new(),
            hashes: Vec::new(),
            first_keys: HashMap::new(),
        }));
        let check =
            |key: &str, json: &[u8]| checks.iter_mut().for_each(|it| it.check_row(key, json));
        self.for_each_row(prefix, check).await?;

        for check in &mut checks {
            check.hashes = repeated_hashes(std::mem::take(&mut check.hashes));
            check.found.rows += check.hashes.len() as u64;
        }
        let mut repeated =
            Vec::from_iter(checks.iter_mut().filter(|check| !check.hashes.is_empty()));
        if !repeated.is_empty() {
            let name = |key: &str, json: &[u8]| {
                repeated.iter_mut().for_each(|it| it.name_duplicate(key, json))
            };
            self.for_each_row(prefix, name).await?;
        }
        Ok(checks.into_iter().map(|check| check.found).collect())
    }

    /// Visits the rows with `prefix`, as of one revision.
    async fn for_each_row(&self, prefix: &str, mut visit: impl FnMut(&str, &[u8])) -> Result<()> {
        let request = first_page(KeyRange::prefix(prefix.to_owned()));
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
