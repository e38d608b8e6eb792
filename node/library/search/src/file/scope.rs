//! The two ways to read the columns of one scope: from terms to rows, and from a row to its terms.

use std::ops::ControlFlow;
use std::slice;

use rusqlite::{Connection, Statement, params};

use super::ids::Block;
use super::postings::decode;
use super::row_id;
use crate::condition::TermRange;

/// A [lookup](Scope::lookup) of one row takes as long as a [scan](Scope::scan) of this many postings.
pub(super) const LOOKUP_STEPS: usize = 64;

/// A connection within a transaction, and the ID of a scope.
#[derive(Clone, Copy)]
pub(super) struct Scope<'a> {
    pub(super) connection: &'a Connection,
    pub(super) id: i64,
}

/// Reads some columns of a row.
pub(super) struct Lookup<'a> {
    scope_id: i64,
    statement: Statement<'a>,
}

impl<'a> Scope<'a> {
    /// Visits the postings of a column in the order of their terms. Returns `false` if `visit` has ended that.
    pub(super) fn scan(
        self,
        position: u8,
        terms: &TermRange,
        is_descending: bool,
        visit: impl FnMut(&[u8], Block<'_>) -> rusqlite::Result<ControlFlow<()>>,
    ) -> rusqlite::Result<bool> {
        self.scan_each(position, slice::from_ref(terms), is_descending, visit)
    }

    /// Like [`Scope::scan`], for one range after the other.
    pub(super) fn scan_each(
        self,
        position: u8,
        ranges: &[TermRange],
        is_descending: bool,
        mut visit: impl FnMut(&[u8], Block<'_>) -> rusqlite::Result<ControlFlow<()>>,
    ) -> rusqlite::Result<bool> {
        const CHUNKS: &str = "SELECT chunk FROM postings WHERE scope_id = ?1 AND position = ?2";
        // A range is in the chunks that end within it, and in the one that follows them.
        let direction = if is_descending { "DESC" } else { "ASC" };
        let within = self.connection.prepare(&format!(
            "{CHUNKS} AND term >= ?3 AND term < ?4 ORDER BY term {direction}, block {direction}"
        ))?;
        let following = self
            .connection
            .prepare(&format!("{CHUNKS} AND term >= ?4 ORDER BY term, block LIMIT 1"))?;
        let mut statements = if is_descending { [following, within] } else { [within, following] };
        for terms in ranges {
            for statement in &mut statements {
                let mut rows =
                    statement.query(params![self.id, position, terms.start, terms.end])?;
                while let Some(row) = rows.next()? {
                    let mut postings = decode(row.get_ref(0)?.as_blob()?)?;
                    postings.truncate(postings.partition_point(|(term, _)| **term < *terms.end));
                    postings.drain(..postings.partition_point(|(term, _)| **term < *terms.start));
                    if is_descending {
                        postings.reverse();
                    }
                    for (term, block) in postings {
                        if visit(term, block)?.is_break() {
                            return Ok(false);
                        }
                    }
                }
            }
        }
        Ok(true)
    }

    pub(super) fn lookup(
        self,
        positions: impl IntoIterator<Item = u8>,
    ) -> rusqlite::Result<Lookup<'a>> {
        let names = positions.into_iter().map(|position| format!("terms{position}"));
        let sql = format!("SELECT {} FROM rows WHERE id = ?", Vec::from_iter(names).join(", "));
        Ok(Lookup { scope_id: self.id, statement: self.connection.prepare(&sql)? })
    }
}

impl Lookup<'_> {
    /// Returns the [terms](super::StoredRow::terms) at each of the positions.
    pub(super) fn terms(&mut self, id: u32) -> rusqlite::Result<Vec<Vec<u8>>> {
        let count = self.statement.column_count();
        let read = |row: &rusqlite::Row<'_>| (0..count).map(|index| row.get(index)).collect();
        self.statement.query_row([row_id(self.scope_id, id)], read)
    }
}
