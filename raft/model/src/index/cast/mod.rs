//! Casts, which index a field by its value instead of its text.
//!
//! The parsers are Hearth's own because they run in the state machine. A library could change what it
//! accepts in any release, and replicas would then disagree.

mod number;
#[cfg(test)]
mod tests;
pub(super) mod time;

use std::fmt;

use crate::index::json::string;
use crate::index::lowercase::to_lowercase;
use crate::index::term::{TermError, append_integer, append_text};

/// The conversion that follows the name of a field, as in `created::time`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cast {
    /// A timestamp, in the order of instants.
    Time,
    /// A JSON number or a string that holds one, in exact decimal order.
    Number,
    /// A string whose letters are [lowercased](to_lowercase).
    Lower,
    /// `::lower` in an index that was created below feature level 13. It lowercases only A to Z.
    AsciiLower,
}

impl Cast {
    /// The casts that a field can name.
    pub(crate) const ALL: [Self; 3] = [Self::Time, Self::Number, Self::Lower];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Time => "time",
            Self::Number => "number",
            Self::Lower | Self::AsciiLower => "lower",
        }
    }

    /// Appends the part for a JSON value other than null, which has no surrounding whitespace.
    ///
    /// # Errors
    /// Fails if the value is not of the type of this cast.
    pub fn append_part(self, term: &mut String, json: &[u8]) -> Result<(), TermError> {
        let invalid = TermError::InvalidCast(self);
        match self {
            Self::Time => append_integer(term, time::sort_key(json).ok_or(invalid)?)?,
            Self::Number => append_text(term, &number::sort_key(json).ok_or(invalid)?),
            Self::Lower => append_text(term, &to_lowercase(&string(json).ok_or(invalid)?)),
            Self::AsciiLower => {
                append_text(term, &string(json).ok_or(invalid)?.to_ascii_lowercase())
            }
        }
        Ok(())
    }
}

/// Writes the cast as it follows a field: `::time`.
impl fmt::Display for Cast {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "::{}", self.name())
    }
}
