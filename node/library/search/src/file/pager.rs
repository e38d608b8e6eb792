//! Puts a set of rows in order, as far as a page needs it.
//!
//! Few rows are looked up and sorted. For many, it is faster to *walk* the postings of the first order, and
//! keep the rows that are in the set. Those with equal terms form a *group*, which is put in the remaining
//! orders in the same way. A group that lies before the page is only counted.
//!
//! The last order is that of the names. IDs differ between nodes, and never affect the result.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::ControlFlow;

use super::ids::IdSet;
use super::scope::{LOOKUP_STEPS, Lookup, Scope};
use super::select::Request;
use crate::condition::{Order, TermRange, all_terms, only};

/// Memory for the terms of one sort. Beyond it, the rows are walked, which keeps only their IDs.
const SORT_BYTES_MAX: usize = 8 << 20;
/// The memory of a term besides its bytes: its `Vec`, and its share of the row's and of the allocator's.
const TERM_OVERHEAD_BYTES: usize = 64;

pub(super) struct Pager<'a> {
    scope: Scope<'a>,
    scope_rows: usize,
    request: &'a Request,
    /// Reads the terms of all orders.
    lookup: Lookup<'a>,
    /// The remainder of the offset.
    to_skip: usize,
    names: Vec<Vec<u8>>,
}

/// The properties that the rows of a group share.
#[derive(Clone, Copy)]
struct Level<'a> {
    /// The number of orders in which they are equal.
    depth: usize,
    /// The terms of the cursor, if they equal that too. Otherwise all of them follow it.
    after: Option<&'a [Vec<u8>]>,
}

impl<'a> Pager<'a> {
    pub(super) fn new(
        scope: Scope<'a>,
        scope_rows: usize,
        request: &'a Request,
    ) -> rusqlite::Result<Self> {
        let lookup = scope.lookup(request.sorting.orders.iter().map(|order| order.position))?;
        Ok(Self { scope, scope_rows, request, lookup, to_skip: request.offset, names: Vec::new() })
    }

    pub(super) fn into_names(self) -> Vec<Vec<u8>> {
        self.names
    }

    pub(super) fn append_all(&mut self, ids: &IdSet) -> rusqlite::Result<()> {
        let level = Level { depth: 0, after: self.request.after.as_deref() };
        let is_sorted = self.is_sorting_faster(ids.len()) && self.try_sort(ids.iter(), level)?;
        if is_sorted { Ok(()) } else { self.walk(ids, level) }
    }

    /// Appends rows in the order of their scores.
    pub(super) fn append_ranked(&mut self, scores: BTreeMap<u32, f64>) -> rusqlite::Result<()> {
        let direction = self.request.sorting.orders[0];
        let mut scored = Vec::from_iter(scores);
        scored.sort_unstable_by(|(_, a), (_, b)| directed(direction, a.total_cmp(b)));
        for group in scored.chunk_by(|(_, a), (_, b)| a.total_cmp(b).is_eq()) {
            let ids = Vec::from_iter(group.iter().map(|(id, _)| *id));
            self.append_group(&ids, Level { depth: 0, after: None })?;
            if self.rows_wanted() == 0 {
                break;
            }
        }
        Ok(())
    }

    fn rows_wanted(&self) -> usize {
        self.request.limit - self.names.len()
    }

    /// Assumes that the `rows` are spread evenly over the order. At worst, a walk reads the whole column.
    fn is_sorting_faster(&self, rows: usize) -> bool {
        let needed = self.to_skip.saturating_add(self.rows_wanted()).min(rows);
        let walk_steps = self.scope_rows.saturating_mul(needed) / rows.max(1);
        rows <= 1 || rows * LOOKUP_STEPS <= walk_steps
    }

    fn append_group(&mut self, ids: &[u32], level: Level<'a>) -> rusqlite::Result<()> {
        if level.after.is_none() && ids.len() <= self.to_skip {
            self.to_skip -= ids.len();
            Ok(())
        } else if self.is_sorting_faster(ids.len()) && self.try_sort(ids.iter().copied(), level)? {
            Ok(())
        } else if level.depth < self.request.sorting.orders.len() {
            self.walk(&ids.iter().copied().collect(), level)
        } else {
            // Several rows have one name, so the file is damaged.
            Err(rusqlite::Error::QueryReturnedNoRows)
        }
    }

    /// Returns `false`, and appends nothing, if the terms take too much memory. Those of one row never do.
    fn try_sort(
        &mut self,
        ids: impl Iterator<Item = u32>,
        level: Level<'a>,
    ) -> rusqlite::Result<bool> {
        let orders = &self.request.sorting.orders;
        let mut rows = Vec::new();
        let mut bytes = 0;
        for id in ids {
            if bytes > SORT_BYTES_MAX {
                return Ok(false);
            }
            let terms = self.lookup.terms(id)?;
            bytes += terms.iter().map(|term| term.len() + TERM_OVERHEAD_BYTES).sum::<usize>();
            rows.push(terms);
        }
        rows.retain(|terms| level.after.is_none_or(|after| compare(orders, terms, after).is_gt()));
        rows.sort_unstable_by(|a, b| compare(orders, a, b));
        let skipped = self.to_skip.min(rows.len());
        self.to_skip -= skipped;
        let page = rows.into_iter().skip(skipped).take(self.rows_wanted());
        self.names.extend(page.filter_map(|mut terms| terms.pop()));
        Ok(true)
    }

    fn walk(&mut self, ids: &IdSet, level: Level<'a>) -> rusqlite::Result<()> {
        let order = self.request.sorting.orders[level.depth];
        let level_of = |term: &[u8]| Level {
            depth: level.depth + 1,
            after: level.after.filter(|after| after[level.depth] == term),
        };
        let mut group = Vec::new();
        let mut group_term = Vec::new();
        let terms = self.terms_to_walk(order, level);
        let scope = self.scope;
        let is_complete =
            scope.scan(order.position, &terms, order.is_descending, |term, block| {
                if !group.is_empty() && term != group_term {
                    self.append_group(&group, level_of(&group_term))?;
                    group.clear();
                    if self.rows_wanted() == 0 {
                        return Ok(ControlFlow::Break(()));
                    }
                }
                ids.append_common(block, &mut group);
                if !group.is_empty() {
                    term.clone_into(&mut group_term);
                }
                Ok(ControlFlow::Continue(()))
            })?;
        if is_complete { self.append_group(&group, level_of(&group_term)) } else { Ok(()) }
    }

    /// Leaves out the terms before the cursor, and those that a condition excludes.
    fn terms_to_walk(&self, order: Order, level: Level<'a>) -> TermRange {
        let mut terms = all_terms();
        match level.after.map(|after| only(&after[level.depth])) {
            Some(cursor) if order.is_descending => terms.end = cursor.end,
            Some(cursor) => terms.start = cursor.start,
            None => {}
        }
        let conditions = self.request.conditions.iter();
        for condition in conditions.filter(|it| it.position == order.position && !it.is_negated) {
            if let Some((first, last)) = condition.ranges.first().zip(condition.ranges.last()) {
                terms = terms.start.max(first.start.clone())..terms.end.min(last.end.clone());
            }
        }
        terms
    }
}

/// Compares two rows by their terms for `orders`.
fn compare(orders: &[Order], a: &[Vec<u8>], b: &[Vec<u8>]) -> Ordering {
    let pairs = orders.iter().zip(a.iter().zip(b));
    let mut orderings = pairs.map(|(order, (a, b))| directed(*order, a.cmp(b)));
    orderings.find(|ordering| ordering.is_ne()).unwrap_or(Ordering::Equal)
}

fn directed(order: Order, ordering: Ordering) -> Ordering {
    if order.is_descending { ordering.reverse() } else { ordering }
}
