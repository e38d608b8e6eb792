//! Turns the stored keys and values of a table into flat rows.
//!
//! The columns are the parts of the key, the declared fields, and every other top-level field of any
//! row. A row that is not an object is the column `value`. A row that lacks a column gets its default.

use std::borrow::Cow;
use std::collections::HashMap;

use hearth_client::tables::TableSummary;
use hearthdb_api::columns::VALUE_COLUMN;
use hearthdb_store::schema::{Fields, PlainPart, decode_plain_name, has_type};
use serde_json::value::RawValue;

use super::rows::{Cell, RowTally, Rows, make_unique};
use super::tables::plain_key;
use crate::support::failure::Failure;

/// Half of SQLite's limit.
pub(crate) const COLUMNS_MAX: usize = 1000;

/// The rows of a table, and what a reader should know about them.
pub(crate) struct FlatTable {
    pub(crate) rows: Rows,
    /// Describes the columns that have another name than their field.
    pub(crate) renamed: Vec<String>,
    /// Describes the rows that do not have the table's format, if there are any.
    pub(crate) malformed: Option<String>,
}

impl FlatTable {
    /// Describes the renamed columns and the malformed rows.
    pub(crate) fn warnings(&self) -> impl Iterator<Item = &String> {
        self.renamed.iter().chain(&self.malformed)
    }

    /// Describes each column that has values of another type.
    pub(crate) fn type_warnings(&self) -> impl Iterator<Item = String> {
        let columns = self.rows.visible_columns();
        columns.filter_map(|it| Some(format!("the column {} {}", it.name, it.type_warning()?)))
    }
}

/// Builds a [`FlatTable`].
pub(crate) struct Flattener {
    table: TableSummary,
    rows: Rows,
    /// The column of each field and alias.
    positions: HashMap<String, usize>,
    /// The columns whose default is not null, with that default.
    defaults: Vec<(usize, Box<RawValue>)>,
    /// The columns of the fields that have the name of a part of the key, with that part. They stay
    /// hidden while they only repeat it.
    repeated_parts: Vec<(usize, usize)>,
    all_rows: RowTally,
    malformed_rows: RowTally,
}

impl Flattener {
    pub(crate) fn new(table: &TableSummary) -> Result<Self, Failure> {
        let mut flattener = Self {
            table: table.clone(),
            rows: Rows::new(table.key.iter().map(|part| (part.name.as_str(), part.column_type))),
            positions: HashMap::new(),
            defaults: Vec::new(),
            repeated_parts: Vec::new(),
            all_rows: RowTally::default(),
            malformed_rows: RowTally::default(),
        };
        for field in table.columns.iter().chain(table.types.keys()) {
            flattener.position_of(field)?;
        }
        Ok(flattener)
    }

    /// Adds a row. A malformed key stays whole in the first column, and such a value in `value`.
    pub(crate) fn push(&mut self, key: &[u8], value: &[u8]) -> Result<(), Failure> {
        let name = key.get(self.table.prefix.len()..).unwrap_or_default();
        let parts = str::from_utf8(name).ok().and_then(|it| decode_plain_name(&self.table.key, it));
        let fields = parse_row(value);
        let is_malformed = parts.is_none() || fields.is_none();
        let fields =
            fields.unwrap_or_else(|| vec![(VALUE_COLUMN.into(), "null", Cell::from_bytes(value))]);
        let positions = fields.iter().map(|(field, ..)| self.position_of(field));
        let positions = positions.collect::<Result<Vec<_>, _>>()?;
        let row = || plain_key(std::slice::from_ref(&self.table), &String::from_utf8_lossy(key));
        self.all_rows.add(row);
        if is_malformed {
            self.malformed_rows.add(row);
        }

        let mut cells = match parts {
            Some(parts) => parts.into_iter().map(to_cell).collect(),
            None => vec![Cell::from_bytes(name)],
        };
        cells.resize(self.rows.columns.len(), Cell::Absent);
        for (position, default) in &self.defaults {
            cells[*position] = Cell::from_json(default).unwrap_or(Cell::Absent);
        }
        for (position, (_, json, cell)) in positions.into_iter().zip(fields) {
            let column = &mut self.rows.columns[position];
            if !has_type(column.info.r#type, json) {
                column.mistyped.add(row);
            }
            if let Some((_, part)) = self.repeated_parts.iter().find(|it| it.0 == position) {
                column.is_hidden &= cell.to_text() == cells[*part].to_text();
            }
            cells[position] = cell;
        }
        let fields = self.rows.columns.iter_mut().zip(&cells).skip(self.table.key.len());
        for (column, cell) in fields {
            if *cell == Cell::Absent && column.info.default.is_none() {
                column.lacking.add(row);
            }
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
        let info = self.table.types.get(field).cloned().unwrap_or_default();
        let position = self.rows.columns.len();
        self.positions.extend(info.aliases.iter().map(|alias| (alias.clone(), position)));
        self.positions.insert(field.to_owned(), position);
        let default = info.default.clone().filter(|json| json != "null");
        self.defaults
            .extend(default.and_then(|json| Some((position, RawValue::from_string(json).ok()?))));
        self.rows.add_column(field, info);
        self.rows.columns[position].lacking = self.all_rows.clone();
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
        let malformed = self.malformed_rows.describe().map(|rows| {
            format!("{table} has a key of another type, or a value that is not JSON, in {rows}")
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

/// Returns the name, the JSON and the cell of each field, or `None` unless the value is JSON.
fn parse_row(value: &[u8]) -> Option<Vec<(Cow<'_, str>, &str, Cell<'_>)>> {
    let Fields(fields) = Fields::parse(str::from_utf8(value).ok()?)?;
    let cells = fields
        .into_iter()
        .map(|(name, json)| Some((name, json.get(), Cell::from_json(json).ok()?)));
    cells.collect()
}
