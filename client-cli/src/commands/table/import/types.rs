//! The file of `--types`: the columns of a PostgreSQL table, as CSV without a header.
//!
//! ```csv
//! amount,numeric,t,0.00
//! note,text,f,
//! ```
//!
//! The fields are the name, the type, and optionally whether it is `NOT NULL`, and its default.

use std::path::Path;

use hearth_client::tables::{ColumnInfo, ColumnType, Notation};
use hearthdb_store::schema::has_type;
use serde_json::json;

use crate::data::flat::COLUMNS_MAX;
use crate::support::failure::Failure;
use crate::support::import::{Input, quote};
use crate::support::output::Output;

/// Returns the columns in their order.
pub(super) fn read(
    path: &Path,
    output: &mut Output<'_>,
) -> Result<Vec<(String, ColumnInfo)>, Failure> {
    Input::parse(path, |input| {
        let mut reader =
            csv::ReaderBuilder::new().has_headers(false).flexible(true).from_reader(input.reader);
        let mut columns = Vec::new();
        for (number, record) in (1..).zip(reader.records()) {
            let record = record.map_err(|error| error.to_string())?;
            let column = to_column(&Vec::from_iter(&record));
            let column = column.map_err(|reason| format!("line {number}: {reason}"))?;
            if columns.iter().any(|(name, _)| *name == column.0) {
                return Err(format!("the column {} appears twice. Remove one", quote(&column.0)));
            }
            if columns.len() == COLUMNS_MAX {
                return Err(format!("there are over {COLUMNS_MAX} columns. Remove some"));
            }
            if column.1.r#type == ColumnType::Unknown {
                let type_name = quote(record.get(1).unwrap_or_default());
                output.note(&format!(
                    "the column {} is of the type {type_name}, which Hearth does not know. If that is a \
                     typo, use a type of PostgreSQL such as numeric or timestamptz",
                    quote(&column.0)
                ));
            }
            columns.push(column);
        }
        Ok(columns)
    })
}

fn to_column(fields: &[&str]) -> Result<(String, ColumnInfo), &'static str> {
    let (name, type_name, not_null, default) = match *fields {
        [name, type_name] => (name, type_name, "f", ""),
        [name, type_name, not_null @ ("t" | "f")] => (name, type_name, not_null, ""),
        [name, type_name, not_null @ ("t" | "f"), default] => (name, type_name, not_null, default),
        _ => return Err("expected a line such as `amount,numeric` or `amount,numeric,t,0.00`"),
    };
    let r#type = to_column_type(type_name.trim());
    let is_not_null = not_null == "t";
    let default = match default {
        "" if !is_not_null => Some("null".to_owned()),
        expression => to_constant(r#type, expression),
    };
    let info = ColumnInfo {
        r#type,
        // JSON's null is a value of its own, which `row_to_json` writes like NULL.
        is_not_null: is_not_null && r#type != ColumnType::Json,
        is_required: is_not_null && default.is_none(),
        default,
        notation: matches!(type_name, "timestamptz" | "timestamp with time zone")
            .then_some(Notation::OffsetDateTimeText),
        ..ColumnInfo::default()
    };
    Ok((name.to_owned(), info))
}

/// Takes the names of `format_type`, and their usual abbreviations.
fn to_column_type(name: &str) -> ColumnType {
    let name = name.to_ascii_lowercase();
    match name.split('(').next().unwrap_or_default() {
        _ if name.ends_with("[]") => ColumnType::Json,
        "smallint" | "integer" | "bigint" | "int" | "int2" | "int4" | "int8" => ColumnType::Integer,
        "real" | "double precision" | "float" | "float4" | "float8" => ColumnType::Float,
        "unsigned" => ColumnType::Unsigned,
        "numeric" | "decimal" => ColumnType::Decimal,
        "date" | "timestamp" | "timestamptz" => ColumnType::Time,
        "timestamp with time zone" | "timestamp without time zone" => ColumnType::Time,
        "text" | "character varying" | "character" | "varchar" | "char" | "uuid" => {
            ColumnType::Text
        }
        "bytea" | "bytes" => ColumnType::Bytes,
        "boolean" | "bool" => ColumnType::Boolean,
        "json" | "jsonb" => ColumnType::Json,
        _ => ColumnType::Unknown,
    }
}

/// Returns the JSON of a default such as `0.00`, `false` or `'new'::text`, unless it is computed.
fn to_constant(r#type: ColumnType, expression: &str) -> Option<String> {
    let literal = expression.strip_prefix('\'').and_then(|rest| rest.rsplit_once("'::"));
    let is_one_literal = |(text, cast): &(&str, &str)| {
        !text.replace("''", "").contains('\'')
            && cast.chars().all(|it| it.is_alphanumeric() || " _".contains(it))
    };
    let text = literal.filter(is_one_literal).map(|(text, _)| text.replace("''", "'"));
    let json = match r#type {
        ColumnType::Text | ColumnType::Time | ColumnType::Bytes | ColumnType::Unknown
            if text.is_some() =>
        {
            json!(text).to_string()
        }
        _ => text.unwrap_or_else(|| expression.to_owned()),
    };
    let is_json = serde_json::from_str::<serde::de::IgnoredAny>(&json).is_ok();
    (is_json && has_type(r#type, &json)).then_some(json)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_constant_is_a_default() {
        for (line, r#type, default, is_required) in [
            ("numeric,t,0.00", ColumnType::Decimal, Some("0.00"), false),
            ("integer,f,'-1'::integer", ColumnType::Integer, Some("-1"), false),
            ("integer,t,nextval('s'::regclass)", ColumnType::Integer, None, true),
            ("text,t,'it''s'::text", ColumnType::Text, Some(r#""it's""#), false),
            ("text,f,('a'::text || 'b'::text)", ColumnType::Text, None, false),
            ("timestamp(3) with time zone,f,now()", ColumnType::Time, None, false),
            ("jsonb,t,'{}'::jsonb", ColumnType::Json, Some("{}"), false),
            ("text[],t,'{}'::text[]", ColumnType::Json, None, true),
            ("money", ColumnType::Unknown, Some("null"), false),
        ] {
            let fields = Vec::from_iter(["c"].into_iter().chain(line.split(',')));
            let (_, info) = to_column(&fields).unwrap();
            assert_eq!(
                (info.r#type, info.default.as_deref(), info.is_required),
                (r#type, default, is_required),
                "{line}"
            );
        }
    }
}
