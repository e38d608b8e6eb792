//! The columns of a search. Their values are stored and compared as the terms of an index.

use hearthdb_model::index::{Field, PartType};
use hearthdb_store::schema::{ColumnShape, check_column};
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;

/// The term of null, of a missing field, and of a list without elements.
pub(crate) const NULL: &str = "!";
/// Stands for a value that has no term, such as `"soon"` in a column with `::time`. It sorts between null
/// and all other terms, so it is not null, equals no value, and is in no range.
pub(crate) const INVALID: &str = "\"";

/// A column as it is declared, such as `tags[]::lower`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Column {
    pub(crate) declared: &'static str,
    /// Its path is the name of the column in a query.
    pub(crate) field: Field<'static>,
    pub(crate) is_list: bool,
    /// Whether it has a `?`, which says that every row may lack the field.
    pub(crate) may_be_absent: bool,
}

impl Column {
    pub(crate) fn new(declared: &'static str) -> Self {
        let field = Field::new(declared);
        let may_be_absent = field.path.ends_with('?');
        let path = field.path.trim_suffix('?');
        let is_list = path.ends_with("[]");
        let field = Field { path: path.trim_suffix("[]"), ..field };
        Self { declared, field, is_list, may_be_absent }
    }

    /// Fails if the column cannot match `T`.
    pub(crate) fn shape<T: DeserializeOwned>(self) -> Result<ColumnShape, String> {
        if self.field.path.contains([':', '[', ']']) || self.field.path.starts_with('-') {
            return Err(format!(
                "{:?} is not a column. Write a field, then [] if it is a list of plain values, then \
                 any of ::time, ::number and ::lower",
                self.declared
            ));
        }
        check_column::<T>(self.field, self.is_list)
    }

    /// Returns whether only the stored rows can show that the name of the field is right.
    pub(crate) fn is_unconfirmed<T: DeserializeOwned>(self) -> bool {
        !self.may_be_absent && !self.shape::<T>().is_ok_and(|shape| shape.is_found)
    }

    /// Returns the term of a JSON value, or the reason why it has none.
    pub(crate) fn term(self, json: &[u8]) -> Result<String, String> {
        let mut term = String::new();
        self.field.append_part(&mut term, json).map_err(|error| error.to_string())?;
        Ok(term)
    }

    /// Returns the distinct terms of a row in ascending order. There is at least one, and only a list has
    /// more.
    pub(crate) fn terms(self, row: &[u8]) -> Vec<String> {
        let json = self.field.value(row).unwrap_or(b"null");
        let term = |json: &[u8]| self.term(json).unwrap_or_else(|_| INVALID.to_owned());
        if !self.is_list || json == b"null" {
            return vec![term(json)];
        }
        let Ok(elements) = serde_json::from_slice::<Vec<&RawValue>>(json) else {
            return vec![INVALID.to_owned()];
        };
        let mut terms = Vec::from_iter(elements.iter().map(|it| term(it.get().as_bytes())));
        terms.retain(|term| term != NULL);
        terms.sort_unstable();
        terms.dedup();
        if terms.is_empty() { vec![NULL.to_owned()] } else { terms }
    }
}

/// Returns the type of a term other than null.
pub(crate) fn part_type(term: &str) -> Option<PartType> {
    let first = term.chars().next()?;
    let types = [PartType::Boolean, PartType::Integer, PartType::Text];
    types.into_iter().find(|it| it.first_characters().contains(&first))
}

#[test]
fn every_row_has_a_term() {
    for (declared, row, expected) in [
        ("a", r#"{"a":true}"#, "$"),
        ("a", r#"{"b":1}"#, NULL),
        ("a", r#"{"a":1.5}"#, INVALID),
        ("a::time", r#"{"a":"soon"}"#, INVALID),
        ("a.b[]::lower", r#"{"a":{"b":["Y", "x",null,"y"]}}"#, "sx\0 sy\0"),
        ("a[]?::lower", r#"{"a":["X"]}"#, "sx\0"),
        ("a[]", r#"{"a":[]}"#, NULL),
        ("a[]", r#"{"a":null}"#, NULL),
        ("a[]", r#"{"a":"x"}"#, INVALID),
    ] {
        assert_eq!(Column::new(declared).terms(row.as_bytes()).join(" "), expected, "{row}");
    }
    assert_eq!([NULL, INVALID].map(part_type), [None, None]);
}
