//! The checks of an import that need the cluster. Each reports the invalid lines, and returns their number.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::mem;
use std::rc::Rc;

use hearth_client::client::Client;
use hearth_client::list::{ListOptions, PAGE_KEYS_MAX};
use hearth_client::tables::{RowDraft, TableSummary};
use hearthdb_api::tables::{CHECK_BYTES_MAX, CHECKED_ROWS_MAX};
use hearthdb_store::schema::Fields;

use crate::commands::kv::import::staging::Staged;
use crate::data::tables::plain_key;
use crate::support::failure::Failure;
use crate::support::output::Output;

/// Maximum size of a draft in JSON, without its row.
const DRAFT_OVERHEAD_BYTES: usize = 32;

/// Has a node decode each row as its application does.
pub(super) async fn report_unreadable_rows(
    client: &Client,
    table: &TableSummary,
    staged: &mut Staged,
    output: &mut Output<'_>,
) -> Result<u64, Failure> {
    let mut invalid = 0;
    let mut check = async |batch: Vec<(u64, RowDraft)>| {
        let (lines, drafts): (Vec<_>, _) = batch.into_iter().unzip();
        let verdicts = client.check_rows(&table.prefix, drafts).await?;
        for (line, verdict) in lines.into_iter().zip(verdicts) {
            if let Some(reason) = verdict.error {
                invalid += 1;
                output.note(&format!("line {line}: {reason}"));
            }
        }
        Ok::<_, Failure>(())
    };
    let mut batch = Vec::new();
    let mut batch_bytes = 0;
    for entry in staged.entries().map_err(Failure::Failed)? {
        let (line, entry) = entry.map_err(Failure::Failed)?;
        // In a string, each quote of the row is escaped.
        let bytes = DRAFT_OVERHEAD_BYTES + 2 * entry.value.len();
        if batch.len() == CHECKED_ROWS_MAX || batch_bytes + bytes > CHECK_BYTES_MAX {
            check(mem::take(&mut batch)).await?;
            batch_bytes = 0;
        }
        let row = String::from_utf8_lossy(&entry.value).into_owned();
        batch.push((line, RowDraft { row, set: BTreeMap::new() }));
        batch_bytes += bytes;
    }
    check(batch).await?;
    Ok(invalid)
}

/// Finds the lines that would replace a row, and lack a column in which it has a value.
pub(super) async fn report_dropped_columns(
    client: &Client,
    table: &TableSummary,
    staged: &mut Staged,
    output: &mut Output<'_>,
) -> Result<u64, Failure> {
    // Most lines share one set of columns.
    let mut column_sets = HashSet::<Rc<BTreeSet<String>>>::new();
    let mut lines = BTreeMap::new();
    for entry in staged.entries().map_err(Failure::Failed)? {
        let (line, entry) = entry.map_err(Failure::Failed)?;
        let columns = Rc::new(columns_of(table, &entry.value).map(|(name, _)| name).collect());
        let shared = column_sets.get(&columns).cloned().unwrap_or(columns);
        column_sets.insert(Rc::clone(&shared));
        lines.insert(entry.key, (line, shared));
    }
    let mut paginator = client.kv_paginate(ListOptions {
        prefix: table.prefix.clone(),
        start: lines.keys().next().cloned(),
        end: lines.keys().next_back().map(|last| format!("{last}\0")),
        page_keys_max: Some(PAGE_KEYS_MAX),
        values: true,
        ..ListOptions::default()
    });
    let mut invalid = 0;
    while let Some(page) = paginator.next_page().await? {
        for item in page.items {
            let Some((line, columns)) = lines.get(&item.key) else { continue };
            let stored = columns_of(table, item.value.as_deref().unwrap_or_default());
            let lost = stored.filter(|(name, json)| *json != "null" && !columns.contains(name));
            let lost = Vec::from_iter(lost.map(|(name, _)| name)).join(", ");
            if !lost.is_empty() {
                invalid += 1;
                let row = plain_key(std::slice::from_ref(table), &item.key);
                output.note(&format!("line {line}: {row} would lose its columns {lost}"));
            }
        }
    }
    Ok(invalid)
}

/// Returns the own name and the JSON of each column of a row.
fn columns_of<'a>(table: &TableSummary, row: &'a [u8]) -> impl Iterator<Item = (String, &'a str)> {
    let fields = str::from_utf8(row).ok().and_then(Fields::parse);
    fields.into_iter().flat_map(|fields| fields.0).map(|(field, json)| {
        let name = table.column(&field).map_or(&*field, |(name, _)| name);
        (name.to_owned(), json.get())
    })
}
