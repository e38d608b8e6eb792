//! Asks DuckDB's parser for the statements of a script, and for the tables that they read.

use std::collections::BTreeSet;

use hearthdb_store::schema::Fields;
use serde::Deserialize;
use serde_json::value::RawValue;

use super::column_use::ColumnUse;
use super::duckdb::{Duckdb, literal};
use crate::support::failure::Failure;

const READ_ONLY: &str = "hearth sql is read-only, and runs only SELECT, and PIVOT with IN. To change rows, use \
    `hearth table set`, `hearth table delete` or the console. To write a file, use --csv or --save";
/// The others use files or settings, or would describe only the tables that are loaded.
const TABLE_FUNCTIONS: [&str; 6] =
    ["generate_series", "json_each", "json_tree", "range", "repeat", "unnest"];

/// Statements that only read.
pub(super) struct Script<'a> {
    /// The text of each, and its offset in bytes.
    pub(super) statements: Vec<(&'a str, usize)>,
    /// The names of their tables, as they are written.
    pub(super) tables: BTreeSet<String>,
    pub(super) columns: ColumnUse,
}

/// The result of `json_serialize_sql`.
#[derive(Deserialize)]
struct Serialized<'a> {
    error_type: Option<String>,
    #[serde(default)]
    error_message: String,
    position: Option<String>,
    #[serde(default, borrow)]
    statements: Vec<&'a RawValue>,
}

/// A common table expression.
#[derive(Deserialize)]
struct Definition<'a> {
    key: String,
    #[serde(borrow)]
    value: &'a RawValue,
}

#[derive(Deserialize)]
struct Definitions<'a> {
    #[serde(default, borrow)]
    map: Vec<Definition<'a>>,
}

/// Fails unless `text` has statements, all of which are queries.
pub(super) async fn parse<'a>(text: &'a str, duckdb: &mut Duckdb) -> Result<Script<'a>, Failure> {
    let serialize =
        format!("json_serialize_sql({}, skip_null := true, skip_empty := true)", literal(text));
    let mut json = String::new();
    let collect = |row: Vec<Option<String>>| {
        json.extend(row.into_iter().flatten());
        Ok(())
    };
    duckdb.select(&[serialize], "range(1)", collect).await?;
    let serialized: Serialized<'_> = decode(&json)?;
    match serialized.error_type.as_deref() {
        None => {}
        Some("not implemented") if serialized.error_message.starts_with("Only SELECT") => {
            return Err(Failure::Failed(READ_ONLY.to_owned()));
        }
        Some(_) => {
            let offset = serialized.position.and_then(|position| position.parse().ok());
            let place = offset.map_or_default(|offset| place(text, offset));
            let message = serialized.error_message;
            return Err(Failure::Failed(format!("{place}{message}. The dialect is DuckDB's")));
        }
    }
    let (tables, columns) = find_names(&serialized.statements)?;
    let (mut statements, rest) = split(text, duckdb).await?;
    statements.extend(rest);
    if statements.is_empty() {
        return Err(Failure::Usage("there is no statement".to_owned()));
    }
    Ok(Script { statements, tables, columns })
}

/// Returns whether only comments follow the last semicolon.
pub(super) async fn is_complete(text: &str, duckdb: &mut Duckdb) -> Result<bool, Failure> {
    let (statements, rest) = split(text, duckdb).await?;
    Ok(!statements.is_empty() && rest.is_none())
}

/// Returns `line N: ` for an offset in bytes, unless the script has only one line.
pub(super) fn place(script: &str, offset: usize) -> String {
    let line = 1 + script.bytes().take(offset).filter(|byte| *byte == b'\n').count();
    if script.trim().contains('\n') { format!("line {line}: ") } else { String::new() }
}

/// Returns the statements that end with a semicolon, and the one after those, each with its offset.
async fn split<'a>(
    text: &'a str,
    duckdb: &mut Duckdb,
) -> Result<(Vec<(&'a str, usize)>, Option<(&'a str, usize)>), Failure> {
    let statement =
        |start, end| Ok::<_, Failure>((text.get(start..end).ok_or_else(unexpected)?, start));
    let (mut statements, mut start) = (Vec::new(), None);
    let add_token = |row: Vec<Option<String>>| {
        let [Some(offset), Some(kind)] = &row[..] else { return Err(unexpected()) };
        let offset: usize = offset.parse().map_err(|_| unexpected())?;
        if kind != "TERMINATOR" {
            start.get_or_insert(offset);
        } else if let Some(start) = start.take() {
            statements.push(statement(start, offset)?);
        }
        Ok(())
    };
    let tokens = format!("sql_tokenize({}) WHERE token_type <> 'COMMENT'", literal(text));
    duckdb.select(&["start", "token_type"], &tokens, add_token).await?;
    Ok((statements, start.map(|start| statement(start, text.len())).transpose()?))
}

/// Walks the syntax trees. They may be deeper than serde_json's limit, so it decodes one level at a time.
fn find_names(statements: &[&RawValue]) -> Result<(BTreeSet<String>, ColumnUse), Failure> {
    let mut tables = BTreeSet::new();
    let mut columns = ColumnUse::default();
    // Each node has the names of the common table expressions that it can see.
    let mut nodes = Vec::from_iter(statements.iter().map(|it| (it.get(), Vec::<String>::new())));
    while let Some((json, mut scope)) = nodes.pop() {
        if json.starts_with('[') {
            let elements: Vec<&RawValue> = decode(json)?;
            nodes.extend(elements.into_iter().map(|element| (element.get(), scope.clone())));
        } else if json.starts_with('{') {
            let node: Fields<'_> = decode(json)?;
            tables.extend(table_of(&node, &scope)?);
            columns.add(&node)?;
            let definitions: Definitions<'_> = decode(node.get("cte_map").unwrap_or("{}"))?;
            for definition in definitions.map {
                nodes.push((definition.value.get(), scope.clone()));
                scope.push(definition.key);
            }
            // A recursive one can see itself.
            scope.extend(text(&node, "cte_name"));
            let children = node.0.into_iter().filter(|(name, _)| name != "cte_map");
            nodes.extend(children.map(|(_, child)| (child.get(), scope.clone())));
        }
    }
    Ok((tables, columns))
}

/// Returns the table that `node` names, if any. Fails if the node reads anything else, or writes.
fn table_of(node: &Fields<'_>, scope: &[String]) -> Result<Option<String>, Failure> {
    let problem = match text(node, "type").unwrap_or_default().as_str() {
        "BASE_TABLE" => {
            let name = text(node, "table_name").ok_or_else(unexpected)?;
            return Ok(match text(node, "schema_name") {
                None if scope.iter().any(|other| other.eq_ignore_ascii_case(&name)) => None,
                Some(schema) if !schema.eq_ignore_ascii_case("main") => {
                    Some(format!("{schema}.{name}"))
                }
                _ => Some(name),
            });
        }
        "TABLE_FUNCTION" => {
            let function = decode(node.get("function").ok_or_else(unexpected)?)?;
            let name = text(&function, "function_name").ok_or_else(unexpected)?;
            if TABLE_FUNCTIONS.iter().any(|allowed| allowed.eq_ignore_ascii_case(&name)) {
                return Ok(None);
            }
            let allowed = TABLE_FUNCTIONS.join(", ");
            format!("hearth sql has no table function {name}. Use a table, or one of: {allowed}")
        }
        "SHOW_REF" if node.get("query").is_none() => {
            "hearth sql has no SHOW. Use .tables or .schema".to_owned()
        }
        // Such as a DELETE within WITH.
        kind if kind.ends_with("_QUERY_NODE") => READ_ONLY.to_owned(),
        _ => return Ok(None),
    };
    Err(Failure::Failed(problem))
}

/// Returns the member `name`, if it is a string.
pub(super) fn text(node: &Fields<'_>, name: &str) -> Option<String> {
    serde_json::from_str(node.get(name)?).ok()
}

pub(super) fn decode<'a, T: Deserialize<'a>>(json: &'a str) -> Result<T, Failure> {
    serde_json::from_str(json).map_err(|_| unexpected())
}

/// Returns the failure for a reply that DuckDB 2.0 does not give.
pub(super) fn unexpected() -> Failure {
    Failure::Failed("duckdb gave an unexpected reply. Use its version 2.0".to_owned())
}
