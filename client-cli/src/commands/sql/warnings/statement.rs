//! The rules that involve no column, such as those for constants and counts.

use hearthdb_model::index::Timestamp;

use super::numbers::is_number;
use super::times::{ARITHMETIC_REMEDY, TIME_FORMS};
use super::{ARITHMETIC, EXACT_REMEDY};
use crate::commands::sql::tokens::{Kind, Span, Tokens};

const INTEGER_TYPES: [&str; 6] = ["int", "integer", "bigint", "smallint", "int4", "int8"];

/// Returns a whole sentence. A warning about a column says more, so use this only without one.
pub(in crate::commands::sql) fn warning(tokens: &Tokens) -> Option<String> {
    // `current_date - 30`
    let is_time = |span: Span| {
        tokens.is_at(span.start, &["current_date", "current_timestamp"])
            || (tokens.is_at(span.start, &TIME_FORMS) && tokens.is_at(span.start + 1, &["("]))
            || tokens.as_string(&span).and_then(Timestamp::parse).is_some()
    };
    if tokens.operands_of(&["+", "-"]).flatten().any(is_time) {
        return Some(format!("+ and - take only the year of a time. {ARITHMETIC_REMEDY}"));
    }
    // `count(*) * 1.15`, or `cents / 100.0 * 3`. A quotient is exact only as the last step.
    let has_point = |span: &Span| {
        tokens.list[span.clone()]
            .iter()
            .any(|token| token.kind == Kind::Number && token.text.contains('.'))
    };
    let is_continued =
        |[_, divisor]: [Span; 2]| has_point(&divisor) && tokens.is_at(divisor.end, &ARITHMETIC);
    if tokens.operands_of(&ARITHMETIC).any(|pair| has_fraction(tokens, &pair))
        || tokens.operands_of(&["/"]).any(is_continued)
    {
        return Some(format!("SQLite computes with a decimal in floating point. {EXACT_REMEDY}"));
    }
    // `CAST(avg(quantity) AS integer)`
    if truncating_casts(tokens)
        .any(|cast| has_point(&cast) || tokens.contains(cast, &["avg", "real"]))
    {
        return Some("a CAST to an integer truncates, whereas PostgreSQL rounds. Write CAST(round(x) AS INTEGER)".to_owned());
    }
    // `count(*) > '30'`, or `strftime('%m', paid_at) = 2`
    let is_mixed = |[side, other]: &[Span; 2]| {
        let has_number = other.len() == 1 && tokens.list[other.start].kind == Kind::Number;
        let has_quoted_number = tokens.as_string(other).is_some_and(is_number);
        (tokens.is_at(side.start, &["count", "length", "unixepoch"]) && has_quoted_number)
            || (tokens.is_at(side.start, &["strftime"])
                && side.end == tokens.end_of_call(side.start)
                && has_number)
    };
    let text = "a number is compared with text, which equals no number. Remove the quotes, or write \
        CAST(strftime(…) AS INTEGER)";
    tokens.comparisons().iter().any(is_mixed).then(|| text.to_owned())
}

/// Returns whether these operands include a constant that is not whole.
pub(super) fn has_fraction(tokens: &Tokens, operands: &[Span; 2]) -> bool {
    let mut constants =
        operands.iter().map(|span| &tokens.list[span.clone()]).filter(|tokens| tokens.len() <= 2);
    constants.any(|tokens| {
        tokens.iter().any(|token| {
            token.kind == Kind::Number
                && token.text.parse::<f64>().is_ok_and(|number| number.fract() != 0.0)
        })
    })
}

/// Returns the arguments of the casts to an integer, except for those that round first.
pub(super) fn truncating_casts(tokens: &Tokens) -> impl Iterator<Item = Span> {
    tokens.arguments_of(&["cast"]).filter(|cast| {
        tokens.is_at(cast.end - 1, &INTEGER_TYPES)
            && !tokens.is_at(cast.start, &["round", "decimal_round"])
    })
}
