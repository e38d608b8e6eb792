//! The columns of an import: those of the table and of `--types`, and those that the file adds.

use std::collections::HashMap;

use hearth_client::tables::{ColumnType, TableSummary};
use hearthdb_model::index::Field;
use serde_json::json;

use super::types::StatedColumn;
use super::values::ValueType;
use crate::data::flat::COLUMNS_MAX;
use crate::import::rows::fold_name;
use crate::support::import::quote;

pub(super) struct Column {
    /// The name under which it is stored.
    pub(super) name: String,
    /// That name in JSON, with the colon.
    pub(super) member: String,
    pub(super) r#type: ValueType,
    /// Whether it belongs in the row, and not only in the key.
    pub(super) is_stored: bool,
    /// The number of the last row that had it, from 1.
    pub(super) last_row: u64,
    folded_name: String,
}

/// The first columns are the parts of the key, in their order.
pub(super) struct Columns {
    pub(super) all: Vec<Column>,
    pub(super) key_parts: usize,
    /// Number of columns that were known before the file was read. Only those have other spellings.
    pub(super) known: usize,
    /// The position of each name and alias, and of each spelling in the file.
    positions: HashMap<String, usize>,
}

impl Columns {
    pub(super) fn new(table: &TableSummary, key: &[String], keep_key: bool) -> Self {
        let (all, positions) = Default::default();
        let mut columns = Self { all, key_parts: key.len(), known: 0, positions };
        let indexed = table.indexes.iter().flat_map(|index| &index.fields);
        let indexed = Vec::from_iter(indexed.map(|field| Field::new(field).path));
        for name in key {
            let is_stored = keep_key || table.columns.contains(name) || indexed.contains(&&**name);
            columns.add(name, is_stored);
        }
        for field in table.columns.iter().chain(table.types.keys()) {
            let listed = table.column(field);
            let position = columns.position_or_add(listed.map_or(field, |(name, _)| name));
            if let Some((_, info)) = listed {
                let aliases = info.aliases.iter().map(|alias| (alias.clone(), position));
                columns.positions.extend(aliases);
                columns.all[position].r#type =
                    ValueType { info: info.clone(), is_listed: true, element: None };
            }
        }
        columns.known = columns.all.len();
        columns
    }

    /// Adds the types of `--types`. Those of an application stay, unless they are unknown.
    pub(super) fn add_types(&mut self, stated: &[StatedColumn], has_application: bool) {
        for StatedColumn { name, info, element } in stated {
            // PostgreSQL may have both `id` and `ID`.
            let is_also_stated =
                |it: &usize| stated.iter().any(|other| other.name == self.all[*it].name);
            let similar = self.find_similar(name).filter(|position| !is_also_stated(position));
            let position = match similar.filter(|_| !self.positions.contains_key(name)) {
                Some(position) => position,
                None => self.position_or_add(name),
            };
            let Some(info) = info else { continue };
            let r#type = &mut self.all[position].r#type;
            if !has_application {
                r#type.info = info.clone();
            } else if r#type.info.r#type == ColumnType::Unknown {
                (r#type.info.r#type, r#type.info.notation) = (info.r#type, info.notation);
            }
            r#type.element = element.clone().filter(|_| r#type.info.r#type == ColumnType::Json);
            r#type.is_listed = true;
            self.positions.extend(info.aliases.iter().map(|alias| (alias.clone(), position)));
        }
        self.known = self.all.len();
    }

    /// Returns the position of the column that the file calls `field`, which may be a new one.
    pub(super) fn resolve(&mut self, field: &str) -> Result<usize, String> {
        if let Some(position) = self.positions.get(field) {
            return Ok(*position);
        }
        if let Some(position) = self.find_similar(field) {
            self.positions.insert(field.to_owned(), position);
            return Ok(position);
        }
        if self.count() >= COLUMNS_MAX {
            return Err(format!(
                "with {}, the table has over {COLUMNS_MAX} columns. Put some into one column of JSON",
                quote(field)
            ));
        }
        Ok(self.add(field, true))
    }

    /// Returns the number of columns as an export counts them: a stored part of the key is a second one.
    pub(super) fn count(&self) -> usize {
        self.all.len() + self.all[..self.key_parts].iter().filter(|part| part.is_stored).count()
    }

    /// Finds the only known column whose name differs from `name` at most in case and spacing.
    fn find_similar(&self, name: &str) -> Option<usize> {
        let folded = fold_name(name);
        let mut similar =
            (0..self.known).filter(|position| self.all[*position].folded_name == folded);
        similar.next().filter(|_| similar.next().is_none())
    }

    fn position_or_add(&mut self, name: &str) -> usize {
        self.positions.get(name).copied().unwrap_or_else(|| self.add(name, true))
    }

    fn add(&mut self, name: &str, is_stored: bool) -> usize {
        self.positions.insert(name.to_owned(), self.all.len());
        self.all.push(Column {
            name: name.to_owned(),
            member: format!("{}:", json!(name)),
            r#type: ValueType::default(),
            is_stored,
            last_row: 0,
            folded_name: fold_name(name),
        });
        self.all.len() - 1
    }
}
