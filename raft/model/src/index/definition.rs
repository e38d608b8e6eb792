//! The definition of an index, which is also its name.

use std::fmt;
use std::str::FromStr;

use crate::index::cast::Cast;
use crate::index::field::Field;
use crate::index::limits::IndexLimits;
use crate::index::lowercase::to_lowercase;
use crate::index::term::{TermError, skip_part};

/// Maximum number of fields of an index.
pub const FIELDS_MAX: usize = 4;
/// Maximum length of the name of an index.
pub const NAME_BYTES_MAX: usize = 256;
/// Ends the internal name of an index whose `::lower` lowers every letter. No valid name ends so.
pub const UNICODE_SUFFIX: &str = "::unicode";

/// An index on JSON fields of the keys with a prefix.
///
/// Its name is `PREFIX:by:FIELDS` or `PREFIX:unique:FIELDS`, such as `users/:by:address.city,age`.
/// Two versions of an application therefore cannot disagree about what a name means.
///
/// One name with `::lower` has two definitions: an index from below feature level 13 lowers only ASCII
/// letters, and exists beside its replacement for a while. Their
/// [internal names](IndexDefinition::internal_name) differ. A name parses to the newer definition.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct IndexDefinition {
    internal_name: String,
    name_bytes: usize,
    prefix_bytes: usize,
    fields_start: usize,
    is_unique: bool,
}

impl IndexDefinition {
    /// Creates a definition. Each of `fields` is the text of a [`Field`].
    ///
    /// # Errors
    /// Returns a message that names the index and the rule that it breaks.
    pub fn new(prefix: &str, fields: &[&str], is_unique: bool) -> Result<Self, String> {
        let kind = if is_unique { ":unique:" } else { ":by:" };
        let fields_start = prefix.len() + kind.len();
        // Every query builds its definition, so the name is allocated only once.
        let fields_bytes: usize = fields.iter().map(|field| field.len() + 1).sum();
        let capacity = fields_start + fields_bytes + UNICODE_SUFFIX.len();
        let mut name = String::with_capacity(capacity) + prefix + kind;
        name.extend(fields.iter().flat_map(|field| [",", field]).skip(1));
        let reason = if name.len() > NAME_BYTES_MAX {
            let bytes = name.len();
            return Err(format!("index name: {bytes} bytes; the limit is {NAME_BYTES_MAX}"));
        } else if prefix.is_empty() {
            "the prefix of its table must not be empty".to_owned()
        } else if name.contains(char::is_control) {
            "control characters are not allowed".to_owned()
        } else if !(1..=FIELDS_MAX).contains(&fields.len()) {
            format!("{} fields; must be 1 to {FIELDS_MAX}", fields.len())
        } else if let Some(error) = fields.iter().find_map(|field| Field::new(field).error()) {
            error
        } else {
            let (name_bytes, prefix_bytes) = (name.len(), prefix.len());
            let has_lower = fields.iter().any(|field| Field::new(field).cast == Some(Cast::Lower));
            let internal_name = if has_lower { name + UNICODE_SUFFIX } else { name };
            return Ok(Self { internal_name, name_bytes, prefix_bytes, fields_start, is_unique });
        };
        Err(format!("index {name:?}: {reason}"))
    }

    /// Parses an [internal name](IndexDefinition::internal_name).
    ///
    /// # Errors
    /// Returns a message that names the rule that it breaks.
    pub fn from_internal_name(internal_name: &str) -> Result<Self, String> {
        let newer = internal_name.strip_suffix(UNICODE_SUFFIX).map(str::parse::<Self>);
        match newer {
            Some(Ok(definition)) if definition.has_unicode_lower() => Ok(definition),
            _ => internal_name.parse().map(Self::with_ascii_lower),
        }
    }

    /// Returns the definition that this name has below feature level 13.
    #[must_use]
    pub fn with_ascii_lower(mut self) -> Self {
        self.internal_name.truncate(self.name_bytes);
        self
    }

    /// Returns the definition that replaces this one, if this one lowers only ASCII letters.
    pub fn replacement(&self) -> Option<Self> {
        let is_outdated = self.fields().any(|field| field.cast == Some(Cast::AsciiLower));
        let internal_name = is_outdated.then(|| [self.name(), UNICODE_SUFFIX].concat())?;
        Some(Self { internal_name, ..*self })
    }

    /// Returns whether a field has `::lower`, and that lowers every letter.
    pub fn has_unicode_lower(&self) -> bool {
        self.internal_name.len() > self.name_bytes
    }

    /// Returns the name that users know.
    pub fn name(&self) -> &str {
        &self.internal_name[..self.name_bytes]
    }

    /// Returns the text that also determines the encoding of terms, and therefore accompanies every
    /// position. It is the name, followed by `::unicode` if `::lower` lowers every letter.
    pub fn internal_name(&self) -> &str {
        &self.internal_name
    }

    /// Returns the prefix of the rows' keys. It is not empty, and has no control character.
    pub fn prefix(&self) -> &str {
        &self.internal_name[..self.prefix_bytes]
    }

    /// Returns the fields, in sort order.
    pub fn fields(&self) -> impl Iterator<Item = Field<'_>> {
        let fields = self.fields_text().split(',').map(Field::new);
        fields.map(|field| if self.has_unicode_lower() { field } else { field.with_ascii_lower() })
    }

    /// Returns the end of the name, such as `address.city,joined::time`.
    pub fn fields_text(&self) -> &str {
        &self.name()[self.fields_start..]
    }

    /// Returns whether rows must have different terms, except those that
    /// [have a null](crate::index::has_null).
    pub fn is_unique(&self) -> bool {
        self.is_unique
    }

    /// Returns the term of a row, or `None` if the row is not a JSON object, or the first field is
    /// null. A missing field counts as null.
    ///
    /// # Errors
    /// Fails if a field cannot be indexed, or the term exceeds [`IndexLimits::LATEST`].
    pub fn term(&self, json: &[u8]) -> Result<Option<String>, TermError> {
        self.term_within(json, IndexLimits::LATEST)
    }

    /// Like [`IndexDefinition::term`], at the feature level that has these `limits`.
    ///
    /// # Errors
    /// Fails if a field cannot be indexed, or the term is too long.
    pub fn term_within(
        &self,
        json: &[u8],
        limits: IndexLimits,
    ) -> Result<Option<String>, TermError> {
        let mut term = String::new();
        for field in self.fields() {
            let value = field.value(json).unwrap_or(b"null");
            if term.is_empty() && value == b"null" {
                return Ok(None);
            }
            field.append_part(&mut term, value)?;
        }
        if term.len() > limits.term_bytes_max {
            return Err(TermError::TooLong { bytes: term.len(), bytes_max: limits.term_bytes_max });
        }
        Ok(Some(term))
    }

    /// Converts a position, or the beginning of one, whose client has lowered only ASCII letters.
    pub fn lower_position(&self, position: &[u8]) -> Vec<u8> {
        let (mut lowered, mut rest) = (Vec::with_capacity(position.len()), position);
        for field in self.fields() {
            let (part, after) = rest.split_at(rest.len() - skip_part(rest).map_or(0, <[u8]>::len));
            if field.cast == Some(Cast::Lower) && part.starts_with(b"s") {
                // The end of a range need not be UTF-8.
                for chunk in part.utf8_chunks() {
                    lowered.extend_from_slice(to_lowercase(chunk.valid()).as_bytes());
                    lowered.extend_from_slice(chunk.invalid());
                }
            } else {
                lowered.extend_from_slice(part);
            }
            rest = after;
        }
        lowered.extend_from_slice(rest);
        lowered
    }

    /// Returns the key of the row at a position, or `None` if that does not begin with a term.
    pub fn row_key<'a>(&self, position: &'a str) -> Option<&'a str> {
        let key = self.fields().try_fold(position.as_bytes(), |rest, _| skip_part(rest))?;
        position.get(position.len() - key.len()..)
    }
}

impl FromStr for IndexDefinition {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        // The prefix may contain anything, but the colons of fields come in pairs, before a cast.
        let fields_colon = name
            .rmatch_indices(':')
            .map(|(at, _)| at)
            .find(|at| !name[..*at].ends_with(':') && !name[at + 1..].starts_with(':'));
        let parts =
            fields_colon.and_then(|at| Some((name[..at].rsplit_once(':')?, &name[at + 1..])));
        match parts {
            Some(((prefix, kind @ ("by" | "unique")), fields)) => {
                Self::new(prefix, &Vec::from_iter(fields.split(',')), kind == "unique")
            }
            _ => Err("index name: must be PREFIX:by:FIELDS or PREFIX:unique:FIELDS, such as \
                      users/:unique:email"
                .to_owned()),
        }
    }
}

impl fmt::Display for IndexDefinition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}
