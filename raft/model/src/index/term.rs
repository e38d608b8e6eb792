//! The encoding of terms. A term is UTF-8, like the keys of tables, and has one part for each field.
//!
//! | Value | Part |
//! |---|---|
//! | null, false, true | `!`, `#`, `$` |
//! | negative integer of n digits | `-`, the character `z` - n, and the nines' complement of each digit |
//! | other integer of n digits | the character `0` + n, and the digits |
//! | string | `s`, the text, and NUL. The bytes 0 and 1 are escaped as 1 1 and 1 2 |
//!
//! A [cast](crate::index::cast) first converts its value to an integer or a string.
//!
//! This module and `cast` import each other only because a [`TermError`] names its cast.

use std::ops::Range;
use std::{fmt, iter};

use crate::index::cast::Cast;
use crate::index::json::string;

/// The number of digits of `u128::MAX`.
const DIGITS_MAX: u8 = 39;

/// The types of the parts other than null.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PartType {
    /// `true` or `false`.
    Boolean,
    /// An integer.
    Integer,
    /// A string.
    Text,
}

impl PartType {
    /// Returns the range in which the first character of exactly these parts is. Null sorts before it.
    pub fn first_characters(self) -> Range<char> {
        match self {
            Self::Boolean => '#'..'%',
            Self::Integer => '-'..'s',
            Self::Text => 's'..'t',
        }
    }
}

/// The reason why a row cannot be indexed. Its text is frozen, because a failed build stores it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TermError {
    /// A field is a float, an array or an object, or is malformed.
    UnsupportedType,
    /// A field is not of the type of its cast.
    InvalidCast(Cast),
    /// The term is too long.
    TooLong {
        /// The length of the term.
        bytes: usize,
        /// The limit.
        bytes_max: usize,
    },
}

impl fmt::Display for TermError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::UnsupportedType => {
                f.write_str("an indexed field must be a string, an integer, a boolean or null")
            }
            Self::InvalidCast(cast) => {
                let expected = match cast {
                    Cast::Time => "a timestamp such as \"2027-01-31T23:30:00Z\"",
                    Cast::Number => "a number, a string that holds one,",
                    Cast::Lower | Cast::AsciiLower => "a string",
                };
                write!(f, "a field with {cast} must be {expected} or null")
            }
            Self::TooLong { bytes, bytes_max } => {
                write!(f, "the indexed fields take {bytes} bytes; the limit is {bytes_max}")
            }
        }
    }
}

impl std::error::Error for TermError {}

/// Appends the part for a JSON value, which has no surrounding whitespace.
///
/// # Errors
/// Fails unless the value is a string, an integer of up to 39 digits, a boolean or null.
pub(crate) fn append_part(term: &mut String, json: &[u8]) -> Result<(), TermError> {
    match json {
        b"null" => term.push('!'),
        b"false" => term.push('#'),
        b"true" => term.push('$'),
        b"0" | b"-0" => term.push_str("10"),
        [b'"', ..] => append_text(term, &string(json).ok_or(TermError::UnsupportedType)?),
        [b'-', digits @ ..] => {
            term.extend(['-', (b'z' - digit_count(digits)?).into()]);
            term.extend(nines_complement(digits));
        }
        digits => {
            term.push((b'0' + digit_count(digits)?).into());
            term.extend(digits.iter().copied().map(char::from));
        }
    }
    Ok(())
}

/// Appends the part for an integer, which always fits.
pub(crate) fn append_integer(term: &mut String, integer: i128) -> Result<(), TermError> {
    append_part(term, integer.to_string().as_bytes())
}

pub(crate) fn append_text(term: &mut String, text: &str) {
    append_text_prefix(term, text);
    term.push('\0');
}

/// Subtracts each decimal digit from 9, which reverses their order.
pub(crate) fn nines_complement(digits: &[u8]) -> impl Iterator<Item = char> {
    digits.iter().map(|digit| char::from(b'9' - digit + b'0'))
}

/// Appends the common prefix of the parts for all strings that begin with `text`.
pub fn append_text_prefix(term: &mut String, text: &str) {
    term.reserve(text.len() + 2);
    term.push('s');
    for character in text.chars() {
        match character {
            '\0' => term.push_str("\u{1}\u{1}"),
            '\u{1}' => term.push_str("\u{1}\u{2}"),
            _ => term.push(character),
        }
    }
}

/// Returns whether a part of `term` is null. As in SQL, such a term is never a duplicate.
pub fn has_null(term: &[u8]) -> bool {
    iter::successors(Some(term), |rest| skip_part(rest)).any(|rest| rest.starts_with(b"!"))
}

/// Returns what follows the first part.
pub(crate) fn skip_part(term: &[u8]) -> Option<&[u8]> {
    match term {
        [] => None,
        [b'!' | b'#' | b'$', rest @ ..] => Some(rest),
        [b's', rest @ ..] => rest.get(rest.iter().position(|byte| *byte == 0)? + 1..),
        [b'-', length, rest @ ..] => rest.get(usize::from(b'z'.checked_sub(*length)?)..),
        [length, rest @ ..] => rest.get(usize::from(length.checked_sub(b'0')?)..),
    }
}

/// Returns the length of a positive integer.
fn digit_count(digits: &[u8]) -> Result<u8, TermError> {
    match u8::try_from(digits.len()) {
        Ok(count @ 1..=DIGITS_MAX)
            if digits[0] != b'0' && digits.iter().all(u8::is_ascii_digit) =>
        {
            Ok(count)
        }
        _ => Err(TermError::UnsupportedType),
    }
}
