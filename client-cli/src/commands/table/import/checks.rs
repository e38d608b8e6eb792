//! The checks of an import that need the cluster.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::iter::Peekable;
use std::rc::Rc;

use futures_util::{StreamExt, TryStreamExt, stream};
use hearth_client::client::Client;
use hearth_client::list::{ListOptions, PAGE_KEYS_MAX};
use hearth_client::tables::{RowDraft, TableSummary};
use hearthdb_api::tables::{CHECK_BYTES_MAX, CHECKED_ROWS_MAX};
use hearthdb_store::schema::Fields;

use crate::data::tables::plain_key;
use crate::import::report::{Place, Report};
use crate::import::staging::{Staged, StagedKey};
use crate::support::failure::Failure;
use crate::support::output::Output;
use crate::support::progress::{counter, progress_bar};

/// Maximum size of a draft in JSON, without its row.
const DRAFT_OVERHEAD_BYTES: usize = 32;
/// With two requests, the node checks one while the next is prepared.
const CHECKS_IN_FLIGHT: usize = 2;

/// Has a node decode each row as its application does.
pub(super) async fn check_with_application(
    client: &Client,
    table: &TableSummary,
    staged: &mut Staged,
    output: &mut Output<'_>,
) -> Result<(), Failure> {
    let bar = progress_bar(staged.keys, "rows checked");
    let mut rows = staged.read().map_err(Failure::Failed)?.peekable();
    let requests = std::iter::from_fn(|| rows.peek().is_some().then(|| take_drafts(&mut rows)));
    let mut responses = stream::iter(requests)
        .map(async |request| {
            let (places, drafts) = request.map_err(Failure::Failed)?;
            Ok::<_, Failure>((places, client.check_rows(&table.prefix, drafts).await?))
        })
        .buffered(CHECKS_IN_FLIGHT);
    let mut report = Report::default();
    while let Some((places, verdicts)) = responses.try_next().await? {
        bar.inc(places.len() as u64);
        for (place, verdict) in places.into_iter().zip(verdicts) {
            report.check(place, verdict.error.map_or(Ok(()), Err));
        }
    }
    drop(bar);
    report
        .print(output)
        .map_err(|reason| Failure::Failed(format!("nothing was imported: {reason}")))
}

/// Takes the rows of one request.
fn take_drafts(
    rows: &mut Peekable<impl Iterator<Item = Result<StagedKey, String>>>,
) -> Result<(Vec<Place>, Vec<RowDraft>), String> {
    let (mut places, mut drafts, mut bytes) = (Vec::new(), Vec::new(), 0);
    while let Some(row) = rows.next_if(|row| {
        // In a string, each quote of the row is escaped.
        bytes += DRAFT_OVERHEAD_BYTES + 2 * row.as_ref().map_or(0, |row| row.value.len());
        drafts.is_empty() || drafts.len() < CHECKED_ROWS_MAX && bytes <= CHECK_BYTES_MAX
    }) {
        let StagedKey { place, value, .. } = row?;
        let row = String::from_utf8(value.into()).map_err(|error| error.to_string())?;
        places.push(place);
        drafts.push(RowDraft { row, set: BTreeMap::new() });
    }
    Ok((places, drafts))
}

/// Refuses the rows that would replace a stored one, and lack a column in which that has a value.
pub(super) async fn check_dropped_columns(
    client: &Client,
    table: &TableSummary,
    staged: &mut Staged,
    output: &mut Output<'_>,
) -> Result<(), Failure> {
    let bar = counter("rows compared");
    // Most rows share one set of columns.
    let mut column_sets = HashSet::<Rc<BTreeSet<String>>>::new();
    let mut rows = BTreeMap::new();
    for entry in staged.read().map_err(Failure::Failed)? {
        let entry = entry.map_err(Failure::Failed)?;
        let columns = Rc::new(columns_of(table, &entry.value).map(|(name, _)| name).collect());
        let shared = column_sets.get(&columns).cloned().unwrap_or(columns);
        column_sets.insert(Rc::clone(&shared));
        rows.insert(entry.key, (entry.place, shared));
    }
    let mut paginator = client.kv_paginate(ListOptions {
        prefix: table.prefix.clone(),
        start: rows.keys().next().cloned(),
        end: rows.keys().next_back().map(|last| format!("{last}\0")),
        page_keys_max: Some(PAGE_KEYS_MAX),
        values: true,
        ..ListOptions::default()
    });
    let mut report = Report::default();
    while let Some(page) = paginator.next_page().await? {
        bar.inc(page.items.len() as u64);
        for item in page.items {
            let Some((place, columns)) = rows.get(&item.key) else { continue };
            let stored = columns_of(table, item.value.as_deref().unwrap_or_default());
            let lost = stored.filter(|(name, json)| *json != "null" && !columns.contains(name));
            let lost = Vec::from_iter(lost.map(|(name, _)| name)).join(", ");
            if !lost.is_empty() {
                let row = plain_key(std::slice::from_ref(table), &item.key);
                report.check(*place, Err(format!("{row} would lose its columns {lost}")));
            }
        }
    }
    drop(bar);
    report.print(output).map_err(|reason| {
        Failure::Failed(format!(
            "nothing was imported: {reason}. An import replaces whole rows. Add the columns, use \
             `hearth table set`, or pass --drop-columns"
        ))
    })
}

/// Returns the own name and the JSON of each column of a row.
fn columns_of<'a>(table: &TableSummary, row: &'a [u8]) -> impl Iterator<Item = (String, &'a str)> {
    let fields = str::from_utf8(row).ok().and_then(Fields::parse);
    fields.into_iter().flat_map(|fields| fields.0).map(|(field, json)| {
        let name = table.column(&field).map_or(&*field, |(name, _)| name);
        (name.to_owned(), json.get())
    })
}
