//! The file of `--types`. It is either the JSON that `table export --save-types` writes, or CSV:
//!
//! ```csv
//! amount,numeric(10,2),t,0.00
//! note,text
//! ```
//!
//! The cells are the name, the type, and optionally whether it is `NOT NULL`, and its default.

use hearth_client::tables::{ColumnInfo, ColumnType, KeyColumn, Notation, TableSummary};
use hearthdb_store::schema::convert::{Source, Spelling, convert};
use serde_json::value::RawValue;

use crate::data::flat::COLUMNS_MAX;
use crate::import::csv::{self, Dialect};
use crate::import::input::Input;
use crate::import::json;
use crate::import::rows::fold_name;
use crate::support::import::quote;

/// The contents of the file.
#[derive(Debug, Default)]
pub(super) struct StatedTypes {
    /// The columns, in their order.
    pub(super) columns: Vec<StatedColumn>,
    /// The parts of the key. CSV does not tell them.
    pub(super) key: Vec<KeyColumn>,
    /// Whether each row is the value of the only column.
    pub(super) has_scalar_rows: bool,
}

#[derive(Debug, Default)]
pub(super) struct StatedColumn {
    pub(super) name: String,
    /// Absent for a column of an exported table that had no type.
    pub(super) info: Option<ColumnInfo>,
    /// The type of the elements, if it is an array of PostgreSQL.
    pub(super) element: Option<ColumnInfo>,
}

pub(super) fn read(input: &mut Input) -> Result<StatedTypes, String> {
    let types = if json::is_json(input.rest()) { read_json(input)? } else { read_csv(input)? };
    if types.columns.len() > COLUMNS_MAX {
        return Err(format!("there are over {COLUMNS_MAX} columns. Remove some"));
    }
    Ok(types)
}

fn read_json(input: &mut Input) -> Result<StatedTypes, String> {
    let mut types = None;
    json::read_objects(input, |_, object| {
        let table = serde_json::from_str::<TableSummary>(object).map_err(|error| {
            let reason = json::describe_error(&error);
            format!("{reason}. Pass CSV, or the file of `hearth table export --save-types`")
        })?;
        let undeclared = table.types.keys().filter(|name| !table.columns.contains(name));
        let columns = table.columns.iter().chain(undeclared).map(|name| StatedColumn {
            name: name.clone(),
            info: table.types.get(name).cloned(),
            element: None,
        });
        let (columns, has_scalar_rows) = (columns.collect(), table.has_scalar_rows());
        match types.replace(StatedTypes { columns, key: table.key, has_scalar_rows }) {
            Some(_) => Err("it is a second table. Keep one".to_owned()),
            None => Ok(()),
        }
    })?;
    Ok(types.unwrap_or_default())
}

fn read_csv(input: &mut Input) -> Result<StatedTypes, String> {
    let first_line = csv::preview(input).next().map_or("", |(record, _)| record);
    // A comma may also be within `numeric(10,2)`, so it is tried last.
    let candidate = Dialect::candidates(first_line).rfind(|(_, cells)| cells.len() > 1);
    let separator = candidate.map_or(',', |(dialect, _)| dialect.separator);
    let mut columns = Vec::<StatedColumn>::new();
    let mut notes = Vec::new();
    csv::read_records(input, Dialect { separator, is_padded: true }, |_, cells| {
        let mut cells = Vec::from_iter(cells.iter().map(|cell| cell.text.to_string()));
        if cells.len() > 2 && cells[1].contains('(') && !cells[1].contains(')') {
            let scale = cells.remove(2);
            cells[1] += &format!(",{scale}");
        }
        let type_name = cells.get(1).map_or("", String::as_str);
        let is_header = columns.is_empty() && fold_name(type_name).ends_with("type");
        if is_header || columns.len() > COLUMNS_MAX {
            return Ok(());
        }
        let column = to_column(&Vec::from_iter(cells.iter().map(String::as_str)))?;
        if columns.iter().any(|other| other.name == column.name) {
            return Err(format!("the column {} appears twice. Remove one", quote(&column.name)));
        }
        if let Some(ColumnInfo { r#type: ColumnType::Unknown, notation: None, .. }) = column.info {
            notes.push(format!(
                "the column {} is of the type {}, which Hearth does not know. If that is a typo, use \
                 a type of PostgreSQL such as numeric or timestamptz",
                quote(&column.name),
                quote(type_name)
            ));
        }
        columns.push(column);
        Ok(())
    })?;
    notes.into_iter().for_each(|note| input.report.note(note));
    Ok(StatedTypes { columns, ..StatedTypes::default() })
}

fn to_column(cells: &[&str]) -> Result<StatedColumn, &'static str> {
    const EXPECTED: &str = "expected a line such as `amount,numeric` or `amount,numeric,t,0.00`";
    let (name, type_name, not_null, default) = match *cells {
        [name, type_name] => (name, type_name, "", ""),
        [name, type_name, not_null] => (name, type_name, not_null, ""),
        [name, type_name, not_null, default] | [name, type_name, not_null, default, ""] => {
            (name, type_name, not_null, default)
        }
        _ => return Err(EXPECTED),
    };
    let is_not_null = match &*not_null.to_ascii_lowercase() {
        "t" | "true" | "1" => true,
        "f" | "false" | "0" | "" => false,
        _ => return Err(EXPECTED),
    };
    let (base_name, dimensions) =
        type_name.split_at(type_name.find('[').unwrap_or(type_name.len()));
    let (mut info, element) = match dimensions {
        "" => (to_column_info(base_name), None),
        _ => (ColumnType::Json.into(), Some(to_column_info(base_name))),
    };
    info.default = match default {
        "" if !is_not_null => Some("null".to_owned()),
        _ if element.is_some() => None,
        expression => to_constant(&info, expression),
    };
    // JSON's null is a value of its own, which `row_to_json` writes like NULL.
    info.is_not_null = is_not_null && info.r#type != ColumnType::Json;
    info.is_required = is_not_null && info.default.is_none();
    Ok(StatedColumn { name: name.to_owned(), info: Some(info), element })
}

/// Takes the names of PostgreSQL, DuckDB and SQLite, with any precision.
fn to_column_info(type_name: &str) -> ColumnInfo {
    let name = type_name.to_ascii_lowercase();
    let (before, rest) = name.split_once('(').unwrap_or((&name, ""));
    let after = rest.split_once(')').map_or("", |(_, after)| after);
    let words = Vec::from_iter(before.split_whitespace().chain(after.split_whitespace()));
    let (r#type, notation) = match &*words.join(" ") {
        "tinyint" | "smallint" | "integer" | "bigint" | "hugeint" | "int" | "int2" | "int4"
        | "int8" | "smallserial" | "serial" | "bigserial" | "serial2" | "serial4" | "serial8" => {
            (ColumnType::Integer, None)
        }
        "unsigned" | "utinyint" | "usmallint" | "uinteger" | "ubigint" | "uhugeint" => {
            (ColumnType::Unsigned, None)
        }
        "real" | "double" | "double precision" | "float" | "float4" | "float8" => {
            (ColumnType::Float, None)
        }
        "numeric" | "decimal" => (ColumnType::Decimal, Some(Notation::DecimalString)),
        "date" => (ColumnType::Time, Some(Notation::DateText)),
        "timestamp" | "timestamp without time zone" | "datetime" => {
            (ColumnType::Time, Some(Notation::DateTimeText))
        }
        "timestamptz" | "timestamp with time zone" => {
            (ColumnType::Time, Some(Notation::OffsetDateTimeText))
        }
        "text" | "character varying" | "character" | "varchar" | "char" | "bpchar" | "citext"
        | "string" => (ColumnType::Text, None),
        "uuid" => (ColumnType::Text, Some(Notation::Uuid)),
        "bytea" | "bytes" | "blob" => (ColumnType::Bytes, None),
        "boolean" | "bool" => (ColumnType::Boolean, None),
        "json" | "jsonb" => (ColumnType::Json, None),
        "money" | "interval" => (ColumnType::Unknown, Some(Notation::Quantity)),
        _ => (ColumnType::Unknown, None),
    };
    ColumnInfo { notation, ..r#type.into() }
}

/// Returns the JSON of a default such as `0.00`, `false` or `'new'::text`, unless it is computed.
fn to_constant(info: &ColumnInfo, expression: &str) -> Option<String> {
    let literal = expression.strip_prefix('\'').and_then(|rest| rest.rsplit_once('\''));
    let is_one_literal = |(text, cast): &(&str, &str)| {
        !text.replace("''", "").contains('\'')
            && cast.chars().all(|it| it.is_alphanumeric() || ": _".contains(it))
    };
    let text = literal.filter(is_one_literal).map(|(text, _)| text.replace("''", "'"));
    let source = match &text {
        Some(text) => Source::Text(text),
        None => Source::Json(serde_json::from_str::<&RawValue>(expression).ok()?.get()),
    };
    convert(info, source, &Spelling::default()).ok().map(Into::into)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_constant_is_a_default() {
        for (line, r#type, default, is_required) in [
            ("numeric,t,0.00", ColumnType::Decimal, Some(r#""0.00""#), false),
            ("integer,f,'-1'::integer", ColumnType::Integer, Some("-1"), false),
            ("integer,t,nextval('s'::regclass)", ColumnType::Integer, None, true),
            ("text,t,'it''s'::text", ColumnType::Text, Some(r#""it's""#), false),
            ("text,f,('a'::text || 'b'::text)", ColumnType::Text, None, false),
            ("text,f,'a'::text || 'b'::text", ColumnType::Text, None, false),
            ("timestamp(3) with time zone,f,now()", ColumnType::Time, None, false),
            ("jsonb,t,'{}'::jsonb", ColumnType::Json, Some("{}"), false),
            ("text[],t,'{}'::text[]", ColumnType::Json, None, true),
            ("money", ColumnType::Unknown, Some("null"), false),
        ] {
            let cells = Vec::from_iter(["c"].into_iter().chain(line.split(',')));
            let info = to_column(&cells).unwrap().info.unwrap();
            assert_eq!(
                (info.r#type, info.default.as_deref(), info.is_required),
                (r#type, default, is_required),
                "{line}"
            );
        }
    }

    #[test]
    fn a_precision_does_not_hide_the_time_zone() {
        let info = to_column_info("TIMESTAMP(3) WITH TIME ZONE");
        assert_eq!(info.notation, Some(Notation::OffsetDateTimeText));
    }
}
