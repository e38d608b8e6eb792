//! Converts the key columns of a row to its name.

use hearth_client::tables::{ColumnInfo, ColumnType, KeyColumn, KeyType, Notation};
use hearthdb_store::schema::encode_plain_name;

use super::columns::Column;
use super::values::{ValueReader, ValueType};
use crate::import::rows::Value;
use crate::support::import::quote;

pub(super) struct KeyEncoder {
    /// A part is [`KeyType::Unknown`] until the first valid row settles it.
    parts: Vec<KeyColumn>,
    types: Vec<ValueType>,
}

/// A row's name, and the JSON of its parts.
pub(super) struct RowName {
    pub(super) encoded: String,
    pub(super) parts: Vec<String>,
}

impl KeyEncoder {
    /// `settled` is the key of the table, or empty if that has neither a declaration nor rows.
    pub(super) fn new(columns: &[Column], settled: &[KeyColumn]) -> Self {
        let mut parts = Vec::new();
        for (position, column) in columns.iter().enumerate() {
            let (stated, settled) = (&column.r#type.info, settled.get(position));
            let r#type = settled.map_or(to_key_type(stated), |part| part.r#type);
            let column_type = match (stated.r#type, settled) {
                (ColumnType::Unknown, Some(part)) if part.column_type != ColumnType::Unknown => {
                    part.column_type
                }
                (ColumnType::Unknown, _) => r#type.column_type(),
                (stated, _) => stated,
            };
            parts.push(KeyColumn { name: column.name.clone(), r#type, column_type });
        }
        let types =
            parts.iter().zip(columns).map(|(part, it)| to_value_type(part, &it.r#type.info));
        Self { types: types.collect(), parts }
    }

    /// Returns the parts of the key. Without any row, one without a type is a string.
    pub(super) fn parts(&self) -> Vec<KeyColumn> {
        let mut parts = self.parts.clone();
        for part in parts.iter_mut().filter(|part| part.r#type == KeyType::Unknown) {
            part.r#type = KeyType::String;
        }
        parts
    }

    pub(super) fn encode(
        &mut self,
        values: &[Option<Value<'_>>],
        reader: &ValueReader<'_>,
    ) -> Result<RowName, String> {
        let mut parts = Vec::with_capacity(self.parts.len());
        for ((part, r#type), value) in self.parts.iter().zip(&self.types).zip(values) {
            let json = read_part(r#type, *value, reader);
            parts.push(json.map_err(|reason| format!("the key column {} {reason}", part.name))?);
        }
        for ((part, r#type), json) in self.parts.iter_mut().zip(&mut self.types).zip(&parts) {
            if part.r#type == KeyType::Unknown {
                part.r#type = match json.as_bytes().first() {
                    Some(b'"') => KeyType::String,
                    Some(b't' | b'f') => KeyType::Boolean,
                    _ => KeyType::Integer,
                };
                if part.column_type == ColumnType::Unknown {
                    part.column_type = part.r#type.column_type();
                }
                *r#type = to_value_type(part, &ColumnInfo::default());
            }
        }
        let to_plain = |json: &String| match json.starts_with('"') {
            true => serde_json::from_str(json).map_err(|error| error.to_string()),
            false => Ok(json.clone()),
        };
        let plain = parts.iter().map(to_plain).collect::<Result<Vec<String>, _>>()?;
        Ok(RowName { encoded: encode_plain_name(&self.parts, &plain)?, parts })
    }
}

fn read_part(
    r#type: &ValueType,
    value: Option<Value<'_>>,
    reader: &ValueReader<'_>,
) -> Result<String, String> {
    let value = value.ok_or("is missing")?;
    if let Value::Json(json) = value
        && json.starts_with(['[', '{'])
    {
        return Err(format!(
            "is {}, not a string, integer or boolean. From pandas, export with orient=\"records\"",
            quote(json)
        ));
    }
    let json = reader.read(r#type, value)?;
    if json == "null" { Err("is null".to_owned()) } else { Ok(json.into_owned()) }
}

fn to_key_type(info: &ColumnInfo) -> KeyType {
    match info.r#type {
        ColumnType::Integer | ColumnType::Unsigned => KeyType::Integer,
        ColumnType::Boolean => KeyType::Boolean,
        ColumnType::Text if info.notation == Some(Notation::Uuid) => KeyType::Uuid,
        ColumnType::Text | ColumnType::Time | ColumnType::Bytes => KeyType::String,
        _ => KeyType::Unknown,
    }
}

/// Returns the type by which a part is converted. The text of a key is the identity of its row, so
/// only a date and a UUID, which have one notation, are rewritten.
fn to_value_type(part: &KeyColumn, stated: &ColumnInfo) -> ValueType {
    let notation = stated.notation.filter(|it| matches!(it, Notation::DateText | Notation::Uuid));
    let (r#type, notation) = match (part.r#type, part.column_type) {
        (KeyType::Integer | KeyType::Integer128, ColumnType::Unsigned) => {
            (ColumnType::Unsigned, None)
        }
        (KeyType::Integer | KeyType::Integer128, _) => (ColumnType::Integer, None),
        (KeyType::Boolean, _) => (ColumnType::Boolean, None),
        (KeyType::Uuid, _) => (ColumnType::Text, Some(Notation::Uuid)),
        (KeyType::String, ColumnType::Time) => (ColumnType::Time, notation),
        (KeyType::String, _) => (ColumnType::Text, notation),
        (KeyType::Unknown, _) => (ColumnType::Unknown, None),
    };
    ValueType { info: ColumnInfo { notation, ..r#type.into() }, is_listed: true, element: None }
}
