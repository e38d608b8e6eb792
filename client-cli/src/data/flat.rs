//! Turns the stored keys and values of a table into flat rows.
//!
//! The columns are the parts of the key, the declared fields, and every other top-level field of any
//! row. A row that is not an object is the column `value`. A row that lacks a column gets its default.

use std::collections::HashMap;

use hearth_client::tables::{ColumnInfo, ColumnType, TableSummary};
use hearthdb_api::columns::VALUE_COLUMN;
use hearthdb_model::index::Timestamp;
use hearthdb_store::schema::{Fields, PlainPart, decode_plain_name, has_type};
use serde_json::value::RawValue;

use super::column::Column;
use super::rows::{Cell, Rows, make_unique};
use super::tables::plain_key;
use crate::support::failure::Failure;

/// Maximum number of columns of a table.
pub(crate) const COLUMNS_MAX: usize = 1000;

/// Flattens rows, and learns the columns from them. It may see a row several times.
pub(crate) struct Flattener {
    table: TableSummary,
    columns: Vec<Column>,
    /// The column of each field and alias.
    positions: HashMap<String, usize>,
    /// The columns whose default is not null, with that default.
    defaults: Vec<(usize, Box<RawValue>)>,
    /// The first row whose key has another type, or whose value is not JSON.
    malformed_row: Option<String>,
    /// Counts the changes of the columns, each of which may outdate the encoding of earlier rows.
    layout: u64,
}

/// The cells of one row.
pub(crate) struct FlatRow<'a> {
    flattener: &'a Flattener,
    key: &'a [u8],
    /// One for each column that is known so far, even if it is hidden.
    cells: Vec<Cell<'a>>,
}

impl FlatRow<'_> {
    /// Returns the visible columns with their cells.
    pub(crate) fn cells(&self) -> impl Iterator<Item = (&Column, &Cell<'_>)> {
        self.flattener.columns.iter().zip(&self.cells).filter(|(column, _)| !column.is_hidden)
    }

    /// Returns a name such as `users 148`.
    pub(crate) fn name(&self) -> String {
        row_name(&self.flattener.table, self.key)
    }

    /// Returns the flattener, which has seen this row.
    pub(super) fn flattener(&self) -> &Flattener {
        self.flattener
    }
}

impl Flattener {
    pub(crate) fn new(table: &TableSummary) -> Result<Self, Failure> {
        let mut flattener = Self {
            table: table.clone(),
            columns: Vec::new(),
            positions: HashMap::new(),
            defaults: Vec::new(),
            malformed_row: None,
            layout: 0,
        };
        for part in &table.key {
            let (field, info) = (part.name.clone(), part.column_type.into());
            flattener.columns.push(Column { field, info, ..Column::default() });
        }
        for field in table.columns.iter().chain(table.types.keys()) {
            flattener.position_of(field)?;
        }
        flattener.name_columns();
        Ok(flattener)
    }

    /// Returns the visible columns.
    pub(crate) fn columns(&self) -> impl Iterator<Item = &Column> {
        self.columns.iter().filter(|column| !column.is_hidden)
    }

    /// Returns a number that changes if the rows so far may need another encoding.
    pub(super) fn layout(&self) -> u64 {
        self.layout
    }

    /// Describes the columns that have another name than their field.
    pub(crate) fn renamed(&self) -> impl Iterator<Item = String> {
        let table = &self.table.name;
        let renamed = self.columns().filter(|column| column.name != column.field);
        renamed.map(move |Column { field, name, .. }| {
            format!(
                "in {table}, another column is named {field}, so that field is the column {name}"
            )
        })
    }

    /// Names a row that does not have the table's format, if there is one.
    pub(crate) fn malformed(&self) -> Option<String> {
        let row = self.malformed_row.as_ref()?;
        Some(format!("the row {row} has a key of another type, or a value that is not JSON"))
    }

    /// Describes each column that has values of another type.
    pub(crate) fn type_problems(&self) -> impl Iterator<Item = String> {
        self.columns()
            .filter_map(|it| Some(format!("the column {} {}", it.name, it.type_problem()?)))
    }

    /// A malformed key stays whole in the first column, and such a value in `value`.
    pub(crate) fn flatten<'a>(
        &'a mut self,
        key: &'a [u8],
        value: &'a [u8],
    ) -> Result<FlatRow<'a>, Failure> {
        let name = key.get(self.table.prefix.len()..).unwrap_or_default();
        let parts = str::from_utf8(name).ok().and_then(|it| decode_plain_name(&self.table.key, it));
        let fields = str::from_utf8(value).ok().and_then(Fields::parse);
        if parts.is_none() || fields.is_none() {
            self.malformed_row.get_or_insert_with(|| row_name(&self.table, key));
        }

        let old_layout = self.layout;
        let mut cells = Vec::with_capacity(self.columns.len());
        match parts {
            Some(parts) => cells.extend(parts.into_iter().map(to_cell)),
            None => cells.push(Cell::from_bytes(name)),
        }
        match fields {
            Some(fields) => self.place_fields(key, fields, &mut cells)?,
            None => {
                let position = self.position_of(VALUE_COLUMN)?;
                cells.resize(self.columns.len(), Cell::Absent);
                cells[position] = Cell::from_bytes(value);
            }
        }
        if self.layout != old_layout {
            self.name_columns();
        }

        for (position, default) in &self.defaults {
            if cells[*position] == Cell::Absent {
                self.layout +=
                    u64::from(self.columns[*position].observe(&Cell::from_json(default)));
            }
        }
        for (column, cell) in self.columns.iter_mut().zip(&cells) {
            self.layout += u64::from(column.observe(cell));
            if column.has_unknown_default && *cell == Cell::Absent {
                column.lacking_row.get_or_insert_with(|| row_name(&self.table, key));
            }
        }
        let flattener = &*self;
        for (position, default) in &flattener.defaults {
            if cells[*position] == Cell::Absent {
                cells[*position] = Cell::from_json(default);
            }
        }
        Ok(FlatRow { flattener, key, cells })
    }

    /// Extends `cells`, which has the parts of the key, to all columns.
    fn place_fields<'a>(
        &mut self,
        key: &[u8],
        Fields(fields): Fields<'a>,
        cells: &mut Vec<Cell<'a>>,
    ) -> Result<(), Failure> {
        cells.resize(self.columns.len(), Cell::Absent);
        let mut next = self.table.key.len();
        for (field, json) in fields {
            // Most rows have their fields in the order of the columns.
            let is_next = self.columns.get(next).is_some_and(|column| column.field == field);
            let position = if is_next { next } else { self.position_of(&field)? };
            next = position + 1;
            if position == cells.len() {
                cells.push(Cell::Absent);
            }

            let (column, cell) = (&mut self.columns[position], Cell::from_json(json));
            if !is_of_type(column.info.r#type, json, &cell) {
                column.mistyped_row.get_or_insert_with(|| row_name(&self.table, key));
            }
            if column.is_hidden {
                let part = self.table.key.iter().position(|part| part.name == column.field);
                column.is_hidden = part.is_some_and(|part| cells[part].to_text() == cell.to_text());
                self.layout += u64::from(!column.is_hidden);
            }
            cells[position] = cell;
        }
        Ok(())
    }

    /// Adds the column if it is new.
    fn position_of(&mut self, field: &str) -> Result<usize, Failure> {
        if let Some(position) = self.positions.get(field) {
            return Ok(*position);
        }
        if self.columns.len() == COLUMNS_MAX {
            return Err(Failure::Failed(format!(
                "the rows of {} have over {COLUMNS_MAX} different fields. Read them with \
                 `hearth kv export`, or with json_each(value) on the table kv",
                self.table.name
            )));
        }
        let declared = self.table.column(field).map(|(name, info)| (name.to_owned(), info.clone()));
        let (field, info) = declared.unwrap_or_else(|| (field.to_owned(), ColumnInfo::default()));
        let position = self.columns.len();
        self.positions.extend(info.aliases.iter().map(|alias| (alias.clone(), position)));
        self.positions.insert(field.clone(), position);
        let default = info.default.clone().and_then(|json| RawValue::from_string(json).ok());
        let default = default.filter(|json| has_type(info.r#type, json.get()));
        let column = Column {
            has_unknown_default: default.is_none() && self.may_have_default(&field, &info),
            is_hidden: self.table.key.iter().any(|part| part.name == field),
            field,
            info,
            ..Column::default()
        };
        self.columns.push(column);
        self.defaults.extend(default.filter(|it| it.get() != "null").map(|it| (position, it)));
        self.layout += 1;
        Ok(position)
    }

    /// An application may have a default for each field that it reads. If it lists none, it may read
    /// any. Without an application, only a column that was imported with a type may have one.
    fn may_have_default(&self, field: &str, info: &ColumnInfo) -> bool {
        let declared = &self.table.columns;
        match self.table.has_application {
            true => declared.is_empty() || declared.iter().any(|column| column == field),
            false => *info != ColumnInfo::default(),
        }
    }

    fn name_columns(&mut self) {
        let visible = self.columns.iter_mut().filter(|column| !column.is_hidden);
        let names = visible.map(|column| {
            column.name.clone_from(&column.field);
            &mut column.name
        });
        make_unique(names, str::to_owned);
    }
}

/// Rows that wait until all their columns are known.
pub(crate) struct FlatTable {
    pub(crate) flattener: Flattener,
    pub(crate) rows: Rows,
}

impl FlatTable {
    pub(crate) fn new(table: &TableSummary) -> Result<Self, Failure> {
        Ok(Self { flattener: Flattener::new(table)?, rows: Rows::new() })
    }

    pub(crate) fn push(&mut self, key: &[u8], value: &[u8]) -> Result<(), Failure> {
        self.rows.push(&self.flattener.flatten(key, value)?.cells)
    }

    /// Returns the names of the visible columns.
    pub(crate) fn names(&self) -> Vec<String> {
        self.flattener.columns().map(|column| column.name.clone()).collect()
    }

    /// Visits the cells of the visible columns.
    pub(crate) fn for_each(
        &mut self,
        mut visit: impl FnMut(&[Cell<'_>]) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let columns = &self.flattener.columns;
        self.rows.for_each(|mut cells| {
            cells.resize(columns.len(), Cell::Absent);
            let mut columns = columns.iter();
            cells.retain(|_| columns.next().is_some_and(|column| !column.is_hidden));
            visit(&cells)
        })
    }
}

fn row_name(table: &TableSummary, key: &[u8]) -> String {
    plain_key(std::slice::from_ref(table), &String::from_utf8_lossy(key))
}

fn is_of_type(r#type: ColumnType, json: &RawValue, cell: &Cell<'_>) -> bool {
    match (r#type, cell) {
        (ColumnType::Text, Cell::Nested(_)) => false,
        // This avoids building the term of an index.
        (ColumnType::Time, Cell::Text(text)) if Timestamp::parse(text).is_some() => true,
        _ => has_type(r#type, json.get()),
    }
}

fn to_cell(part: PlainPart<'_>) -> Cell<'_> {
    match part {
        PlainPart::Text(text) => Cell::Text(text),
        PlainPart::Integer(digits) => Cell::Number(digits),
        PlainPart::Boolean(value) => Cell::Boolean(value),
    }
}
