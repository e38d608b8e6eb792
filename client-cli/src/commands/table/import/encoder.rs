//! Converts the rows of a file to the keys and values of one table, and derives its entry in the catalog.

use std::borrow::Cow;

use hearth_client::tables::{ColumnType, TableSummary};
use hearthdb_api::columns::VALUE_COLUMN;
use hearthdb_api::tables::{KEY_PARTS_MAX, TableInfo};
use hearthdb_store::schema::check_row;

use super::Import;
use super::columns::{Column, Columns};
use super::key::KeyEncoder;
use super::types::StatedTypes;
use super::values::ValueReader;
use crate::data::flat::COLUMNS_MAX;
use crate::import::catalog::JSON_CONTENT_TYPE;
use crate::import::input::Input;
use crate::import::json::is_json;
use crate::import::report::Place;
use crate::import::rows::{Format, Row};
use crate::import::staging::{Staged, StagedKey, Staging};
use crate::support::import::quote;

pub(super) struct RowEncoder<'a> {
    import: &'a Import,
    /// The table before the import.
    table: &'a TableSummary,
    /// The table with the types that apply to the import.
    typed: TableSummary,
    has_stated_types: bool,
    columns: Columns,
    key: KeyEncoder,
    /// The column that is the whole row, if the rows are not objects.
    value_column: Option<usize>,
    /// Number of columns that every row needs.
    required_columns: usize,
    rows: u64,
}

impl<'a> RowEncoder<'a> {
    pub(super) fn new(
        import: &'a Import,
        table: &'a TableSummary,
        key_names: &[String],
        stated: Option<&StatedTypes>,
    ) -> Result<Self, String> {
        let mut columns = Columns::new(table, key_names, import.keep_key);
        let mut settled_key = if super::has_key_types(table) { &table.key[..] } else { &[] };
        if let Some(stated) = stated {
            columns.add_types(&stated.columns, table.has_application);
            if settled_key.is_empty() && stated.key.len() == key_names.len() {
                settled_key = &stated.key;
                // The rows of the exported table repeated these parts.
                for part in &mut columns.all[..key_names.len()] {
                    part.is_stored |= stated.columns.iter().any(|column| column.name == part.name);
                }
            }
        }
        if columns.count() > COLUMNS_MAX {
            return Err(format!("the table would have over {COLUMNS_MAX} columns. Remove some"));
        }
        let has_scalar_rows =
            table.has_scalar_rows() || stated.is_some_and(|it| it.has_scalar_rows);
        let value_name = import.value.as_deref().or(has_scalar_rows.then_some(VALUE_COLUMN));
        let value_column = value_name.map(|name| columns.resolve(name)).transpose()?;
        if let Some(position) = value_column.filter(|_| table.has_scalar_rows()) {
            let stored = columns.resolve(VALUE_COLUMN)?;
            if table.has_application || !columns.all[position].r#type.is_listed {
                columns.all[position].r#type = columns.all[stored].r#type.clone();
            }
        }
        let is_required = |column: &&Column| column.is_stored && column.r#type.info.is_required;
        Ok(Self {
            import,
            table,
            typed: with_types(table, &columns, value_column),
            has_stated_types: stated.is_some(),
            key: KeyEncoder::new(&columns.all[..key_names.len()], settled_key),
            required_columns: columns.all.iter().filter(is_required).count(),
            columns,
            value_column,
            rows: 0,
        })
    }

    /// Converts all rows of `input`, and reports the invalid ones.
    pub(super) fn stage(&mut self, input: &mut Input) -> Result<Staged, String> {
        let format = self.detect_format(input)?;
        let import = self.import;
        let reader = import.spelling.reader(format.decimal_mark());
        let mut staging = Staging::new()?;
        format.read(input, |place, row| self.stage_row(place, row, &reader, &mut staging))?;
        // It may be a typo.
        if self.value_column.is_none() && !self.typed.types.is_empty() {
            for column in &self.columns.all[self.columns.known..] {
                input.report.note(format!(
                    "the column {} is not declared, so its type is unknown",
                    quote(&column.name)
                ));
            }
        }
        staging.finish()
    }

    /// Returns the table's entry in the catalog. To that of an application, it only adds the key's names.
    pub(super) fn to_catalog_entry(&self) -> TableInfo {
        let mut columns = self.table.columns.clone();
        if !self.table.has_application && self.value_column.is_none() {
            let is_used = |it: &&Column| it.is_stored && (it.last_row > 0 || it.r#type.is_listed);
            let used = self.columns.all.iter().filter(is_used).map(|column| column.name.clone());
            columns.extend(used.filter(|name| !self.table.columns.contains(name)));
        }
        let key = self.key.parts();
        let typed_key = if self.table.has_application { &self.table.key } else { &key };
        TableInfo {
            key: key.iter().map(|part| part.r#type).collect(),
            key_columns: key.iter().map(|part| part.name.clone()).collect(),
            key_column_types: typed_key.iter().map(|part| part.column_type).collect(),
            columns,
            types: self.typed.types.clone(),
            has_application: self.table.has_application,
        }
    }

    fn detect_format(&self, input: &mut Input) -> Result<Format, String> {
        if is_json(input.rest()) {
            return Ok(Format::Json);
        }
        if !self.table.is_declared && !self.has_stated_types {
            let reason = "CSV has no types, and the table is not declared. Pass --types with a file \
                that has a line such as `amount,numeric` for each column, or start the application \
                that declares the table";
            return Err(reason.to_owned());
        }
        let key = &self.columns.all[..self.columns.key_parts];
        let key = Vec::from_iter(key.iter().map(|part| part.name.as_str()));
        Format::from_header(input, &key)?.ok_or_else(|| {
            format!(
                "the input is neither JSON objects, nor CSV whose header names the key ({}). Add a \
                 header with commas, semicolons, tabs or bars, or correct --primary-key",
                key.join(", ")
            )
        })
    }

    fn stage_row(
        &mut self,
        place: Place,
        row: &Row<'_>,
        reader: &ValueReader<'_>,
        staging: &mut Staging,
    ) -> Result<(), String> {
        self.rows += 1;
        let mut key_values = [None; KEY_PARTS_MAX];
        let mut stored = Vec::with_capacity(row.len());
        for &(field, value) in row {
            let position = self.columns.resolve(field)?;
            let column = &mut self.columns.all[position];
            if std::mem::replace(&mut column.last_row, self.rows) == self.rows {
                return Err(format!(
                    "the column {} appears twice. Rename one",
                    quote(&column.name)
                ));
            }
            if column.is_stored {
                stored.push((position, value));
            }
            if position < self.columns.key_parts {
                key_values[position] = Some(value);
            }
        }
        let name = self.key.encode(&key_values, reader)?;
        let read = |position: usize, value| {
            let Column { name: column, r#type, .. } = &self.columns.all[position];
            match name.parts.get(position).filter(|_| !r#type.is_listed) {
                Some(json) => Ok(Cow::from(json.as_str())),
                None => {
                    reader.read(r#type, value).map_err(|it| format!("the column {column} {it}"))
                }
            }
        };
        let json = match (self.value_column, &stored[..]) {
            (Some(column), &[(position, value)]) if position == column => {
                let json = read(position, value)?.into_owned();
                check_row(&self.typed, &json).map(|()| json)?
            }
            (Some(column), _) => {
                let name = &self.columns.all[column].name;
                return Err(format!(
                    "the rows are not objects, so this one needs only the key and the column {name}"
                ));
            }
            (None, [(position, _)]) if self.may_be_scalar(*position) => {
                return Err(format!(
                    "the rows of this table may not be objects. Pass --value {VALUE_COLUMN}"
                ));
            }
            (None, _) => {
                let mut object = ObjectWriter::new();
                for &(position, value) in &stored {
                    object.add(&self.columns.all[position], &read(position, value)?);
                }
                self.finish_object(object)?
            }
        };
        let key = StagedKey {
            place,
            key: [self.table.prefix.as_str(), &name.encoded].concat(),
            value: json.into(),
            content_type: Some(JSON_CONTENT_TYPE.to_owned()),
            expires_at: None,
        };
        let describe = |problem| {
            format!("the key {} {problem}", quote(&name.parts.join(", ").replace('"', "")))
        };
        staging.push(key).map_err(describe)
    }

    /// Returns whether a row with only this column may be the export of one that is not an object.
    fn may_be_scalar(&self, position: usize) -> bool {
        let has_no_columns = self.table.is_declared && self.table.columns.is_empty();
        has_no_columns && self.columns.all[position].name == VALUE_COLUMN
    }

    fn finish_object(
        &self,
        ObjectWriter { mut json, required }: ObjectWriter,
    ) -> Result<String, String> {
        json.push('}');
        // This names the missing columns. Each value has been checked already.
        if required < self.required_columns {
            check_row(&self.typed, &json)?;
        }
        Ok(json)
    }
}

/// The JSON of a row without its closing brace, and the number of required columns in it.
struct ObjectWriter {
    json: String,
    required: usize,
}

impl ObjectWriter {
    fn new() -> Self {
        let mut json = String::with_capacity(512);
        json.push('{');
        Self { json, required: 0 }
    }

    fn add(&mut self, column: &Column, value: &str) {
        let separator = if self.json.len() > 1 { "," } else { "" };
        self.json.extend([separator, &column.member, value]);
        self.required += usize::from(column.r#type.info.is_required);
    }
}

/// Returns `table` with the types of `--types`, unless it has those of an application.
fn with_types(
    table: &TableSummary,
    columns: &Columns,
    value_column: Option<usize>,
) -> TableSummary {
    let mut typed = table.clone();
    let is_typed = |column: &&Column| column.r#type.is_listed && !table.has_application;
    if let Some(position) = value_column {
        // The members of an object would be columns, so JSON gives `value` no type.
        let value = Some(&columns.all[position]).filter(is_typed).map(|it| it.r#type.info.clone());
        let value = value.filter(|info| info.r#type != ColumnType::Json);
        typed.types.extend(value.map(|info| (VALUE_COLUMN.to_owned(), info)));
        return typed;
    }
    for column in columns.all.iter().filter(is_typed).filter(|column| column.is_stored) {
        typed.types.insert(column.name.clone(), column.r#type.info.clone());
        if !typed.columns.contains(&column.name) {
            typed.columns.push(column.name.clone());
        }
    }
    typed
}
