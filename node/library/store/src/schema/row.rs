//! Checks and changes a row by the catalog's types. Values keep their exact text.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashSet};
use std::fmt;

use hearthdb_api::columns::{ColumnInfo, ColumnType, Notation, VALUE_COLUMN};
use hearthdb_api::tables::TableSummary;
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::json;
use serde_json::value::RawValue;

use super::cell::{abbreviate, check};
use super::convert::convert_typed;

/// The names and the JSON of a row's columns, in their stored order.
#[derive(Debug)]
pub struct Fields<'a>(pub Vec<(Cow<'a, str>, &'a RawValue)>);

impl<'a> Fields<'a> {
    /// Returns `None` unless `row` is JSON. Anything but an object is the column `value`.
    pub fn parse(row: &'a str) -> Option<Self> {
        match is_object(row) {
            true => serde_json::from_str(row).ok(),
            false => Some(Self(vec![(VALUE_COLUMN.into(), serde_json::from_str(row).ok()?)])),
        }
    }

    /// Returns the JSON of the field `name`.
    pub fn get(&self, name: &str) -> Option<&'a str> {
        self.0.iter().find(|(field, _)| field == name).map(|(_, json)| (*json).get())
    }

    /// Returns the JSON of the column `name`, which may be stored under an alias.
    pub fn column(&self, name: &str, info: &ColumnInfo) -> Option<&'a str> {
        self.get(name).or_else(|| info.aliases.iter().find_map(|alias| self.get(alias)))
    }
}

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

fn is_object(row: &str) -> bool {
    row.trim_start().starts_with('{')
}

/// Joins names and JSON texts to an object.
pub fn to_object(members: impl IntoIterator<Item = (impl AsRef<str>, impl AsRef<str>)>) -> String {
    let members = members
        .into_iter()
        .map(|(name, json)| format!("{}:{}", json!(name.as_ref()), json.as_ref()));
    format!("{{{}}}", Vec::from_iter(members).join(","))
}

/// Compares `row` with the types of `table`. A field without a type may have any value.
///
/// # Errors
/// Names the first column whose value has another type, or else all required columns that are missing.
pub fn check_row(table: &TableSummary, row: &str) -> Result<(), String> {
    let fields = Fields::parse(row).ok_or("the row is not JSON")?;
    if table.has_scalar_rows() && is_object(row) {
        return Err("the rows of this table are not objects".to_owned());
    }
    let mut present = HashSet::new();
    for (field, json) in &fields.0 {
        let Some((name, info)) = table.column(field) else { continue };
        check(info, json.get()).map_err(|reason| column_error(name, &reason))?;
        present.insert(name);
    }
    let required = table.types.iter().filter(|(_, info)| info.is_required);
    let missing = required.map(|(name, _)| name.as_str()).filter(|name| !present.contains(name));
    match Vec::from_iter(missing).as_slice() {
        [] => Ok(()),
        [name] => Err(column_error(name, "is required, but the row lacks it. Add it")),
        names => Err(format!(
            "the columns {} are required, but the row lacks them. Add them",
            abbreviate(&names.join(", "))
        )),
    }
}

/// Returns `row` with these columns set to plain values, such as `5`, `Ann` or `null`. The other columns
/// keep their stored text.
///
/// # Errors
/// Names a column that the table does not have, or whose value has another type.
pub fn set_columns(
    table: &TableSummary,
    row: &str,
    changes: &BTreeMap<String, String>,
) -> Result<String, String> {
    let fields =
        Fields::parse(row).ok_or("the row is not JSON. Replace it with `hearth kv put`")?;
    let unknown = ColumnInfo::default();
    let mut members =
        Vec::from_iter(fields.0.iter().map(|(name, json)| (&**name, Cow::from(json.get()))));
    for (field, text) in changes {
        let (name, info) = table.column(field).unwrap_or((field, &unknown));
        let stored = fields.column(name, info);
        let is_declared = table.columns.iter().any(|column| column == name);
        if table.key.iter().any(|part| part.name == name) && (stored.is_some() || !is_declared) {
            return Err(column_error(
                name,
                "is a part of the key. Import a new row, and delete this one",
            ));
        }
        let may_add =
            is_object(row) && (is_declared || (table.columns.is_empty() && !table.has_application));
        if stored.is_none() && !may_add {
            let mut names = Vec::from_iter(fields.0.iter().map(|(name, _)| &**name));
            let declared = table.columns.iter().map(String::as_str);
            names.extend(declared.filter(|name| fields.get(name).is_none() && is_object(row)));
            let remedy = format!(
                "is not in the row or the catalog. Use one of: {}",
                abbreviate(&names.join(", "))
            );
            return Err(column_error(name, &remedy));
        }
        let mut column = info.clone();
        // The stored decimal shows the notation, unless an application has declared one.
        if let Some(json) = stored.filter(|json| *json != "null")
            && info.r#type == ColumnType::Decimal
            && (info.notation.is_none() || !table.has_application)
        {
            column.notation = json.starts_with('"').then_some(Notation::DecimalString);
        }
        let json =
            convert_typed(&column, stored, text).map_err(|reason| column_error(name, &reason))?;
        let is_same =
            |other: &str| other == name || info.aliases.iter().any(|alias| alias == other);
        let position =
            members.iter().position(|(other, _)| is_same(other)).unwrap_or(members.len());
        members.retain(|(other, _)| !is_same(other));
        members.insert(position, (name, json.into()));
    }
    match &members[..] {
        [(_, json)] if !is_object(row) => Ok(json.to_string()),
        _ => Ok(to_object(members)),
    }
}

pub(super) fn column_error(name: &str, reason: &str) -> String {
    format!("the column {} {reason}", abbreviate(name))
}
