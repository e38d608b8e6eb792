//! The rule for `ORDER BY`, in which SQLite and PostgreSQL put NULL at opposite ends.

use super::ColumnUse;
use crate::commands::sql::tokens::{Kind, Span};

const NEVER_NULL: [&str; 4] = ["count", "total", "coalesce", "ifnull"];

impl ColumnUse<'_> {
    /// `ORDER BY refunded_at`, or `SELECT lag(price) OVER (…) AS previous … ORDER BY previous`
    pub(super) fn order_warning(&self) -> Option<String> {
        let tokens = self.tokens;
        let mut terms = tokens.items_after(&["order", "by"], &["limit", "rows", "range", "groups"]);
        terms.retain(|term| !term.is_empty() && !tokens.contains(term.clone(), &["nulls"]));
        let has_nulls = self.has_nulls();
        let is_sorted = terms.iter().flat_map(|term| self.resolve(term)).any(|expression| {
            let is_wildcard = tokens.is_at(expression.end - 1, &["*"]);
            let is_mentioned = !self.mentions(expression.clone(), &NEVER_NULL).is_empty();
            (is_mentioned || is_wildcard) && (has_nulls || self.can_yield_null(&expression))
        });
        let text = "may be NULL, which sorts first in SQLite and last in PostgreSQL. Add NULLS LAST, or \
            NULLS FIRST after DESC";
        is_sorted.then(|| text.to_owned())
    }

    /// Returns the term, or the selected expressions that it names by a position or an alias.
    fn resolve(&self, term: &Span) -> Vec<Span> {
        let tokens = self.tokens;
        let first = &tokens.list[term.start];
        let is_single = term.len() == 1 || tokens.is_at(term.start + 1, &["asc", "desc"]);
        let mut expressions = vec![term.clone()];
        let mut position = 0;
        for item in
            tokens.items_after(&["select"], &["from"]).into_iter().filter(|item| !item.is_empty())
        {
            position = if tokens.is_at(item.start - 1, &["select"]) { 1 } else { position + 1 };
            let last = &tokens.list[item.end - 1];
            let is_named = match first.kind {
                Kind::Number => first.text.parse() == Ok(position) || last.is_any(&["*"]),
                _ => last.text == first.text,
            };
            if is_single && is_named {
                expressions.push(item);
            }
        }
        expressions
    }

    /// Returns whether the column has NULL in a row that the statement may select.
    fn has_nulls(&self) -> bool {
        let tokens = self.tokens;
        let is_tested =
            |name: usize| tokens.is_at(name + 1, &["is"]) && tokens.is_at(name + 2, &["not"]);
        let is_filtered = !tokens.contains(tokens.all(), &["or", "case", "filter", "union"])
            && self.mentions(tokens.all(), &[]).into_iter().any(is_tested);
        let names_table = |position: usize| {
            tokens.list.get(position).is_some_and(|token| token.text == self.table)
        };
        let is_leftmost = tokens.positions_of(&["from"]).take(1).any(|from| names_table(from + 1))
            && tokens.positions_of(&["from"]).count() == 1
            && !tokens.positions_of(&["join"]).any(|join| names_table(join + 1));
        let is_outer = tokens.contains(tokens.all(), &["right", "full"])
            || (tokens.contains(tokens.all(), &["left"]) && !is_leftmost);
        !is_filtered && (self.column.values < self.rows || is_outer)
    }

    /// Returns whether `expression` can be NULL although its columns are not.
    fn can_yield_null(&self, expression: &Span) -> bool {
        let contains = |words: &[&str]| self.tokens.contains(expression.clone(), words);
        contains(&["lag", "lead", "nullif", "select", "null", "filter"])
            || (contains(&["case"]) && !contains(&["else"]))
    }
}
