//! Finds the columns with which a statement may give another answer than PostgreSQL.
//!
//! For `SELECT sum(price) FROM sale WHERE fee > 1`, SQLite reports that it reads `price` and `fee`. Both
//! are decimals, whose rule searches the [tokens](super::tokens) for arithmetic and sums. It finds only
//! `price` in one, so that column gets a warning, which recommends `decimal_sum`.
//!
//! A name that is no column is an alias, which may stand for any of them. A rule returns the end of a
//! sentence about its column, with a remedy.

mod nulls;
mod numbers;
pub(super) mod statement;
mod times;
pub(super) mod untyped;

use std::collections::BTreeSet;

use hearth_client::tables::ColumnType;

use super::tokens::{Span, Tokens};
use crate::data::rows::{Column, ValueType};

const ARITHMETIC: [&str; 5] = ["+", "-", "*", "/", "%"];
const DECIMAL_FUNCTIONS: [&str; 7] = [
    "decimal_sum",
    "decimal_avg",
    "decimal_add",
    "decimal_sub",
    "decimal_mul",
    "decimal_div",
    "decimal_round",
];
/// The functions whose results are integers, whatever their arguments.
const COUNTS: [&str; 2] = ["count", "length"];
const DEFAULT_FUNCTIONS: [&str; 2] = ["coalesce", "ifnull"];
const EXACT_REMEDY: &str = "For an exact result, use decimal_sum, decimal_avg, decimal_add, decimal_sub, \
    decimal_mul, decimal_div and decimal_round";

/// One column that a statement reads.
pub(super) struct ColumnUse<'a> {
    /// The lowercase name of its table, and the number of rows there.
    pub(super) table: &'a str,
    pub(super) rows: u64,
    pub(super) column: &'a Column,
    pub(super) tokens: &'a Tokens,
    /// The lowercase names of all columns that the statement reads, unless it also uses them as aliases.
    pub(super) read_columns: &'a BTreeSet<String>,
    pub(super) read_tables: &'a BTreeSet<String>,
}

impl ColumnUse<'_> {
    pub(super) fn warnings(&self) -> Vec<String> {
        let is_filled = self.is_only_within(&DEFAULT_FUNCTIONS);
        let is_converted =
            self.is_only_within(&[&DECIMAL_FUNCTIONS[..], &["cast", "count"]].concat());
        let by_type = match self.column.info.r#type {
            ColumnType::Decimal => self.decimal_warning(),
            ColumnType::Float => self.float_warning(),
            ColumnType::Integer | ColumnType::Unsigned => self.integer_warning(),
            ColumnType::Time => self.time_warning(),
            ColumnType::Unknown => self.unknown_warning(),
            _ => None,
        };
        let warnings = [
            self.column.type_warning(),
            self.column.absence_warning().filter(|_| !is_filled),
            inexact_warning(self.column).filter(|_| !is_converted),
            by_type,
            self.quoted_value_warning(),
            self.order_warning(),
        ];
        warnings.into_iter().flatten().collect()
    }

    /// Returns the positions of the column's name in `span`, outside the calls of `skipped` functions.
    fn mentions(&self, span: Span, skipped: &[&str]) -> Vec<usize> {
        let mut names = self.tokens.names_in(span, skipped);
        names.retain(|position| self.is_own_name(*position));
        names
    }

    fn is_own_name(&self, position: usize) -> bool {
        let tokens = self.tokens;
        // In `buyer.id`, the qualifier is another table's own name. An alias could be that of any.
        let qualifier = tokens
            .list
            .get(position.wrapping_sub(2))
            .filter(|_| tokens.is_at(position - 1, &["."]));
        let is_foreign = qualifier
            .is_some_and(|name| name.text != self.table && self.read_tables.contains(&name.text));
        !is_foreign && tokens.list[position].text.eq_ignore_ascii_case(&self.column.name)
    }

    /// Returns whether `span` has the column, or an alias that may stand for it.
    fn may_be_in(&self, span: Span, skipped: &[&str]) -> bool {
        self.tokens.names_in(span, skipped).into_iter().any(|position| {
            let token = &self.tokens.list[position];
            self.is_own_name(position)
                || !(token.is_keyword() || self.read_columns.contains(&token.text))
        })
    }

    fn is_only_within(&self, functions: &[&str]) -> bool {
        !self.tokens.has_wildcard() && self.mentions(self.tokens.all(), functions).is_empty()
    }

    /// Returns whether `span` is just a column. Only that converts what it is compared with to its type.
    fn is_any_column(&self, span: &Span) -> bool {
        self.tokens.as_name(span).is_some_and(|name| self.read_columns.contains(name))
    }
}

/// Describes the numbers that are text in SQLite.
pub(super) fn inexact_warning(column: &Column) -> Option<String> {
    let text = "has numbers that SQLite cannot represent. They are text: exact when printed and in decimal \
        functions, rounded in arithmetic, and greater than any number. To compare them, use CAST(… AS REAL)";
    column.has_any(&[ValueType::InexactNumber]).then(|| text.to_owned())
}
