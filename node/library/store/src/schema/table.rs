//! The declaration of a table.

use std::any::type_name;
use std::cmp::Ordering;
use std::collections::HashSet;
use std::panic::catch_unwind;

use hearthdb_api::columns::{ColumnInfo, ColumnType, Notation};
use hearthdb_api::tables::TableInfo;
use serde::Serialize;
use serde::de::DeserializeOwned;
use uuid::Uuid;

use super::cell::{abbreviate, compare_to_text, has_type, to_text};
use super::inference::{DEFAULT_BYTES_MAX, describe, field_paths};
use super::names::Names;
use super::row::{Fields, column_error};
use crate::name::decode_name;
use crate::value::{canonical, decode, round_trip};
use crate::{Name, Result, Table};

/// Every decimal type holds this many digits, and so does a float.
const EXACT_DIGITS: usize = f64::DIGITS as usize;

/// The type of a column that Hearth cannot derive from its Rust type. `App::columns` has an example.
#[derive(Debug, Clone)]
pub struct Column {
    name: &'static str,
    r#type: ColumnType,
    /// The JSON, or the reason why there is none.
    default: Option<Result<String, String>>,
}

impl Column {
    /// Describes the field that is stored as `name`, or the part of the key that has this name.
    pub fn new(name: &'static str, r#type: ColumnType) -> Self {
        Self { name, r#type, default: None }
    }

    /// States the value that a row without this field has, in up to 1 KiB of JSON. For an `Option`, that
    /// is `()`, whose JSON is null. It must be what the row's type decodes.
    #[must_use]
    pub fn default_value(self, value: impl Serialize) -> Self {
        let encoded = canonical::encode(&value).map_err(|error| error.to_string());
        Self { default: Some(encoded.map(|encoded| encoded.json)), ..self }
    }

    /// Adds this statement to the catalog entry of its table.
    ///
    /// # Errors
    /// Fails if the table is known to lack the column, or cannot store this type, or the default is invalid.
    #[doc(hidden)]
    pub fn apply(&self, info: &mut TableInfo, has_all_columns: bool) -> Result<(), String> {
        let name = self.name;
        let part = info.key_names().iter().position(|part| part == name);
        if let Some(r#type) = part.and_then(|part| info.key_column_types.get_mut(part)) {
            *r#type = self.r#type;
        }
        if !info.types.contains_key(name) {
            if part.is_some() {
                return Ok(());
            }
            if has_all_columns {
                let names = Vec::from_iter(info.types.keys());
                return Err(column_error(name, &format!("does not exist. Use one of {names:?}")));
            }
            info.columns.push(name.to_owned());
        }
        let column = info.types.entry(name.to_owned()).or_default();
        if column.r#type != self.r#type {
            // The Rust type still decides between a string, a number and a boolean.
            let samples: &[&str] = match column.r#type {
                ColumnType::Text => &[r#""1""#, r#""AA==""#, r#""2000-01-01""#],
                ColumnType::Integer | ColumnType::Unsigned | ColumnType::Float => &["1"],
                ColumnType::Boolean => &["true"],
                _ => &["null"],
            };
            if !samples.iter().any(|json| has_type(self.r#type, json)) {
                let reason = format!(
                    "is stored as {}, so it cannot be {}. State another type",
                    column.r#type, self.r#type
                );
                return Err(column_error(name, &reason));
            }
            let is_in_string =
                (column.r#type, self.r#type) == (ColumnType::Text, ColumnType::Decimal);
            column.notation = is_in_string.then_some(Notation::DecimalString);
            column.r#type = self.r#type;
        }
        let reason = match &self.default {
            None => return Ok(()),
            Some(_) if column.is_required => {
                "is required, so it has no default. Add #[serde(default)] to its field".to_owned()
            }
            Some(Err(error)) => format!("has a default without JSON: {error}. Change it"),
            Some(Ok(json)) if json.len() > DEFAULT_BYTES_MAX => format!(
                "has a default of {} bytes; the limit is {DEFAULT_BYTES_MAX}. Remove it",
                json.len()
            ),
            Some(Ok(json)) if !has_type(self.r#type, json) => {
                format!("has the type {}, but the default {json}. Change one", self.r#type)
            }
            Some(Ok(json)) => {
                column.default = Some(json.clone());
                return Ok(());
            }
        };
        Err(column_error(name, &reason))
    }
}

/// A table with one pair of types. Several declarations may have the same prefix.
#[derive(Debug, Clone)]
pub struct TableDeclaration {
    /// The beginning of its keys.
    pub prefix: String,
    /// The Rust type, such as `Table<blog::User, u64>`.
    pub type_name: String,
    /// Its entry in the catalog.
    pub info: TableInfo,
    /// The stored names of its fields at any depth, such as `["address", "city"]`, as far as they are known.
    pub field_paths: Vec<Vec<&'static str>>,
    /// Those fields, and the variants of their enums.
    pub names: Names,
    decode: fn(&str, usize, &[u8]) -> Result<()>,
    decode_value: fn(&str) -> serde_json::Result<()>,
    round_trip: fn(&[u8]) -> Option<String>,
}

impl TableDeclaration {
    /// Describes `table`.
    pub fn new<T: Serialize + DeserializeOwned, K: Name>(table: &Table<T, K>) -> Self {
        // Code that trusts its input may panic on a sample.
        let inspect = || {
            let field_paths = field_paths::<T>(&[]);
            (describe::<T>(), Names::of::<T>(&field_paths), field_paths)
        };
        let (columns, names, field_paths) = catch_unwind(inspect).unwrap_or_else(|_| {
            tracing::warn!(
                table = table.prefix(),
                "the type of the rows has panicked on a sample value, so the columns are unknown. \
                 Return an error from its Deserialize instead"
            );
            Default::default()
        });
        let (key, key_column_types) = K::key_types().into_iter().unzip();
        Self {
            prefix: table.prefix().to_owned(),
            type_name: format!("Table<{}, {}>", type_name::<T>(), type_name::<K>()),
            info: TableInfo { key, key_column_types, has_application: true, ..columns },
            field_paths,
            names,
            decode: |key, prefix_bytes, json| {
                decode_name::<K>(key, prefix_bytes)?;
                decode::<T>(key, json).map(drop)
            },
            decode_value: |json| serde_json::from_str::<T>(json).map(drop),
            round_trip: round_trip::<T>,
        }
    }

    /// Fails as a list of the table would at this row.
    pub fn check_row(&self, key: &str, json: &[u8]) -> Result<()> {
        (self.decode)(key, self.prefix.len(), json)
    }

    /// Fails with a message for an operator, unless the Rust type reads `row` as it is written.
    pub fn check_value(&self, row: &str) -> Result<(), String> {
        let Err(error) = (self.decode_value)(row) else {
            return self.check_uuids(row).and_then(|()| self.check_decimals(row));
        };
        let message = error.to_string();
        let reason = abbreviate(message.rsplit_once(" at line ").map_or(&message, |(it, _)| it));
        let earlier_lines = row.split_inclusive('\n').take(error.line().saturating_sub(1));
        let offset = earlier_lines.map(str::len).sum::<usize>() + error.column();
        let fields = Fields::parse(row).map_or_default(|fields| fields.0);
        let has_error = |json: &str| {
            let start = json.as_ptr().addr() - row.as_ptr().addr();
            (start..=start + json.len()).contains(&offset)
        };
        Err(match fields.iter().find(|(_, json)| has_error(json.get())) {
            Some((name, _)) => column_error(
                name,
                &format!("has a value that the application cannot read: {reason}"),
            ),
            None => format!("the application cannot read the row: {reason}"),
        })
    }

    /// Refuses a UUID that the application spells otherwise, and so would miss in an index. The catalog
    /// does not describe those within a column, so no tool has converted them.
    fn check_uuids(&self, row: &str) -> Result<(), String> {
        let is_usual =
            |text: &str| text.len() == 36 && !text.contains(|it: char| it.is_uppercase());
        let texts = row.split('"').filter(|text| text.len() >= 32 && !is_usual(text));
        let mut uuids =
            texts.filter_map(|text| Some((text, Uuid::try_parse(text).ok()?))).peekable();
        let Some(written) = uuids.peek().and_then(|_| (self.round_trip)(row.as_bytes())) else {
            return Ok(());
        };
        let strings = HashSet::<&str>::from_iter(written.split('"'));
        let is_respelled = |(text, uuid): &(&str, Uuid)| {
            !strings.contains(text) && strings.contains(uuid.to_string().as_str())
        };
        match uuids.find(is_respelled) {
            Some((text, uuid)) => Err(format!(
                "the application writes the UUID {text} as {uuid}, and its indexes tell them apart. \
                 Write it that way"
            )),
            None => Ok(()),
        }
    }

    /// Refuses a decimal that the application would round when it next writes the row.
    fn check_decimals(&self, row: &str) -> Result<(), String> {
        let is_decimal = |(_, info): &(&String, &ColumnInfo)| info.r#type == ColumnType::Decimal;
        let mut columns = self.info.types.iter().filter(is_decimal).peekable();
        let Some(fields) = columns.peek().and_then(|_| Fields::parse(row)) else { return Ok(()) };
        for (name, info) in columns {
            let Some(json) = fields.column(name, info).filter(|it| it.len() > EXACT_DIGITS) else {
                continue;
            };
            let written = (self.round_trip)(row.as_bytes()).unwrap_or_default();
            let Some(kept) = Fields::parse(&written).and_then(|it| it.get(name)) else { continue };
            if compare_to_text(info.r#type, kept, &to_text(json)).is_some_and(Ordering::is_ne) {
                let reason = format!(
                    "is {}, which the application would round to {kept}. Round it, or give the field \
                     a type with more digits",
                    abbreviate(json)
                );
                return Err(column_error(name, &reason));
            }
        }
        Ok(())
    }
}
