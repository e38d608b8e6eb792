//! One field of an index.

use std::str::Split;

use crate::index::cast::Cast;
use crate::index::json::member;
use crate::index::term::{TermError, append_part};

/// A field of an index, such as `address.city` or `created::time`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Field<'a> {
    /// The names that lead to the value, separated by dots.
    pub path: &'a str,
    /// The conversion of the value.
    pub cast: Option<Cast>,
}

impl<'a> Field<'a> {
    /// Splits off the cast. [`IndexDefinition`](crate::index::IndexDefinition) validates the rest.
    pub fn new(text: &'a str) -> Self {
        let with_cast = Cast::ALL.into_iter().find_map(|cast| {
            let path = text.strip_suffix(cast.name())?.strip_suffix("::")?;
            Some(Self { path, cast: Some(cast) })
        });
        with_cast.unwrap_or(Self { path: text, cast: None })
    }

    /// Returns this field as it is in an index that was created below feature level 13.
    #[must_use]
    pub fn with_ascii_lower(self) -> Self {
        match self.cast {
            Some(Cast::Lower) => Self { cast: Some(Cast::AsciiLower), ..self },
            _ => self,
        }
    }

    /// Returns the names in the path.
    pub fn names(self) -> Split<'a, char> {
        self.path.split('.')
    }

    /// Returns the JSON of this field in a row. It is null if an object on the path is null.
    ///
    /// # Errors
    /// If the row lacks the field, returns the number of its names that were found.
    pub fn value(self, row: &[u8]) -> Result<&[u8], usize> {
        self.names().enumerate().try_fold(row, |json, (depth, name)| match json {
            b"null" => Ok(json),
            _ => member(json, name).ok_or(depth),
        })
    }

    /// Appends the part for a JSON value, which has no surrounding whitespace.
    ///
    /// # Errors
    /// Fails unless the value is null, or suits the cast. Without one, it must be a string, an
    /// integer of up to 39 digits, or a boolean.
    pub fn append_part(self, term: &mut String, json: &[u8]) -> Result<(), TermError> {
        match self.cast {
            Some(cast) if json != b"null" => cast.append_part(term, json),
            _ => append_part(term, json),
        }
    }

    /// Returns the reason why this is not a valid field.
    pub(crate) fn error(self) -> Option<String> {
        let path = self.path;
        if path.contains("::") {
            Some(format!("{path:?} has an unknown cast. Use one of ::time, ::number and ::lower"))
        } else if path.contains([':', ',']) || self.names().any(str::is_empty) {
            Some(format!(
                "{path:?} is not a field. Write it like \"address.city\" or \"email::lower\""
            ))
        } else {
            None
        }
    }
}
