//! Names for tools, which know their types only from the catalog. They take and show `148` instead of
//! `00000000000000000148`.

use std::borrow::Cow;
use std::str::FromStr;

use hearthdb_api::tables::{KeyColumn, KeyType, TableSummary};
use serde::ser::{Error, Serialize, Serializer};
use uuid::Uuid;

use super::{NamePart, append_leading_part, decode_name, take_leading_part};

/// The value of one part of a name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PlainPart<'a> {
    /// A string or a UUID.
    Text(Cow<'a, str>),
    /// An integer, in decimal.
    Integer(Cow<'a, str>),
    /// A boolean.
    Boolean(bool),
}

impl PlainPart<'_> {
    /// Returns the part as JSON.
    pub fn to_json(&self) -> String {
        match self {
            Self::Text(text) => serde_json::Value::from(&**text).to_string(),
            Self::Integer(digits) => digits.to_string(),
            Self::Boolean(value) => value.to_string(),
        }
    }

    fn into_owned(self) -> PlainPart<'static> {
        match self {
            Self::Text(text) => PlainPart::Text(text.into_owned().into()),
            Self::Integer(digits) => PlainPart::Integer(digits.into_owned().into()),
            Self::Boolean(value) => PlainPart::Boolean(value),
        }
    }
}

/// Writes the same JSON as [`PlainPart::to_json`].
impl Serialize for PlainPart<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Text(text) => serializer.serialize_str(text),
            Self::Integer(digits) => match (digits.parse::<i64>(), digits.starts_with('-')) {
                (Ok(number), _) => serializer.serialize_i64(number),
                (_, true) => serializer.serialize_i128(digits.parse().map_err(S::Error::custom)?),
                (_, false) => serializer.serialize_u128(digits.parse().map_err(S::Error::custom)?),
            },
            Self::Boolean(value) => serializer.serialize_bool(*value),
        }
    }
}

/// Returns the parts of `name`, which is a key without its prefix, or `None` if no name with these
/// `columns` is encoded so.
pub fn decode_plain_name<'a>(
    columns: &[KeyColumn],
    mut name: &'a str,
) -> Option<Vec<PlainPart<'a>>> {
    let (last, leading) = columns.split_last()?;
    let mut parts = Vec::with_capacity(columns.len());
    for column in leading {
        let stored = name;
        let text = take_leading_part::<String>(&mut name)?;
        let mut encoded = String::new();
        append_leading_part::<String>(&text, &mut encoded);
        if !stored.starts_with(&encoded) {
            return None;
        }
        parts.push(decode_part(column.r#type, &text)?.into_owned());
    }
    parts.push(decode_part(last.r#type, name)?);
    Some(parts)
}

/// Returns the table that has `key`, and the parts of its name.
pub fn decode_plain_key<'t, 'k>(
    tables: &'t [TableSummary],
    key: &'k str,
) -> Option<(&'t TableSummary, Vec<PlainPart<'k>>)> {
    let mut declared = tables.iter().filter(|table| table.is_declared);
    declared.find_map(|table| {
        let name = key.strip_prefix(&table.prefix)?;
        Some((table, decode_plain_name(&table.key, name)?))
    })
}

/// Returns the name that has these `values`. With fewer values than `columns`, returns the prefix of
/// the names that begin with them.
///
/// # Errors
/// Names the column whose value has another type, or says that there are too many values.
pub fn encode_plain_name(
    columns: &[KeyColumn],
    values: &[impl AsRef<str>],
) -> Result<String, String> {
    if values.len() > columns.len() {
        let names = Vec::from_iter(columns.iter().map(|column| column.name.as_str()));
        let (count, names) = (values.len(), names.join(", "));
        return Err(format!("{count} values were given, but the key has only ({names})"));
    }
    let mut name = String::new();
    for (position, (column, value)) in columns.iter().zip(values).enumerate() {
        let value = value.as_ref();
        let text = encode_part(column.r#type, value).map_err(|expected| {
            format!("the key column {} must be {expected}, not {value:?}", column.name)
        })?;
        if position + 1 < columns.len() {
            append_leading_part::<String>(&text, &mut name);
        } else {
            name.push_str(&text);
        }
    }
    Ok(name)
}

fn decode_part(key_type: KeyType, text: &str) -> Option<PlainPart<'_>> {
    fn negative<P: NamePart + ToString>(text: &str) -> Option<PlainPart<'static>> {
        decode_name::<P>(text, 0).ok().map(|part| PlainPart::Integer(part.to_string().into()))
    }
    // Numbers of one width compare as their texts do.
    let padded = |max: &str| {
        let is_valid =
            text.len() == max.len() && text.bytes().all(|it| it.is_ascii_digit()) && text <= max;
        let zeros = text.bytes().take(max.len() - 1).take_while(|byte| *byte == b'0').count();
        is_valid.then(|| PlainPart::Integer(text[zeros..].into()))
    };
    let is_negative = text.starts_with('-');
    match key_type {
        KeyType::String | KeyType::Unknown => Some(PlainPart::Text(text.into())),
        KeyType::Integer if is_negative => negative::<i64>(text),
        KeyType::Integer => padded("18446744073709551615"),
        KeyType::Integer128 if is_negative => negative::<i128>(text),
        KeyType::Integer128 => padded("0340282366920938463463374607431768211455"),
        KeyType::Boolean => text.parse().ok().map(PlainPart::Boolean),
        KeyType::Uuid => decode_name::<Uuid>(text, 0).ok().map(|_| PlainPart::Text(text.into())),
    }
}

/// The error describes the type.
fn encode_part(key_type: KeyType, value: &str) -> Result<String, &'static str> {
    fn text<P: NamePart + FromStr>(value: &str) -> Option<String> {
        value.parse::<P>().ok().map(|part| part.to_text())
    }
    match key_type {
        KeyType::String | KeyType::Unknown => Ok(value.to_owned()),
        KeyType::Integer => {
            text::<u64>(value).or_else(|| text::<i64>(value)).ok_or("an integer of up to 64 bits")
        }
        KeyType::Integer128 => text::<u128>(value)
            .or_else(|| text::<i128>(value))
            .ok_or("an integer of up to 128 bits"),
        KeyType::Boolean => text::<bool>(value).ok_or("true or false"),
        KeyType::Uuid => text::<Uuid>(value).ok_or("a UUID"),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{Name, Table};

    fn columns<K: Name>() -> Vec<KeyColumn> {
        let column =
            |(r#type, column_type)| KeyColumn { name: "id".to_owned(), r#type, column_type };
        K::key_types().into_iter().map(column).collect()
    }

    proptest! {
        #[test]
        fn plain_names_are_those_of_the_typed_table(name: (String, i64, bool, u128)) {
            type Parts = (String, i64, bool, u128);
            let table = Table::<(), Parts>::new("");
            let columns = columns::<Parts>();
            let values = [name.0.clone(), name.1.to_string(), name.2.to_string(), name.3.to_string()];
            let stored = encode_plain_name(&columns, &values).unwrap();
            prop_assert_eq!(&stored, &table.key(&name).as_str().to_owned());
            let prefix = encode_plain_name(&columns, &values[..2]).unwrap();
            prop_assert_eq!(prefix, table.within((&name.0, name.1)).to_string());

            let parts = decode_plain_name(&columns, &stored).unwrap();
            let json = Vec::from_iter(parts.iter().map(PlainPart::to_json)).join(",");
            prop_assert_eq!(format!("[{json}]"), serde_json::to_string(&name).unwrap());
            prop_assert_eq!(format!("[{json}]"), serde_json::to_string(&parts).unwrap());
        }
    }

    #[test]
    fn integers_are_decoded_up_to_the_limits_of_their_types() {
        let json = |columns: Vec<KeyColumn>, name: &str| {
            decode_plain_name(&columns, name).map(|parts| serde_json::to_string(&parts).unwrap())
        };
        for number in [0, 10, u64::MAX] {
            assert_eq!(json(columns::<u64>(), &number.to_text()), Some(format!("[{number}]")));
        }
        for number in [0, u128::MAX] {
            assert_eq!(json(columns::<u128>(), &number.to_text()), Some(format!("[{number}]")));
        }
        assert_eq!(json(columns::<i128>(), &i128::MIN.to_text()), Some(format!("[{}]", i128::MIN)));
        assert_eq!(json(columns::<u64>(), "18446744073709551616"), None);
        assert_eq!(json(columns::<u128>(), "0340282366920938463463374607431768211456"), None);
    }

    #[test]
    fn only_the_exact_encoding_is_a_name() {
        let columns = columns::<(String, u64)>();
        assert!(decode_plain_name(&columns, "a%20b#18446744073709551615").is_some());
        for name in [
            "a#148",
            "a#+0000000000000000148",
            "a b#00000000000000000148",
            "%61#00000000000000000148",
            "00000000000000000148",
        ] {
            assert_eq!(decode_plain_name(&columns, name), None, "{name}");
        }
    }
}
