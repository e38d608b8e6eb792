//! The rules for columns of numbers and booleans.

use hearthdb_model::index::Timestamp;

use super::statement::{has_fraction, truncating_casts};
use super::times::DATE_FUNCTIONS;
use super::{ARITHMETIC, COUNTS, ColumnUse, EXACT_REMEDY};
use crate::commands::sql::tokens::{Kind, Span};
use crate::data::rows::ValueType::{self, Boolean, Float, InexactNumber, Integer, WideInteger};

pub(super) const NUMBERS: [ValueType; 4] = [Integer, WideInteger, Float, InexactNumber];
const NUMERIC_FUNCTIONS: [&str; 4] = ["sum", "total", "avg", "round"];
const TEXT_FUNCTIONS: [&str; 7] =
    ["cast", "format", "printf", "substr", "substring", "strftime", "quote"];
/// The texts that PostgreSQL reads as booleans.
const BOOLEAN_TEXTS: [&str; 10] = ["t", "f", "true", "false", "y", "n", "yes", "no", "on", "off"];

impl ColumnUse<'_> {
    /// Returns whether the column may be in arithmetic, a sum, a mean or a rounding.
    pub(super) fn is_computed(&self) -> bool {
        let operands = self.tokens.operands_of(&ARITHMETIC).flatten();
        let arguments = self.tokens.arguments_of(&NUMERIC_FUNCTIONS);
        let mut inputs = operands.chain(arguments).chain(truncating_casts(self.tokens));
        inputs.any(|span| self.may_be_in(span, &COUNTS))
    }

    /// `price * 3`, or `'$' || price`
    pub(super) fn decimal_warning(&self) -> Option<String> {
        if self.is_computed() {
            return Some(format!(
                "is a decimal, with which SQLite computes in floating point. {EXACT_REMEDY}"
            ));
        }
        let casts = self
            .tokens
            .arguments_of(&["cast"])
            .filter(|cast| self.tokens.is_at(cast.end - 1, &["text", "varchar"]));
        let mut joined = self.tokens.operands_of(&["||"]).flatten().chain(casts);
        let text = "is a decimal, which has lost its trailing zeros. Use format('%.2f', …)";
        joined
            .any(|span| self.may_be_in(span, &["format", "printf", "count"]))
            .then(|| text.to_owned())
    }

    /// `round(score)`
    pub(super) fn float_warning(&self) -> Option<String> {
        let mut inputs = self.tokens.arguments_of(&["round"]).chain(truncating_casts(self.tokens));
        let text = "is a float, whose halves PostgreSQL rounds to even, whereas here round takes them away \
            from zero, and CAST truncates. To round like a numeric, use decimal_round";
        inputs.any(|span| self.may_be_in(span, &COUNTS)).then(|| text.to_owned())
    }

    pub(super) fn integer_warning(&self) -> Option<String> {
        let tokens = self.tokens;
        let has_column = |[left, right]: &[Span; 2]| self.may_be_in(left.start..right.end, &COUNTS);

        // `sum(cents) / 4`, because PostgreSQL's sum of a bigint is a numeric.
        let is_summed = tokens.arguments_of(&["sum"]).any(|span| self.may_be_in(span, &COUNTS));
        let is_whole = |[left, right]: &[Span; 2]| {
            // This includes the factor in `100.0 * part / whole`.
            let has_factor = tokens.is_at(left.start.wrapping_sub(1), &["*"]);
            let start = if has_factor { left.start.saturating_sub(2) } else { left.start };
            !tokens.list[start..right.end].iter().any(|token| {
                token.is_any(&["real", "avg"])
                    || (token.kind == Kind::Number && token.text.contains('.'))
            })
        };
        if is_summed && tokens.operands_of(&["/"]).any(|pair| has_column(&pair) && is_whole(&pair))
        {
            return Some(
                "is an integer, so dividing its sum drops the remainder. Use decimal_div(a, b)"
                    .to_owned(),
            );
        }

        // `cents * 1.1`
        if tokens
            .operands_of(&ARITHMETIC)
            .any(|pair| has_column(&pair) && has_fraction(tokens, &pair))
        {
            return Some(format!(
                "is in arithmetic with a decimal, which SQLite does in floating point. {EXACT_REMEDY}"
            ));
        }

        // `seconds > '2030-01-31'`, or `date(seconds)`
        let is_time = |text: &str| Timestamp::parse(text).is_some();
        let is_compared = self.compared_strings(&DATE_FUNCTIONS).any(|(_, text)| is_time(text));
        let is_converted = tokens.arguments_of(&DATE_FUNCTIONS).any(|arguments| {
            // A modifier such as `'+' || days || ' days'` is no time.
            !tokens.contains(arguments.clone(), &["||", "format", "printf"])
                && !self.mentions(arguments.clone(), &[]).is_empty()
                && !tokens.has_string(arguments, "unixepoch")
        });
        let text =
            "is an integer, not a time. For seconds since 1970, use datetime(…, 'unixepoch')";
        (is_compared || is_converted).then(|| text.to_owned())
    }

    /// `max(price) > '20'`, or `is_banned = 'f'`
    pub(super) fn quoted_value_warning(&self) -> Option<String> {
        let is_misread = self.compared_strings(&TEXT_FUNCTIONS).any(|(other, text)| {
            let is_number =
                self.column.has_any(&NUMBERS) && is_number(text) && !self.is_any_column(&other);
            is_number || (self.column.has_any(&[Boolean]) && is_boolean(text))
        });
        is_misread.then(|| {
            "is compared with text, which equals no number or boolean. Remove the quotes".to_owned()
        })
    }

    /// Returns each expression that may have the column and is compared with a string, and that string.
    pub(super) fn compared_strings(&self, skipped: &[&str]) -> impl Iterator<Item = (Span, &str)> {
        self.tokens.comparisons().into_iter().filter_map(move |[side, other]| {
            let text = self.tokens.as_string(&other)?;
            self.may_be_in(side.clone(), skipped).then_some((side, text))
        })
    }
}

pub(super) fn is_number(text: &str) -> bool {
    text.parse::<f64>().is_ok_and(f64::is_finite)
}

pub(super) fn is_boolean(text: &str) -> bool {
    BOOLEAN_TEXTS.contains(&text.to_ascii_lowercase().as_str())
}
