//! The definition of an index, which is also its name.

use std::fmt;
use std::str::FromStr;

use crate::index::field::Field;
use crate::index::term::{TERM_BYTES_MAX, TermError, skip_part};

/// Maximum number of fields of an index.
pub const FIELDS_MAX: usize = 4;
/// Maximum length of the name of an index.
pub const NAME_BYTES_MAX: usize = 256;

/// An index on JSON fields of the keys with a prefix.
///
/// Its name is `PREFIX:by:FIELDS` or `PREFIX:unique:FIELDS`, such as `users/:by:address.city,age`.
/// Two versions of an application therefore cannot disagree about what a name means.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct IndexDefinition {
    name: String,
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
        let mut name = String::with_capacity(fields_start + fields_bytes) + prefix + kind;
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
            return Ok(Self { name, prefix_bytes: prefix.len(), fields_start, is_unique });
        };
        Err(format!("index {name:?}: {reason}"))
    }

    /// Returns the name, which parses to this definition.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the prefix of the rows' keys. It is not empty, and has no control character.
    pub fn prefix(&self) -> &str {
        &self.name[..self.prefix_bytes]
    }

    /// Returns the fields, in sort order.
    pub fn fields(&self) -> impl Iterator<Item = Field<'_>> {
        self.fields_text().split(',').map(Field::new)
    }

    /// Returns the end of the name, such as `address.city,joined::time`.
    pub fn fields_text(&self) -> &str {
        &self.name[self.fields_start..]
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
    /// Fails if a field cannot be indexed, or the term exceeds [`TERM_BYTES_MAX`].
    pub fn term(&self, json: &[u8]) -> Result<Option<String>, TermError> {
        let mut term = String::new();
        for field in self.fields() {
            let value = field.value(json).unwrap_or(b"null");
            if term.is_empty() && value == b"null" {
                return Ok(None);
            }
            field.append_part(&mut term, value)?;
        }
        if term.len() > TERM_BYTES_MAX {
            return Err(TermError::TooLong { bytes: term.len() });
        }
        Ok(Some(term))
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
        f.pad(&self.name)
    }
}
