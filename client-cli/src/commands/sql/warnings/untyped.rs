//! The rules for values without a type: those of an unknown column, and those within JSON.

use std::collections::{BTreeMap, BTreeSet};

use hearthdb_store::schema::Fields;
use serde_json::value::RawValue;

use super::numbers::{NUMBERS, is_boolean, is_number};
use super::{ARITHMETIC, ColumnUse, DECIMAL_FUNCTIONS, DEFAULT_FUNCTIONS, EXACT_REMEDY};
use crate::commands::sql::tokens::Kind;
use crate::data::rows::ValueType::{
    Boolean, DecimalText, IntegerText, Nested, QuantityText, Text, TimeArray, TimeText,
};
use crate::data::rows::{Cell, Column};

/// Maximum nesting that is searched in JSON.
const JSON_DEPTH_MAX: usize = 16;

impl ColumnUse<'_> {
    pub(super) fn unknown_warning(&self) -> Option<String> {
        let problem = self.describe_untyped(self.column, self.is_computed())?;
        Some(format!(
            "has an unknown type, and {problem}, or state its type with App::columns, or by repeating \
             its import with --types and --skip-existing"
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

    /// Returns a survey that is to get each value of the column, if the statement may read into its JSON.
    pub(in crate::commands::sql) fn json_survey(&self) -> Option<JsonSurvey> {
        let tokens = self.tokens;
        let is_json_function = |position: usize| {
            let name = &tokens.list[position].text;
            ["_extract", "_each", "_tree"]
                .iter()
                .any(|end| name.starts_with("json") && name.ends_with(end))
        };
        let reads_json =
            tokens.contains(tokens.all(), &["->", "->>"]) || tokens.all().any(is_json_function);
        let mut members = BTreeSet::new();
        for (position, token) in
            tokens.list.iter().enumerate().filter(|(_, token)| token.kind == Kind::String)
        {
            if token.text.starts_with('$') {
                let steps = token.text.split('.').skip(1);
                members.extend(
                    steps
                        .filter_map(|step| step.split('[').next())
                        .map(|name| name.trim_matches('"').to_owned()),
                );
            } else if tokens.is_at(position.wrapping_sub(1), &["->", "->>"]) {
                members.insert(token.text.clone());
            }
        }
        let survey = JsonSurvey { members, ..JsonSurvey::default() };
        (reads_json && self.column.has_any(&[Nested, TimeArray])).then_some(survey)
    }

    pub(in crate::commands::sql) fn json_warning(&self, survey: &JsonSurvey) -> Option<String> {
        let tokens = self.tokens;
        // An operand such as `cost ->> 'net'` ends with a string, so any arithmetic counts.
        let is_computed = self.is_computed() || tokens.operands_of(&ARITHMETIC).next().is_some();
        let problem = survey.values.iter().find_map(|(member, values)| {
            let subject = if member.is_empty() { "it" } else { member };
            // `settings ->> 'seats' = '5'`
            let is_misread = self.compared_strings(&["cast"]).any(|(side, text)| {
                let is_quoted = (values.has_any(&NUMBERS) && is_number(text)) || (values.has_any(&[Boolean]) && is_boolean(text));
                is_quoted && tokens.list[side].iter().any(|token| token.text.ends_with(member))
            });
            if is_misread {
                return Some(format!("{subject} is compared with text, which equals no number or boolean. Remove the quotes"));
            }
            Some(format!("{subject} {}", self.describe_untyped(values, is_computed)?))
        });
        let is_filled = self.is_only_within(&DEFAULT_FUNCTIONS);
        let absence = survey.lacking_member().filter(|_| !is_filled).map(|member| {
            format!("some objects lack {member}, which is then NULL. If it has a default, use coalesce(…, DEFAULT)")
        });
        Some(format!("is JSON, whose members have no types or defaults: {}", problem.or(absence)?))
    }
}

/// The values within a column that a statement may read. The catalog has no types for them.
#[derive(Default)]
pub(in crate::commands::sql) struct JsonSurvey {
    /// The names in the statement's paths. Without any, it may read every value.
    members: BTreeSet<String>,
    /// The values below each of those names, or below an empty one.
    values: BTreeMap<String, Column>,
    /// By the name of their parent.
    objects: BTreeMap<String, ObjectCounts>,
}

#[derive(Default)]
struct ObjectCounts {
    all: u64,
    /// The number of objects that have each member.
    with_member: BTreeMap<String, u64>,
}

impl JsonSurvey {
    pub(in crate::commands::sql) fn add(&mut self, json: &str) {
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
            self.objects.entry(parent.to_owned()).or_default().all += 1;
            for (name, value) in fields {
                if self.members.is_empty() {
                    self.visit(parent, value.get(), depth_left);
                } else if self.members.contains(&*name) {
                    let counts =
                        &mut self.objects.entry(parent.to_owned()).or_default().with_member;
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
            let mut counts = parents
                .filter_map(|counts| Some((&counts.all, counts.with_member.get(*member)?)))
                .peekable();
            counts.peek().is_none() || counts.any(|(all, count)| count < all)
        };
        self.members.iter().find(is_lacking).filter(|_| !self.objects.is_empty())
    }
}
