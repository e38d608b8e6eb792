//! Turns the stored keys and values of a table into flat rows.
//!
//! The columns are the parts of the key, the declared fields, and every other top-level field of any
//! row. A row that is not an object is the column `value`.

use std::borrow::Cow;
use std::collections::HashMap;
use std::fmt;

use hearth_client::tables::TableSummary;
use hearthdb_store::schema::{PlainPart, decode_plain_name};
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use super::rows::{Cell, Rows, make_unique};
use crate::support::failure::Failure;
use crate::support::import::quote;
use crate::support::text::format_count;

/// Half of SQLite's limit.
const COLUMNS_MAX: usize = 1000;
pub(super) const VALUE_COLUMN: &str = "value";

/// The members of a JSON object, in their order and with their exact text.
pub(super) struct Fields<'a>(pub(super) Vec<(Cow<'a, str>, &'a RawValue)>);

impl<'de> Deserialize<'de> for Fields<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self(Vec::with_capacity(16)))
    }
}

impl<'de> Visitor<'de> for Fields<'de> {
    type Value = Self;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        /// A plain `Cow` never borrows.
        #[derive(Deserialize)]
        struct FieldName<'a>(#[serde(borrow)] Cow<'a, str>);

        while let Some((FieldName(name), value)) = map.next_entry()? {
            self.0.push((name, value));
        }
        Ok(self)
    }
}

/// The rows of a table, and what a reader should know about them.
pub(crate) struct FlatTable {
    pub(crate) rows: Rows,
    /// Describes the columns that have another name than their field.
    pub(crate) renamed: Vec<String>,
    /// Describes the rows that do not have the table's format, if there are any.
    pub(crate) malformed: Option<String>,
}

impl FlatTable {
    pub(crate) fn warnings(&self) -> impl Iterator<Item = &String> {
        self.renamed.iter().chain(&self.malformed)
    }
}

/// Builds a [`FlatTable`].
pub(crate) struct Flattener {
    table: TableSummary,
    rows: Rows,
    /// The column of each field.
    positions: HashMap<String, usize>,
    /// The columns of the fields that have the name of a part of the key, with that part. They stay
    /// hidden while they only repeat it.
    repeated_parts: Vec<(usize, usize)>,
    malformed_rows: u64,
    first_malformed: Option<String>,
}

impl Flattener {
    pub(crate) fn new(table: &TableSummary) -> Result<Self, Failure> {
        let mut flattener = Self {
            table: table.clone(),
            rows: Rows::new(table.key.iter().map(|column| column.name.as_str())),
            positions: HashMap::new(),
            repeated_parts: Vec::new(),
            malformed_rows: 0,
            first_malformed: None,
        };
        table.columns.iter().try_for_each(|field| flattener.position_of(field).map(drop))?;
        Ok(flattener)
    }

    /// Adds a row. A malformed key stays whole in the first column, and such a value in `value`.
    pub(crate) fn push(&mut self, key: &[u8], value: &[u8]) -> Result<(), Failure> {
        let name = key.get(self.table.prefix.len()..).unwrap_or_default();
        let parts = str::from_utf8(name).ok().and_then(|it| decode_plain_name(&self.table.key, it));
        let is_key_valid = parts.is_some();
        let mut cells = Vec::with_capacity(self.rows.columns.len());
        match parts {
            Some(parts) => cells.extend(parts.into_iter().map(to_cell)),
            None => cells.push(Cell::from_bytes(name)),
        }
        let fields = parse_row(value);
        if !is_key_valid || fields.is_none() {
            self.malformed_rows += 1;
            self.first_malformed.get_or_insert_with(|| String::from_utf8_lossy(key).into_owned());
        }
        let fields = fields.unwrap_or_else(|| vec![(VALUE_COLUMN.into(), Cell::from_bytes(value))]);
        for (field, cell) in fields {
            let position = self.position_of(&field)?;
            cells.resize(self.rows.columns.len(), Cell::Null);
            if let Some((_, part)) = self.repeated_parts.iter().find(|it| it.0 == position) {
                self.rows.columns[position].is_hidden &= cell.to_text() == cells[*part].to_text();
            }
            cells[position] = cell;
        }
        self.rows.push(&cells)
    }

    fn position_of(&mut self, field: &str) -> Result<usize, Failure> {
        if let Some(position) = self.positions.get(field) {
            return Ok(*position);
        }
        if self.rows.columns.len() == COLUMNS_MAX {
            return Err(Failure::Failed(format!(
                "the rows of {} have over {COLUMNS_MAX} different fields. Read them with \
                 `hearth kv export`, or with json_each(value) on the table kv",
                self.table.name
            )));
        }
        let position = self.rows.add_column(field);
        self.positions.insert(field.to_owned(), position);
        if let Some(part) = self.table.key.iter().position(|column| column.name == field) {
            self.repeated_parts.push((position, part));
            self.rows.columns[position].is_hidden = true;
        }
        Ok(position)
    }

    pub(crate) fn finish(mut self) -> FlatTable {
        let table = &self.table.name;
        let fields = self.rows.names();
        let shown = self.rows.columns.iter_mut().filter(|column| !column.is_hidden);
        make_unique(shown.map(|column| &mut column.name));
        let renamed = fields.iter().zip(self.rows.names()).filter(|(field, name)| *field != name);
        let renamed = renamed.map(|(field, name)| {
            format!(
                "in {table}, another column is named {field}, so that field is the column {name}"
            )
        });
        let malformed = self.first_malformed.map(|key| {
            format!(
                "{table} has {} with a key of another type or a value that is not JSON, such as {}",
                format_count(self.malformed_rows, "row"),
                quote(&key)
            )
        });
        FlatTable { renamed: renamed.collect(), malformed, rows: self.rows }
    }
}

fn to_cell<'a>(part: PlainPart) -> Cell<'a> {
    match part {
        PlainPart::Text(text) => Cell::Text(text.into()),
        PlainPart::Integer(digits) => Cell::Number(digits.into()),
        PlainPart::Boolean(value) => Cell::Boolean(value),
    }
}

/// Returns the cells of a value by their fields, or `None` unless it is JSON.
fn parse_row(value: &[u8]) -> Option<Vec<(Cow<'_, str>, Cell<'_>)>> {
    let json = str::from_utf8(value).ok()?;
    let fields = match json.trim_start().starts_with('{') {
        true => serde_json::from_str::<Fields<'_>>(json).ok()?.0,
        false => vec![(VALUE_COLUMN.into(), serde_json::from_str(json).ok()?)],
    };
    fields.into_iter().map(|(field, json)| Some((field, Cell::from_json(json).ok()?))).collect()
}
