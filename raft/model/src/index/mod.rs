//! The definitions of indexes, and the terms that they derive from rows.
//!
//! A *term* encodes the indexed fields of a row, and sorts like their values. A *position* is a term
//! followed by the row's key. No term is a prefix of another of its index, so positions sort by value
//! and then by key.
//!
//! The state machine uses this module to maintain indexes, and a transaction uses it to find its own
//! writes in them. The result for any input is therefore frozen: a change needs a feature level.

mod cast;
mod definition;
mod field;
mod json;
mod limits;
mod lowercase;
mod term;
#[cfg(test)]
mod tests;

pub use cast::Cast;
pub use cast::time::Timestamp;
pub use definition::{FIELDS_MAX, IndexDefinition, NAME_BYTES_MAX, UNICODE_SUFFIX};
pub use field::Field;
pub use limits::IndexLimits;
pub use lowercase::to_lowercase;
pub use term::{PartType, TermError, append_text_prefix, has_null};
