//! Finds the columns with which a statement may give another answer than PostgreSQL.
//!
//! SQLite reports the columns that a statement reads. Each rule combines a column's type, or its values if
//! the type is unknown, with a search of the statement's [tokens](super::tokens). A warning is the end of
//! a sentence about the column, with a remedy.

use std::collections::{BTreeMap, BTreeSet};

use hearth_client::tables::ColumnType;
use hearthdb_model::index::Timestamp;
use hearthdb_store::schema::Fields;
use serde_json::value::RawValue;

use super::tokens::{Kind, Span, Tokens};
use crate::commands::table::rows::ValueType::{
    Boolean, DecimalText, DistantTime, Float, InexactNumber, Integer, IntegerText, Nested,
    QuantityText, Text, TimeArray, TimeText, WideInteger,
};
use crate::commands::table::rows::{Cell, Column, ValueType};

const ARITHMETIC: [&str; 5] = ["+", "-", "*", "/", "%"];
const NUMERIC_FUNCTIONS: [&str; 4] = ["sum", "total", "avg", "round"];
const DECIMAL_FUNCTIONS: [&str; 7] = [
    "decimal_sum",
    "decimal_avg",
    "decimal_add",
    "decimal_sub",
    "decimal_mul",
    "decimal_div",
    "decimal_round",
];
/// The functions whose results are numbers, whatever their arguments.
const COUNTS: [&str; 2] = ["count", "length"];
const TIME_TO_NUMBER: [&str; 8] =
    ["julianday", "unixepoch", "strftime", "count", "sum", "total", "avg", "round"];
const DATE_FUNCTIONS: [&str; 7] =
    ["date", "time", "datetime", "julianday", "unixepoch", "strftime", "timediff"];
const INTEGER_TYPES: [&str; 6] = ["int", "integer", "bigint", "smallint", "int4", "int8"];
const DECIMAL_TYPES: [&str; 2] = ["numeric", "decimal"];
const NUMBERS: [ValueType; 4] = [Integer, WideInteger, Float, InexactNumber];
/// Maximum nesting that is searched in JSON.
const JSON_DEPTH_MAX: usize = 16;

const EXACT_REMEDY: &str = "For an exact result, use decimal_sum, decimal_avg, decimal_add, decimal_sub, \
    decimal_mul, decimal_div and decimal_round";

/// One column that a statement reads.
pub(super) struct ColumnUse<'a> {
    pub(super) column: &'a Column,
    /// The number of rows in its table.
    pub(super) rows: u64,
    pub(super) tokens: &'a Tokens,
    /// The lowercase names of all columns that the statement reads.
    pub(super) read_columns: &'a BTreeSet<String>,
}

impl ColumnUse<'_> {
    pub(super) fn warnings(&self) -> Vec<String> {
        let by_type = match self.column.info.r#type {
            ColumnType::Decimal => self.is_computed().then(|| {
                format!(
                    "is a decimal, with which SQLite computes in floating point. {EXACT_REMEDY}"
                )
            }),
            ColumnType::Float => self.float_warning(),
            ColumnType::Integer | ColumnType::Unsigned => self.integer_warning(),
            ColumnType::Time => self.time_warning(),
            ColumnType::Unknown => self.unknown_warning(),
            _ => None,
        };
        let is_filled = self.is_only_within(&["coalesce", "ifnull"]);
        let is_converted =
            self.is_only_within(&[&DECIMAL_FUNCTIONS[..], &["cast", "count"]].concat());
        let warnings = [
            self.column.type_warning(),
            self.column.absence_warning().filter(|_| !is_filled),
            inexact_warning(self.column).filter(|_| !is_converted),
            by_type,
            self.boolean_warning(),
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
        self.tokens.list[position].text.eq_ignore_ascii_case(&self.column.name)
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

    /// Returns whether the column may be cast to one of these types.
    fn is_cast_to(&self, types: &[&str]) -> bool {
        let mut casts = self.tokens.arguments_of(&["cast"]);
        casts.any(|cast| self.tokens.contains(cast.clone(), types) && self.may_be_in(cast, &COUNTS))
    }

    /// Returns whether the column may be in arithmetic, a sum, a mean or a rounding.
    fn is_computed(&self) -> bool {
        let operands = self.tokens.operands_of(&ARITHMETIC).flatten();
        let mut inputs = operands.chain(self.tokens.arguments_of(&NUMERIC_FUNCTIONS));
        inputs.any(|span| self.may_be_in(span, &COUNTS))
            || self.is_cast_to(&INTEGER_TYPES)
            || self.is_cast_to(&DECIMAL_TYPES)
    }

    fn float_warning(&self) -> Option<String> {
        let is_rounded = self.tokens.arguments_of(&["round"]).any(|it| self.may_be_in(it, &COUNTS));
        let text = "is a float. SQLite's round takes a half away from zero, and its CAST truncates or \
            does nothing, whereas PostgreSQL rounds to even. To round like a numeric, use decimal_round";
        (is_rounded || self.is_cast_to(&INTEGER_TYPES) || self.is_cast_to(&DECIMAL_TYPES))
            .then(|| text.to_owned())
    }

    fn integer_warning(&self) -> Option<String> {
        let tokens = self.tokens;
        let has_number = |span: Span, test: fn(&str) -> bool| {
            tokens.list[span].iter().any(|token| token.kind == Kind::Number && test(&token.text))
        };
        let has_column =
            |operands: &[Span; 2]| operands.iter().any(|it| self.may_be_in(it.clone(), &COUNTS));

        // PostgreSQL's sum of a bigint is a numeric.
        let is_numeric = tokens.arguments_of(&["sum"]).any(|it| self.may_be_in(it, &COUNTS))
            || self.is_cast_to(&DECIMAL_TYPES);
        let is_whole = |[left, right]: &[Span; 2]| {
            // This includes the factor in `100.0 * part / whole`.
            let start = if tokens.is_at(left.start.wrapping_sub(1), &["*"]) {
                left.start.saturating_sub(2)
            } else {
                left.start
            };
            !has_number(start..right.end, |it| it.contains('.'))
                && !tokens.contains(start..right.end, &["real", "avg"])
        };
        if is_numeric && tokens.operands_of(&["/"]).any(|it| has_column(&it) && is_whole(&it)) {
            let text = "is an integer, so SQLite drops the remainder when it divides its sum or its \
                numeric, unlike PostgreSQL for a bigint. Use decimal_div";
            return Some(text.to_owned());
        }
        let has_fraction = |[left, right]: &[Span; 2]| {
            has_number(left.start..right.end, |it| {
                it.parse::<f64>().is_ok_and(|it| it.fract() != 0.0)
            })
        };
        let is_scaled =
            tokens.operands_of(&ARITHMETIC).any(|it| has_column(&it) && has_fraction(&it));
        is_scaled.then(|| {
            format!("meets a decimal, with which SQLite computes in floating point. {EXACT_REMEDY}")
        })
    }

    fn time_warning(&self) -> Option<String> {
        let tokens = self.tokens;
        let is_time = |span: Span| {
            tokens.is_at(span.start, &["date", "datetime"]) || self.may_be_in(span, &TIME_TO_NUMBER)
        };
        let mut inputs = tokens.operands_of(&["+", "-"]).flatten();
        let is_in_date_function =
            tokens.arguments_of(&DATE_FUNCTIONS).any(|it| self.may_be_in(it, &[]));
        let text = if inputs.any(is_time) {
            "is a time, of which + and - take only the year. Use julianday(a) - julianday(b) for days, \
             unixepoch(a) - unixepoch(b) for seconds, or datetime(a, '+1 day')"
        } else if is_in_date_function && self.column.has_any(&[DistantTime]) {
            "has times that are infinite, or not in the years 1 to 9999. Date functions make them NULL, \
             so compare the column itself"
        } else if self.is_compared_as_text() {
            "is a time, but the result of a function, a CASE or a subquery compares as text. Write \
             COLLATE instant after the time that you compare it with"
        } else {
            return None;
        };
        Some(text.to_owned())
    }

    /// A comparison with the column itself is by instants, but not one such as `max(t) > '2030-01-31T14:00Z'`.
    fn is_compared_as_text(&self) -> bool {
        let tokens = self.tokens;
        let is_time = |position: &usize| {
            let token = &tokens.list[*position];
            token.kind == Kind::String && Timestamp::parse(&token.text).is_some()
        };
        let literals = tokens.all().filter(is_time);
        literals.filter(|literal| !tokens.is_at(literal + 1, &["collate"])).any(|literal| {
            let Some(other) = tokens.compared_with(literal) else { return false };
            let is_column = !tokens.contains(other.clone(), &["(", "end"])
                && !self.mentions(other.clone(), &[]).is_empty();
            let are_dates =
                tokens.is_at(other.start, &["date"]) && !tokens.list[literal].text.contains(':');
            !is_column && !are_dates && self.may_be_in(other, &TIME_TO_NUMBER)
        })
    }

    fn unknown_warning(&self) -> Option<String> {
        let problem = self.describe_untyped(self.column, self.is_computed())?;
        Some(format!(
            "has an unknown type, and {problem}, or state its type with App::columns or `hearth table \
             import --types`"
        ))
    }

    /// Describes how `values`, which are in the column and have no type, may mislead. Ends with a remedy.
    fn describe_untyped(&self, values: &Column, is_computed: bool) -> Option<String> {
        let to_number = &[&DECIMAL_FUNCTIONS[..], &["cast"]].concat()[..];
        let has_number_text = values.has_any(&[DecimalText]) || values.has_only(&[IntegerText]);
        let has_numbers = values.has_any(&NUMBERS);
        // Each has its condition, the functions that avoid it, and its description.
        let problems = [
            (
                values.has_any(&[TimeText, TimeArray]),
                &["instant"][..],
                "has times, which compare as text. Use instant(…) on both sides",
            ),
            (
                has_number_text,
                to_number,
                "has numbers in strings, which compare as text. Use CAST(… AS REAL)",
            ),
            (
                values.has_any(&[QuantityText]),
                &["replace", "substr"],
                "has amounts or durations, which compare as text, and count as their leading digits. \
                 Extract their numbers with replace or substr",
            ),
            (
                has_numbers && values.has_any(&[IntegerText, Text]),
                to_number,
                "has both numbers and text, which is greater than any number. Use CAST",
            ),
        ];
        for (is_present, remedies, text) in problems {
            if is_present && !self.is_only_within(&[remedies, &["count"]].concat()) {
                return Some(text.to_owned());
            }
        }
        (is_computed && (has_numbers || has_number_text)).then(|| {
            format!(
                "may be a decimal, which SQLite would round or divide as an integer. {EXACT_REMEDY}"
            )
        })
    }

    fn boolean_warning(&self) -> Option<String> {
        let is_boolean_text = |position: usize| {
            let token = self.tokens.list.get(position).filter(|token| token.kind == Kind::String);
            let words = ["t", "f", "true", "false", "y", "n", "yes", "no", "on", "off"];
            token.is_some_and(|token| words.contains(&token.text.to_ascii_lowercase().as_str()))
        };
        let is_compared = self.column.has_any(&[Boolean]) && self.tokens.all().any(is_boolean_text);
        is_compared.then(|| {
            "is a boolean, which equals no text. Compare it with true or false, without quotes"
                .to_owned()
        })
    }

    fn order_warning(&self) -> Option<String> {
        const NEVER_NULL: [&str; 4] = ["count", "total", "coalesce", "ifnull"];
        let tokens = self.tokens;
        let is_tested =
            |name: usize| tokens.is_at(name + 1, &["is"]) && tokens.is_at(name + 2, &["not"]);
        let has_nulls = self.column.values < self.rows
            || tokens.contains(tokens.all(), &["left", "right", "full"]);
        if !has_nulls || self.mentions(tokens.all(), &[]).into_iter().any(is_tested) {
            return None;
        }
        let has_mention = |item: Span| !self.mentions(item, &NEVER_NULL).is_empty();
        let is_selected = tokens.has_wildcard()
            || tokens.items_after(&["select"], &["from"]).into_iter().any(has_mention);
        let terms = tokens.items_after(&["order", "by"], &["limit", "rows", "range", "groups"]);
        let is_sorted = terms
            .into_iter()
            .filter(|term| !tokens.contains(term.clone(), &["nulls"]))
            .any(|term| {
                let is_position =
                    tokens.list.get(term.start).is_some_and(|it| it.kind == Kind::Number);
                has_mention(term.clone())
                    || (is_selected && (is_position || self.may_be_in(term, &NEVER_NULL)))
            });
        let text = "may be NULL, which sorts first in SQLite and last in PostgreSQL. Add NULLS LAST, or \
            NULLS FIRST after DESC";
        is_sorted.then(|| text.to_owned())
    }

    /// Returns a survey that is to get each value of the column, if the statement may read into its JSON.
    pub(super) fn json_survey(&self) -> Option<JsonSurvey> {
        let tokens = self.tokens;
        let is_json_function = |position: usize| {
            let name = &tokens.list[position].text;
            ["_extract", "_each", "_tree"]
                .iter()
                .any(|it| name.starts_with("json") && name.ends_with(it))
        };
        let reads_json =
            tokens.contains(tokens.all(), &["->", "->>"]) || tokens.all().any(is_json_function);
        let mut members = BTreeSet::new();
        for (position, token) in
            tokens.list.iter().enumerate().filter(|(_, it)| it.kind == Kind::String)
        {
            if token.text.starts_with('$') {
                let steps = token.text.split('.').skip(1);
                members.extend(
                    steps
                        .filter_map(|it| it.split('[').next())
                        .map(|it| it.trim_matches('"').to_owned()),
                );
            } else if tokens.is_at(position.wrapping_sub(1), &["->", "->>"]) {
                members.insert(token.text.clone());
            }
        }
        let survey = JsonSurvey { members, ..JsonSurvey::default() };
        (reads_json && self.column.has_any(&[Nested, TimeArray])).then_some(survey)
    }

    pub(super) fn json_warning(&self, survey: &JsonSurvey) -> Option<String> {
        let tokens = self.tokens;
        // An operand such as `cost ->> 'net'` ends with a string, so any arithmetic counts.
        let is_computed = self.is_computed() || tokens.operands_of(&ARITHMETIC).next().is_some();
        let problem = survey.values.iter().find_map(|(member, values)| {
            let subject = if member.is_empty() { "it" } else { member };
            Some(format!("{subject} {}", self.describe_untyped(values, is_computed)?))
        });
        let is_filled = self.is_only_within(&["coalesce", "ifnull"]);
        let absence = survey.lacking_member().filter(|_| !is_filled).map(|member| {
            format!("some objects lack {member}, which is then NULL. If it has a default, use coalesce(…, DEFAULT)")
        });
        Some(format!("is JSON, whose members have no types or defaults: {}", problem.or(absence)?))
    }
}

/// Describes the numbers that are text in SQLite.
pub(super) fn inexact_warning(column: &Column) -> Option<String> {
    let text = "has numbers that SQLite cannot represent. They are text: exact when printed and in decimal \
        functions, rounded in arithmetic, and greater than any number. To compare them, use CAST(… AS REAL)";
    column.has_any(&[InexactNumber]).then(|| text.to_owned())
}

/// The values within a column that a statement may read. The catalog has no types for them.
#[derive(Default)]
pub(super) struct JsonSurvey {
    /// The names in the statement's paths. Without any, it may read every value.
    members: BTreeSet<String>,
    /// The values below each of those names, or below an empty one.
    values: BTreeMap<String, Column>,
    /// By the name of their parent: the number of objects, and of those that have each member.
    objects: BTreeMap<String, (u64, BTreeMap<String, u64>)>,
}

impl JsonSurvey {
    pub(super) fn add(&mut self, json: &str) {
        self.visit("", json, JSON_DEPTH_MAX);
    }

    /// `parent` is the member that has led to `json`. Without paths, it stays empty.
    fn visit(&mut self, parent: &str, json: &str, depth_left: usize) {
        let cell = serde_json::from_str(json).ok().and_then(|json| Cell::from_json(json).ok());
        let Some((cell, depth_left)) = cell.zip(depth_left.checked_sub(1)) else { return };
        self.values.entry(parent.to_owned()).or_default().observe(&cell);
        if let Ok(elements) = serde_json::from_str::<Vec<&RawValue>>(json) {
            elements.iter().for_each(|element| self.visit(parent, element.get(), depth_left));
        } else if let Ok(Fields(fields)) = serde_json::from_str(json) {
            self.objects.entry(parent.to_owned()).or_default().0 += 1;
            for (name, value) in fields {
                if self.members.is_empty() {
                    self.visit(parent, value.get(), depth_left);
                } else if self.members.contains(&*name) {
                    let (_, counts) = self.objects.entry(parent.to_owned()).or_default();
                    *counts.entry(name.to_string()).or_default() += 1;
                    self.visit(&name, value.get(), depth_left);
                }
            }
        }
    }

    /// Returns a member that no object has, or that some objects with the same parent lack.
    fn lacking_member(&self) -> Option<&String> {
        let is_lacking = |member: &&String| {
            let parents = self.objects.values();
            let mut counts =
                parents.filter_map(|(all, counts)| Some((all, counts.get(*member)?))).peekable();
            counts.peek().is_none() || counts.any(|(all, count)| count < all)
        };
        self.members.iter().find(is_lacking).filter(|_| !self.objects.is_empty())
    }
}
