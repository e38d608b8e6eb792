//! Encodes the values of a query as the state machine encodes those of a row.

use std::fmt::Display;
use std::ops::{Bound, RangeBounds};

use hearth_index::append_part;
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};

use crate::backend::KeyRange;
use crate::key::validate;
use crate::range::text_after_prefix;
use crate::{Code, Error, Result};

/// The beginning of a term: the parts for the leading fields of an index.
#[derive(Debug, Clone, Default)]
pub(crate) struct Term {
    pub(super) text: String,
    pub(super) fields_left: usize,
}

impl Term {
    /// Appends the value of the next field.
    pub(super) fn with_part(mut self, value: &impl Serialize) -> Result<Self> {
        let json = serde_json::to_vec(value).map_err(invalid)?;
        if self.text.is_empty() && json == b"null" {
            return Err(invalid("a row whose first indexed field is None is not in the index"));
        }
        append_part(&mut self.text, &json).map_err(invalid)?;
        let fields_left = self.fields_left.checked_sub(1).ok_or_else(wrong_length)?;
        Ok(Self { text: validate("index query", self.text.into())?, fields_left })
    }

    /// Returns the term that ends with `value`, which is a tuple if several fields are left.
    pub(crate) fn complete(&self, value: &impl Serialize) -> Result<String> {
        if self.fields_left == 1 {
            return Ok(self.clone().with_part(value)?.text);
        }
        let json = to_raw_value(value).map_err(invalid)?;
        let parts: Vec<&RawValue> = serde_json::from_str(json.get()).map_err(|_| wrong_length())?;
        let term = parts.iter().try_fold(self.clone(), Self::with_part)?;
        if term.fields_left == 0 { Ok(term.text) } else { Err(wrong_length()) }
    }

    /// Returns the part of `range` whose remaining fields are within `bounds`.
    pub(crate) fn bounded<A: Serialize>(
        &self,
        range: KeyRange,
        bounds: impl RangeBounds<A>,
    ) -> Result<KeyRange> {
        // A term begins with an ASCII character, so some text is above it.
        let above = |it: &A| self.complete(it).map(|it| text_after_prefix(&it).unwrap_or(it));
        let range = match bounds.start_bound() {
            Bound::Included(value) => range.starting_at(self.complete(value)?),
            Bound::Excluded(value) => range.starting_at(above(value)?),
            Bound::Unbounded => range,
        };
        Ok(match bounds.end_bound() {
            Bound::Included(value) => range.before(above(value)?),
            Bound::Excluded(value) => range.before(self.complete(value)?),
            Bound::Unbounded => range,
        })
    }
}

fn invalid(reason: impl Display) -> Error {
    Error::new(Code::InvalidParameter, format!("index query: {reason}"))
}

fn wrong_length() -> Error {
    invalid("the value must have one part for each field. Correct the type of the index")
}
