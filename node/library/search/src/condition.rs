//! The conditions and orders of a request, checked against the columns and encoded as their terms.

use std::ops::{Bound, Range};

use hearthdb_model::index::{Cast, PartType};
use hearthdb_store::schema::{ColumnShape, is_enum};
use hearthdb_store::{Code, Error, Result};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::column::{Column, NULL, part_type};
use crate::definition::{Definition, NAME_POSITION};
use crate::run::misuse;

/// Maximum number of values in all conditions of a request.
const VALUES_MAX: usize = 100_000;

pub(crate) fn check_value_count(count: usize) -> Result<()> {
    (count <= VALUES_MAX).ok_or_else(|| {
        let detail =
            format!("the conditions of the search have over {VALUES_MAX} values. Use fewer");
        Error::new(Code::InvalidParameter, detail)
    })
}

/// The terms from one up to, but excluding, another.
pub(crate) type TermRange = Range<Vec<u8>>;

/// Returns the range of all terms and names. No byte of UTF-8 is 0xff.
pub(crate) fn all_terms() -> TermRange {
    Vec::new()..vec![0xff]
}

/// Returns the range that has only `term`.
pub(crate) fn only(term: &[u8]) -> TermRange {
    term.to_vec()..[term, b"\0"].concat()
}

pub(crate) fn terms_of_type(part_type: PartType) -> TermRange {
    let Range { start, end } = part_type.first_characters();
    start.to_string().into_bytes()..end.to_string().into_bytes()
}

/// Selects the rows that have a term within one of some ranges, or else exactly the others.
#[derive(Debug, Clone)]
pub(crate) struct Condition {
    /// See [`Definition::columns`].
    pub(crate) position: u8,
    /// Ascending and disjoint.
    pub(crate) ranges: Vec<TermRange>,
    pub(crate) is_negated: bool,
    /// Whether it may concern any number of terms.
    pub(crate) is_range: bool,
    /// The types of its values, if only the stored rows can tell whether those are right.
    pub(crate) unchecked_types: Vec<PartType>,
}

impl Condition {
    fn new(position: u8, ranges: Vec<TermRange>) -> Self {
        Self { position, ranges, is_negated: false, is_range: false, unchecked_types: Vec::new() }
    }

    /// Selects the part of `all` that is within the bounds.
    fn between(position: u8, all: TermRange, start: Bound<String>, end: Bound<String>) -> Self {
        let start = match start {
            Bound::Included(term) => term.into_bytes(),
            Bound::Excluded(term) => only(term.as_bytes()).end,
            Bound::Unbounded => all.start,
        };
        let end = match end {
            Bound::Included(term) => only(term.as_bytes()).end,
            Bound::Excluded(term) => term.into_bytes(),
            Bound::Unbounded => all.end,
        };
        Self { is_range: true, ..Self::new(position, vec![start..end]) }
    }

    /// The bounds are keys without the prefix of the table.
    pub(crate) fn names(start: Bound<String>, end: Bound<String>) -> Self {
        Self::between(NAME_POSITION, all_terms(), start, end)
    }

    pub(crate) fn negated(self) -> Self {
        Self { is_negated: true, ..self }
    }

    /// Returns whether `term` is within one of the ranges.
    pub(crate) fn covers(&self, term: &[u8]) -> bool {
        let next = self.ranges.partition_point(|range| *range.end <= *term);
        self.ranges.get(next).is_some_and(|range| *range.start <= *term)
    }
}

/// One of the orders of a request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Order {
    /// See [`Definition::columns`].
    pub(crate) position: u8,
    pub(crate) is_descending: bool,
}

impl Order {
    /// Reads the name of a column, with a `-` before it for the descending order.
    pub(crate) fn parse(definition: &Definition, text: &str) -> Result<Self> {
        let (position, column) = find_column(definition, text.trim_prefix('-'))?;
        if column.is_list {
            return Err(invalid(column, "is a list, which has no order. Sort by another column"));
        }
        Ok(Self { position, is_descending: text.starts_with('-') })
    }
}

/// A column and its type, which makes the conditions on it.
pub(crate) struct TypedColumn {
    position: u8,
    column: Column,
    shape: ColumnShape,
}

impl TypedColumn {
    pub(crate) fn find<T: DeserializeOwned>(definition: &Definition, name: &str) -> Result<Self> {
        let (position, column) = find_column(definition, name)?;
        let shape = column.shape::<T>().map_err(misuse)?;
        Ok(Self { position, column, shape })
    }

    pub(crate) fn is_null(&self) -> Condition {
        Condition::new(self.position, vec![only(NULL.as_bytes())])
    }

    pub(crate) fn equal(&self, value: &impl Serialize) -> Result<Condition> {
        Ok(self.any_of(vec![self.term_of_some(value)?]))
    }

    pub(crate) fn one_of(&self, values: impl IntoIterator<Item: Serialize>) -> Result<Condition> {
        let terms = (1..)
            .zip(values)
            .map(|(count, value)| check_value_count(count).and_then(|()| self.term(&value)));
        Ok(self.any_of(terms.collect::<Result<_>>()?))
    }

    /// Returns `None` if there is no bound, and so no condition.
    pub(crate) fn range<V: Serialize>(
        &self,
        start: Bound<&V>,
        end: Bound<&V>,
    ) -> Result<Option<Condition>> {
        let is_text = !matches!(self.column.field.cast, Some(Cast::Number | Cast::Time));
        let is_variant =
            |bound| matches!(bound, Bound::Included(it) | Bound::Excluded(it) if is_enum::<V>(it));
        if !self.shape.variants.is_empty() || (is_text && (is_variant(start) || is_variant(end))) {
            return Err(self.invalid("is an enum, which sorts by name. Use one_of, not a range"));
        }
        let mut types = Vec::new();
        let mut encode = |bound: Bound<&V>| {
            let (Bound::Included(value) | Bound::Excluded(value)) = bound else {
                return Ok(Bound::Unbounded);
            };
            let term = self.term_of_some(value)?;
            types.extend(part_type(&term));
            Result::<_>::Ok(bound.map(|_| term))
        };
        let (start, end) = (encode(start)?, encode(end)?);
        types.dedup();
        let all = match types[..] {
            [] => return Ok(None),
            [part_type] => terms_of_type(part_type),
            _ => return Err(self.invalid("is given bounds of two types. Use one")),
        };
        Ok(Some(self.with_types(Condition::between(self.position, all, start, end), types)))
    }

    fn any_of(&self, mut terms: Vec<String>) -> Condition {
        terms.sort_unstable();
        terms.dedup();
        let mut types = Vec::from_iter(terms.iter().filter_map(|term| part_type(term)));
        types.dedup();
        let ranges = terms.iter().map(|term| only(term.as_bytes())).collect();
        self.with_types(Condition::new(self.position, ranges), types)
    }

    fn with_types(&self, condition: Condition, types: Vec<PartType>) -> Condition {
        match self.shape.part_type {
            Some(_) => condition,
            None => Condition { unchecked_types: types, ..condition },
        }
    }

    /// `None` could mean both "no condition" and "is null", and the wrong guess would be a wrong page.
    fn term_of_some(&self, value: &impl Serialize) -> Result<String> {
        Some(self.term(value)?).filter(|term| term != NULL).ok_or_else(|| {
            self.invalid(
                "is compared with None, or with a float that is not finite. Use `when` for an \
                 optional condition, and `is_null` for the rows without a value",
            )
        })
    }

    fn term(&self, value: &impl Serialize) -> Result<String> {
        let json = serde_json::to_string(value).map_err(Error::internal)?;
        let refuse =
            |reason| self.invalid(&format!("cannot be compared with {json:.64}: {reason}"));
        let term = self.column.term(json.as_bytes()).map_err(refuse)?;
        if term == NULL {
            return Ok(term);
        }
        if let Some(expected) = self.shape.part_type.filter(|it| Some(*it) != part_type(&term)) {
            return Err(refuse(format!("it holds {}", describe(expected))));
        }
        let variants = self.shape.variants;
        let is_term = |variant: &&str| {
            let json = serde_json::Value::from(*variant).to_string();
            self.column.term(json.as_bytes()).is_ok_and(|it| it == term)
        };
        if !variants.is_empty() && !variants.iter().any(is_term) {
            return Err(refuse(format!("its values are {variants:?}")));
        }
        Ok(term)
    }

    fn invalid(&self, reason: &str) -> Error {
        invalid(self.column, reason)
    }
}

/// Accepts the name of a column, and also its whole declaration.
fn find_column(definition: &Definition, name: &str) -> Result<(u8, Column)> {
    let is_named = |(_, it): &(u8, Column)| it.field.path == name || it.declared == name;
    definition.columns().find(is_named).ok_or_else(|| {
        let names = Vec::from_iter(definition.columns().map(|(_, column)| column.field.path));
        let detail = format!("the search has no column \"{name:.64}\". Its columns are {names:?}");
        Error::new(Code::InvalidParameter, detail)
    })
}

/// A mistake in the use of a column that only the stored rows reveal.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Mismatch {
    /// No row of the table has the field, not even as null.
    Absent,
    /// No row of the scope has a value of this type, although some have another.
    WrongType(PartType),
}

impl Mismatch {
    pub(crate) fn to_error(self, column: Column) -> Error {
        let reason = match self {
            Self::Absent => {
                let list = if column.is_list { "[]" } else { "" };
                format!(
                    "is in no row of the table. Correct its name. If every row may lack it, \
                     declare it as \"{}{list}?\", followed by any cast",
                    column.field.path
                )
            }
            Self::WrongType(part_type) => format!(
                "is compared with {}, but its rows have none. Correct the type, or give the column \
                 a cast",
                describe(part_type)
            ),
        };
        invalid(column, &reason)
    }
}

fn describe(part_type: PartType) -> &'static str {
    match part_type {
        PartType::Boolean => "booleans",
        PartType::Integer => "integers",
        PartType::Text => "strings",
    }
}

/// A visitor may have chosen the column or the value, so this is no misuse.
fn invalid(column: Column, reason: &str) -> Error {
    Error::new(Code::InvalidParameter, format!("the column {:?} {reason}", column.field.path))
}
