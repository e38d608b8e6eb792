//! The rules for a column of times, which is text with the collation `instant`.

use hearthdb_model::index::Timestamp;

use super::ColumnUse;
use crate::commands::sql::tokens::{Kind, Span};
use crate::data::rows::ValueType::{Date, DistantTime, FractionalTime};

pub(super) const DATE_FUNCTIONS: [&str; 7] =
    ["date", "time", "datetime", "julianday", "unixepoch", "strftime", "timediff"];
/// The functions that return a time as text, each in its own form.
pub(super) const TIME_FORMS: [&str; 3] = ["date", "datetime", "instant"];
/// The functions whose results are no instants.
const OTHER_RESULTS: [&str; 12] = [
    "julianday",
    "unixepoch",
    "strftime",
    "time",
    "timediff",
    "count",
    "sum",
    "total",
    "avg",
    "round",
    "substr",
    "length",
];
pub(super) const ARITHMETIC_REMEDY: &str = "Use unixepoch(a, 'subsec') - unixepoch(b, 'subsec') for seconds, \
    or datetime(a, '+1 day', 'subsec')";

impl ColumnUse<'_> {
    pub(super) fn time_warning(&self) -> Option<String> {
        let tokens = self.tokens;
        // `shipped_at - paid_at`
        if tokens.operands_of(&["+", "-"]).flatten().any(|span| self.may_be_time(&span)) {
            return Some(format!(
                "is a time, of which + and - take only the year. {ARITHMETIC_REMEDY}"
            ));
        }
        let is_argument_of = |functions: &[&str]| {
            let mut calls = tokens
                .arguments_of(functions)
                .filter(|span| !tokens.has_string(span.clone(), "subsec"));
            calls.any(|span| self.may_be_in(span, &["date"]))
        };
        let has_time_of_day = self.column.has_other_than(&[Date]);
        let text = if self.column.has_any(&[DistantTime])
            && tokens.arguments_of(&DATE_FUNCTIONS).any(|span| self.may_be_in(span, &[]))
        {
            "has times that are infinite, or not in the years 1 to 9999. Date functions make them NULL, \
             so compare the column itself"
        } else if self.is_compared_as_text() {
            "is a time, but the result of a function, a CASE or a subquery compares as text. Write \
             COLLATE instant after one side of the comparison"
        } else if self.column.has_any(&[FractionalTime])
            && is_argument_of(&["datetime", "unixepoch"])
        {
            "has fractions of a second, which datetime and unixepoch drop. Add the argument 'subsec' to \
             keep milliseconds"
        } else if has_time_of_day
            && tokens.arguments_of(&["julianday"]).any(|span| self.may_be_in(span, &["date"]))
        {
            "is a time, whose julianday is an inexact float. Use unixepoch(…, 'subsec') for seconds"
        } else if self.column.has_only(&[Date])
            && self.compared_strings(&OTHER_RESULTS).any(|(_, text)| text.contains(':'))
        {
            "has dates, which count as midnight here, whereas PostgreSQL drops the time of day on the \
             other side. Compare it with a date"
        } else if self.is_in_numeric_frame() {
            "is a time, from which RANGE cannot count a distance. Order by unixepoch(…, 'subsec'), and count seconds"
        } else {
            return None;
        };
        Some(text.to_owned())
    }

    fn may_be_time(&self, span: &Span) -> bool {
        self.tokens.is_at(span.start, &TIME_FORMS) || self.may_be_in(span.clone(), &OTHER_RESULTS)
    }

    /// `max(paid_at) > '2030-01-31T14:00Z'`. With a column on one side, or the same form on both, the
    /// comparison is right.
    fn is_compared_as_text(&self) -> bool {
        let tokens = self.tokens;
        let form = |span: &Span| match tokens.as_string(span) {
            Some(text) => (text.len() == "2030-01-31".len() && Timestamp::parse(text).is_some())
                .then_some("date"),
            None => TIME_FORMS.into_iter().find(|function| tokens.is_at(span.start, &[function])),
        };
        let is_right = |span: &Span| {
            let is_collated = tokens.is_at(span.end, &["collate"])
                || tokens.is_at(span.start.wrapping_sub(1), &["collate"]);
            let is_number = span.len() == 1 && tokens.list[span.start].kind == Kind::Number;
            is_collated || is_number || self.is_any_column(span)
        };
        tokens.comparisons().iter().any(|[side, other]| {
            let has_same_form = form(side).is_some() && form(side) == form(other);
            let is_other_text = tokens
                .as_string(other)
                .is_some_and(|text| !text.contains(|character: char| character.is_ascii_digit()));
            self.may_be_in(side.clone(), &OTHER_RESULTS)
                && !is_right(side)
                && !is_right(other)
                && !has_same_form
                && !is_other_text
        })
    }

    /// `OVER (ORDER BY day RANGE 3 PRECEDING)`
    fn is_in_numeric_frame(&self) -> bool {
        let tokens = self.tokens;
        tokens.items_after(&["order", "by"], &["range"]).iter().any(|term| {
            let mut frame =
                tokens.list.iter().skip(term.end).take_while(|token| !token.is_any(&[")"]));
            tokens.is_at(term.end, &["range"])
                && frame.any(|token| token.kind == Kind::Number)
                && self.may_be_time(term)
        })
    }
}
