//! Answers a request from the file, in two steps.
//!
//! 1. The text and each condition narrow a bitmap of the scope's rows. Its size is the total.
//! 2. A [`Pager`] puts as many of these rows in order as the page needs.
//!
//! Each statement reads one row or one range of a table, so nothing depends on the planner of SQLite, its
//! statistics or its version.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use rusqlite::Connection;
use serde_json::Value;

use super::ids::IdSet;
use super::pager::Pager;
use super::scope::{LOOKUP_STEPS, Scope};
use super::{
    EVERY_ROW_POSITION, count_rows_with_field, find_scope, read_revision, row_id, split_row_id,
    split_terms,
};
use crate::column::INVALID;
use crate::condition::{Condition, Mismatch, TermRange, all_terms, terms_of_type};
use crate::cursor::Sorting;
use crate::definition::{Definition, Prefixes};
use crate::query::Query;

/// The weight of the first field in BM25. The others have 1.
const FIRST_FIELD_WEIGHT: u32 = 4;

#[derive(Debug, Clone)]
pub(crate) struct Request {
    pub(crate) definition: Definition,
    /// See [`Definition::scope`].
    pub(crate) scope: String,
    pub(crate) query: Option<Query>,
    pub(crate) conditions: Arc<[Condition]>,
    /// The columns of the conditions and orders that some row must have.
    pub(crate) unconfirmed_positions: Vec<u8>,
    pub(crate) sorting: Sorting,
    /// The page follows a row with these terms, one for each order.
    pub(crate) after: Option<Vec<Vec<u8>>>,
    pub(crate) offset: usize,
    pub(crate) limit: usize,
}

#[derive(Debug, Default)]
pub(crate) struct Selected {
    /// The revision of the file.
    pub(crate) revision: u64,
    /// The keys of the page, without the prefix of the table.
    pub(crate) names: Vec<Vec<u8>>,
    /// The number of rows on all pages.
    pub(crate) total: u64,
    /// The position of a column that the request uses wrongly. Nothing is selected then.
    pub(crate) mismatch: Option<(u8, Mismatch)>,
}

pub(crate) fn select(connection: &mut Connection, request: &Request) -> rusqlite::Result<Selected> {
    let transaction = connection.transaction()?;
    // SQLite forgets an interrupt when no statement is running, so this one runs until the end.
    let mut running = transaction.prepare("SELECT 1 FROM meta")?;
    let mut running = running.query([])?;
    running.next()?;

    let empty = Selected { revision: read_revision(&transaction)?, ..Selected::default() };
    let Some(id) = find_scope(&transaction, &request.scope)? else { return Ok(empty) };
    let scope = Scope { connection: &transaction, id };
    if let mismatch @ Some(_) = find_mismatch(scope, request)? {
        return Ok(Selected { mismatch, ..empty });
    }

    let mut ids = IdSet::default();
    scope.scan(EVERY_ROW_POSITION, &all_terms(), false, |_, block| {
        ids.add(block);
        Ok(ControlFlow::Continue(()))
    })?;
    let scope_rows = ids.len();
    let prefixes = request.definition.prefixes(id);
    if let Some(query) = &request.query {
        ids.intersect(&find_text(scope, query, &prefixes)?);
    }
    // A range is cheaper once the other conditions have left few rows.
    let mut conditions = Vec::from_iter(&*request.conditions);
    conditions.sort_by_key(|condition| condition.is_range);
    for condition in conditions {
        let covered = find_covered(scope, condition, &ids)?;
        if condition.is_negated { ids.subtract(&covered) } else { ids.intersect(&covered) }
    }

    let total = ids.len();
    let mut pager = Pager::new(scope, scope_rows, request)?;
    let ranked_by = request.query.as_ref().filter(|_| request.sorting.is_ranked);
    match ranked_by {
        _ if request.limit == 0 || request.offset >= total => {}
        Some(query) if total > 1 => pager.append_ranked(score(scope, request, query, &ids)?)?,
        _ => pager.append_all(&ids)?,
    }
    Ok(Selected { names: pager.into_names(), total: total as u64, ..empty })
}

fn find_mismatch(scope: Scope<'_>, request: &Request) -> rusqlite::Result<Option<(u8, Mismatch)>> {
    for &position in &request.unconfirmed_positions {
        if count_rows_with_field(scope.connection, position)? == 0 {
            return Ok(Some((position, Mismatch::Absent)));
        }
    }
    for &Condition { position, ref unchecked_types, .. } in &*request.conditions {
        let has_any = |terms: TermRange| {
            let scan = scope.scan(position, &terms, false, |_, _| Ok(ControlFlow::Break(())));
            scan.map(|is_complete| !is_complete)
        };
        for &part_type in unchecked_types {
            if !has_any(terms_of_type(part_type))? && has_any(INVALID.into()..all_terms().end)? {
                return Ok(Some((position, Mismatch::WrongType(part_type))));
            }
        }
    }
    Ok(None)
}

fn find_text(scope: Scope<'_>, query: &Query, prefixes: &Prefixes) -> rusqlite::Result<IdSet> {
    let mut statement = scope.connection.prepare("SELECT rowid FROM words WHERE words MATCH ?")?;
    let mut ids = IdSet::default();
    for expression in query.match_expressions(prefixes) {
        for row_id in statement.query_map([expression], |row| row.get(0))? {
            ids.insert(split_row_id(row_id?).1);
        }
    }
    Ok(ids)
}

/// Returns the rows that have a term within the ranges of `condition`. It may omit those that are not
/// among the `candidates`.
///
/// It reads the postings of these terms. Once that has taken as long as a lookup of each candidate would, it
/// does that instead.
fn find_covered(
    scope: Scope<'_>,
    condition: &Condition,
    candidates: &IdSet,
) -> rusqlite::Result<IdSet> {
    let mut covered = IdSet::default();
    let mut steps_left = candidates.len() * LOOKUP_STEPS;
    let is_complete =
        scope.scan_each(condition.position, &condition.ranges, false, |_, block| {
            covered.add(block);
            steps_left = steps_left.saturating_sub(1);
            Ok(if steps_left == 0 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        })?;
    if !is_complete {
        let mut lookup = scope.lookup([condition.position])?;
        for id in candidates.iter() {
            let terms = lookup.terms(id)?;
            if terms.iter().flat_map(|it| split_terms(it)).any(|term| condition.covers(term)) {
                covered.insert(id);
            }
        }
    }
    Ok(covered)
}

/// Returns the score of each of `ids`: the sum of its BM25 for each expression. Lower is better.
fn score(
    scope: Scope<'_>,
    request: &Request,
    query: &Query,
    ids: &IdSet,
) -> rusqlite::Result<BTreeMap<u32, f64>> {
    // BM25 is slow, so it skips the rows that a condition has removed. Without the `+`, FTS5 would run the
    // whole search once for each row that is left.
    let mut statement = scope.connection.prepare(&format!(
        "SELECT rowid, bm25(words, {FIRST_FIELD_WEIGHT}) FROM words
         WHERE words MATCH ?1 AND (?2 IS NULL OR +rowid IN (SELECT value FROM json_each(?2)))"
    ))?;
    let row_ids = || Value::from_iter(ids.iter().map(|id| row_id(scope.id, id))).to_string();
    let row_ids = (!request.conditions.is_empty()).then(row_ids);
    let mut scores = BTreeMap::new();
    for expression in query.rank_expressions(&request.definition.prefixes(scope.id)) {
        for row in statement.query_map((expression, &row_ids), |row| <(i64, f64)>::try_from(row))? {
            let (row_id, score) = row?;
            let (_, id) = split_row_id(row_id);
            if ids.contains(id) {
                *scores.entry(id).or_default() += score;
            }
        }
    }
    Ok(scores)
}
