//! Finds the rows of a page that a unique index would refuse, so that each does not cost a transaction.
//!
//! A refusal names only the index. Once an index has refused a row, the values of the page
//! are therefore looked up in it, and compared with each other. The cluster still checks every row
//! that is sent.

use std::collections::{HashMap, HashSet};

use futures_util::{StreamExt, TryStreamExt, stream};
use hearth_client::client::Client;
use hearth_client::error::{Code, Error, Problem};
use hearthdb_model::index::{IndexDefinition, has_null};

use super::staging::StagedKey;
use crate::support::failure::Failure;
use crate::support::import::quote;

const LOOKUPS_IN_FLIGHT: usize = 16;

/// The key of the row that has each value, by the number of the index and the term.
type Holders = HashMap<(usize, String), String>;

/// The values that are known to be taken, for one page.
#[derive(Default)]
pub(super) struct Duplicates {
    indexes: Vec<IndexDefinition>,
    /// No remaining row of the page is among them, so the import will not free their values.
    holders: Holders,
}

/// The first rows of a page. Either all of them are refused, or the first is not.
#[derive(Default)]
pub(super) struct Selection {
    /// For each row, the reason why it is refused if the others are written.
    pub(super) refusals: Vec<Option<String>>,
    /// The values of those others.
    holders: Holders,
}

impl Duplicates {
    pub(super) fn has_index(&self, index: &IndexDefinition) -> bool {
        self.indexes.iter().any(|known| known.name() == index.name())
    }

    /// Looks up the values of `page` in `index`.
    pub(super) async fn add_index(
        &mut self,
        client: &Client,
        index: IndexDefinition,
        page: &[StagedKey],
    ) -> Result<(), Failure> {
        let terms = HashSet::<_>::from_iter(page.iter().filter_map(|row| unique_term(&index, row)));
        let lookups = Vec::from_iter(terms.iter().map(|term| find_holder(client, &index, term)));
        let holders: Vec<_> =
            stream::iter(lookups).buffered(LOOKUPS_IN_FLIGHT).try_collect().await?;
        let keys = HashSet::<_>::from_iter(page.iter().map(|row| &row.key));
        for (term, holder) in terms.iter().zip(holders) {
            if let Some(holder) = holder.filter(|holder| !keys.contains(holder)) {
                self.holders.insert((self.indexes.len(), term.clone()), holder);
            }
        }
        self.indexes.push(index);
        Ok(())
    }

    /// Selects the first rows of `page`, of which up to `rows_max` are to be written.
    pub(super) fn select(&self, page: &[StagedKey], rows_max: usize) -> Selection {
        let mut selection = Selection::default();
        let mut accepted = 0;
        for row in page {
            let indexes = self.indexes.iter().enumerate();
            let values = indexes.filter_map(|(number, it)| Some((number, unique_term(it, row)?)));
            let values = Vec::from_iter(values);
            let refusal = values.iter().find_map(|value| {
                let holder = self.holders.get(value).or_else(|| selection.holders.get(value))?;
                Some(describe(holder, &self.indexes[value.0]))
            });
            if refusal.is_none() {
                if accepted == rows_max || accepted == 0 && !selection.refusals.is_empty() {
                    break;
                }
                accepted += 1;
                selection.holders.extend(values.into_iter().map(|value| (value, row.key.clone())));
            }
            selection.refusals.push(refusal);
        }
        selection
    }

    /// Records that the rows of `selection` are written, and returns its refusals.
    pub(super) fn confirm(&mut self, selection: Selection) -> Vec<Option<String>> {
        self.holders.extend(selection.holders);
        selection.refusals
    }
}

/// Returns the unique index that has refused a duplicate, or `None` for any other problem.
pub(super) async fn refusing_index(
    client: &Client,
    problem: &Problem,
) -> Result<Option<IndexDefinition>, Failure> {
    let name = problem.index.as_ref().filter(|_| problem.has_code(Code::Duplicate));
    let mut index = name.and_then(|name| name.parse::<IndexDefinition>().ok());
    // The name does not tell which letters `::lower` lowers.
    if index.as_ref().is_some_and(IndexDefinition::has_unicode_lower) {
        let listed = client.indexes().await?.into_iter().find(|index| Some(&index.name) == name);
        index = listed.and_then(|index| index.definition());
    }
    Ok(index)
}

/// Returns the reason why `index` has refused `row`, which names the row that has its value. Returns `None`
/// if the client may not read that row.
pub(super) async fn find_conflict(
    client: &Client,
    index: &IndexDefinition,
    row: &StagedKey,
) -> Result<Option<String>, Failure> {
    let Some(term) = unique_term(index, row) else { return Ok(None) };
    Ok(find_holder(client, index, &term).await?.map(|holder| describe(&holder, index)))
}

/// Returns the reason why `index` refuses a row that has the value of `holder`.
fn describe(holder: &str, index: &IndexDefinition) -> String {
    format!("{} has the same value in index {}", quote(holder), index.name())
}

/// Returns the term of `row`, if `index` permits no other row to have it.
fn unique_term(index: &IndexDefinition, row: &StagedKey) -> Option<String> {
    // The cluster refuses a row that has no valid term, and gives the reason.
    let term = row.key.starts_with(index.prefix()).then(|| index.term(&row.value).ok())???;
    (!has_null(term.as_bytes())).then_some(term)
}

async fn find_holder(
    client: &Client,
    index: &IndexDefinition,
    term: &str,
) -> Result<Option<String>, Failure> {
    let position = match client.find_in_index(index.internal_name(), term.to_owned()).await {
        // The client may not read the table, or the index has just been dropped.
        Err(Error::Api(problem)) if !problem.retryable => None,
        position => position?,
    };
    Ok(position.as_deref().and_then(|position| index.row_key(position)).map(str::to_owned))
}
