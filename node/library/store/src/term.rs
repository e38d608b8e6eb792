//! Encodes the values of a query as the state machine encodes those of a row.

use std::any::type_name;
use std::fmt::Display;
use std::mem::Discriminant;
use std::ops::{Bound, RangeBounds};

use hearthdb_model::index::{Cast, Field, PartType, append_text_prefix};
use serde::Serialize;
use serde_json::Value;
use serde_json::value::RawValue;

use crate::backend::KeyRange;
use crate::name::validate;
use crate::range::text_after_prefix;
use crate::value::canonical;
use crate::{Code, Error, Result};

/// The beginning of a term: the parts for the leading fields of an index. It lowers only A to Z, and
/// [`KeyRange`] converts it for an index that lowers every letter.
#[derive(Debug, Clone, Default)]
pub(crate) struct Term {
    pub(crate) text: String,
    /// The fields that have no part yet.
    pub(crate) fields_left: &'static [&'static str],
}

impl Term {
    /// Appends the value of the next field.
    pub(crate) fn with_part(mut self, value: &impl Serialize) -> Result<Self> {
        let json = to_json(value)?;
        if self.text.is_empty() && json == "null" {
            return Err(invalid("a row whose first indexed field is None is not in the index"));
        }
        let (field, fields_left) = self.fields_left.split_first().ok_or_else(wrong_length)?;
        Field::new(field)
            .with_ascii_lower()
            .append_part(&mut self.text, json.as_bytes())
            .map_err(invalid)?;
        Ok(Self { text: validate("index query", self.text.into())?, fields_left })
    }

    /// Returns the term that ends with `value`, which is a tuple if several fields are left.
    pub(crate) fn complete(&self, value: &impl Serialize) -> Result<String> {
        if self.fields_left.len() == 1 {
            return Ok(self.clone().with_part(value)?.text);
        }
        let json = to_json(value)?;
        let parts: Vec<&RawValue> = serde_json::from_str(&json).map_err(|_| wrong_length())?;
        let term = parts.iter().try_fold(self.clone(), Self::with_part)?;
        if term.fields_left.is_empty() { Ok(term.text) } else { Err(wrong_length()) }
    }

    /// Returns the common prefix of the terms whose next field begins with `text`.
    pub(crate) fn text_prefix(&self, text: &str) -> Result<String> {
        let field = Field::new(self.fields_left.first().ok_or_else(wrong_length)?);
        let mut prefix = self.text.clone();
        match field.cast {
            None => append_text_prefix(&mut prefix, text),
            Some(Cast::Lower | Cast::AsciiLower) => {
                append_text_prefix(&mut prefix, &text.to_ascii_lowercase())
            }
            Some(cast @ (Cast::Time | Cast::Number)) => {
                return Err(invalid(format!("a field with {cast} has no starts_with. Use range")));
            }
        }
        Ok(prefix)
    }

    /// Returns the part of `range` whose remaining fields, of the type `V`, are within `bounds`.
    pub(crate) fn bounded<V, A: Serialize>(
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
        let range = match bounds.end_bound() {
            Bound::Included(value) => range.before(above(value)?),
            Bound::Excluded(value) => range.before(self.complete(value)?),
            Bound::Unbounded => range,
        };
        let lower = self.tagged_parts(bounds.start_bound(), is_enum_type::<V>())?;
        let upper = self.tagged_parts(bounds.end_bound(), is_enum_type::<V>())?;
        let equal_parts =
            lower.iter().zip(&upper).take_while(|(lower, upper)| lower == upper).count();
        self.check_order(&lower, equal_parts)?;
        self.check_order(&upper, equal_parts)?;
        if let Bound::Included(end) | Bound::Excluded(end) = bounds.end_bound()
            && upper.iter().skip(1).any(|part| part.get("Some").is_some())
        {
            self.check_enclosed_none(&range, end, &upper)?;
        }
        Ok(match (lower.first(), upper.first()) {
            (None, Some(first)) if !first.is_null() => {
                let after_null = PartType::Boolean.first_characters().start;
                range.starting_at(format!("{}{after_null}", self.text))
            }
            _ => range,
        })
    }

    /// Returns the [tagged](canonical::encode_tagged) JSON for each field of a bound.
    fn tagged_parts<A: Serialize>(&self, bound: Bound<&A>, is_enum: bool) -> Result<Vec<Value>> {
        let (Bound::Included(value) | Bound::Excluded(value)) = bound else {
            return Ok(Vec::new());
        };
        let json = canonical::encode_tagged(value, is_enum).map_err(invalid)?;
        let mut value: Value = serde_json::from_str(&json).map_err(invalid)?;
        Ok(match value.as_array_mut().filter(|_| self.fields_left.len() > 1) {
            Some(parts) => std::mem::take(parts),
            None => vec![value],
        })
    }

    /// Fails if the range depends on the order of an enum. The first `equal_parts` are compared for equality.
    fn check_order(&self, parts: &[Value], equal_parts: usize) -> Result<()> {
        for (field, part) in self.fields_left.iter().zip(parts).skip(equal_parts) {
            let Field { path, cast } = Field::new(field);
            let variant = part.get("Some").unwrap_or(part).get("Variant");
            if let (Some(variant), None | Some(Cast::Lower)) = (variant, cast) {
                return Err(invalid(format!(
                    "the bound {variant} of the field {path:?} is an enum, and an index sorts those by \
                     name. List each variant with equal or within, or index an integer rank"
                ))
                .misuse());
            }
        }
        Ok(())
    }

    /// Fails if `range` has rows that equal its upper bound `end` up to a field, and have `None` in that
    /// one. They are in the middle of the range, so it cannot leave them out.
    fn check_enclosed_none<A: Serialize>(
        &self,
        range: &KeyRange,
        end: &A,
        tagged: &[Value],
    ) -> Result<()> {
        let json = to_json(end)?;
        let parts: Vec<&RawValue> = serde_json::from_str(&json).map_err(|_| wrong_length())?;
        let mut term = self.clone();
        for (position, (part, tagged)) in parts.iter().zip(tagged).enumerate() {
            let is_enclosed = |none: Term| range.start < none.text && range.contains(&none.text);
            if position > 0
                && tagged.get("Some").is_some()
                && is_enclosed(term.clone().with_part(&())?)
            {
                let path = Field::new(self.fields_left[position]).path;
                return Err(invalid(format!(
                    "the range would include rows whose field {path:?} is None. Select the fields \
                     before it with within, and pass range only that field"
                ))
                .misuse());
            }
            term = term.with_part(part)?;
        }
        Ok(())
    }
}

/// Recognizes an enum whatever its `Serialize` does. Only an enum has a discriminant of several bytes. One
/// that is larger than that, such as `serde_json::Value`, holds text, and so may those of the standard library.
fn is_enum_type<V>() -> bool {
    let is_wrapper = ["core::", "alloc::"].iter().any(|it| type_name::<V>().starts_with(it));
    let fits_discriminant = (1..=size_of::<Discriminant<V>>()).contains(&size_of::<V>());
    size_of::<V>() == 1 || (fits_discriminant && !is_wrapper)
}

/// Returns whether `value` is an enum that is stored as a string, and so does not sort like that.
pub fn is_enum<V: Serialize>(value: &V) -> bool {
    let json = canonical::encode_tagged(value, is_enum_type::<V>());
    json.is_ok_and(|json| json.trim_prefix(r#"{"Some":"#).starts_with(r#"{"Variant":"#))
}

/// Unlike `serde_json`, this refuses a NaN or an infinity, instead of writing null.
fn to_json(value: &impl Serialize) -> Result<String> {
    canonical::encode(value).map(|encoded| encoded.json).map_err(invalid)
}

fn invalid(reason: impl Display) -> Error {
    Error::new(Code::InvalidParameter, format!("index query: {reason}"))
}

fn wrong_length() -> Error {
    invalid("the value must have one part for each field. Correct the type of the index")
}
