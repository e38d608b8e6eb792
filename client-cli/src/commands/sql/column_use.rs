//! Finds the columns that a script may use, so that the others need not be copied.
//!
//! The rule errs on the side of copying: a name counts for every table. If it does miss a column,
//! the view raises an error in its place, so no result is wrong.

use std::collections::BTreeSet;

use hearthdb_model::terminal::escape_line;
use hearthdb_store::schema::Fields;

use super::script::{decode, text};
use crate::support::failure::Failure;

/// The names in a script. All are in lower case.
#[derive(Clone, Default)]
pub(super) struct ColumnUse {
    /// Whether it uses columns without naming them, as `*` does.
    has_wildcard: bool,
    /// Each part of each reference, such as `users`, `address` and `city`.
    parts: BTreeSet<String>,
    /// The last part of each reference.
    targets: BTreeSet<String>,
    /// The names and aliases of its tables. A reference to one is the whole row.
    tables: BTreeSet<String>,
}

impl ColumnUse {
    pub(super) fn all() -> Self {
        Self { has_wildcard: true, ..Self::default() }
    }

    /// Adds one node of a syntax tree, without its children.
    pub(super) fn add(&mut self, node: &Fields<'_>) -> Result<(), Failure> {
        match text(node, "type").unwrap_or_default().as_str() {
            "STAR" | "POSITIONAL_REFERENCE" | "PIVOT" => self.has_wildcard = true,
            "BASE_TABLE" => {
                self.has_wildcard |= node.get("column_name_alias").is_some();
                let names = text(node, "table_name").into_iter().chain(text(node, "alias"));
                self.tables.extend(names.map(|name| name.to_ascii_lowercase()));
            }
            "JOIN" => {
                self.has_wildcard |= text(node, "ref_type").is_some_and(|it| it == "NATURAL");
                self.parts.extend(lowercase_names(node, "using_columns")?);
            }
            "COLUMN_REF" => self.add_reference(lowercase_names(node, "column_names")?),
            // `name.upper()` looks like a function in the schema `name`.
            "FUNCTION" => {
                let function = decode(node.get("qualified_name").unwrap_or("{}"))?;
                let mut path = lowercase_names(&function, "path")?;
                path.pop();
                self.add_reference(path);
            }
            _ => {}
        }
        Ok(())
    }

    fn add_reference(&mut self, parts: Vec<String>) {
        self.targets.extend(parts.last().cloned());
        self.parts.extend(parts);
    }

    /// Returns whether the script may use the column with this name, to which SQL may add a suffix.
    pub(super) fn includes(&self, name: &str) -> bool {
        let name = escape_line(name).to_ascii_lowercase();
        self.has_wildcard
            || !self.targets.is_disjoint(&self.tables)
            || self.parts.iter().any(|part| part.starts_with(&name))
    }
}

fn lowercase_names(node: &Fields<'_>, member: &str) -> Result<Vec<String>, Failure> {
    let names: Vec<String> = decode(node.get(member).unwrap_or("[]"))?;
    Ok(names.iter().map(|name| name.to_ascii_lowercase()).collect())
}
