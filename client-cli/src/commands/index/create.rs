//! `hearth index create`

use hearth_client::client::Client;
use hearth_client::indexes::IndexState;
use hearth_client::kv::Consistency;
use hearth_client::list::PAGE_KEYS_MAX;
use hearth_client::tables::{ColumnType, RowQuery, TableSummary};
use hearthdb_api::tables::is_inside;
use hearthdb_model::index::{Cast, Field, IndexDefinition, Timestamp};
use serde_json::value::RawValue;

use super::list::describe;
use super::wait::wait_while;
use crate::data::rows::Cell;
use crate::support::failure::Failure;
use crate::support::output::Output;

/// Builds an index, unless it exists. It waits for the build only on a terminal.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  \
        hearth index create users/:unique:email\n  \
        hearth index create payment/:by:customer_id,paid_at::time\n\n\
        A time needs the cast ::time, and a decimal or a float ::number. The fields are checked against \
        the table's types or, where those are unknown, its first 1,000 rows. Once it is ready, the index \
        refuses the writes that it cannot index. An application declares its own indexes with App::index.")]
pub struct Create {
    /// PREFIX:by:FIELDS or PREFIX:unique:FIELDS, with 1 to 4 fields
    pub name: String,
    /// Create the index even if a field seems to be unknown, or to lack its cast
    #[arg(long)]
    force: bool,
}

impl Create {
    /// Checks the fields, and declares the index.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        // The node explains an invalid name.
        if !self.force
            && let Ok(index) = self.name.parse()
        {
            check_fields(client, &index, output).await?;
        }
        client.create_index(&self.name).await?;
        let name = &self.name;
        if !output.is_terminal() {
            output.note(&format!("index {name} declared. See `hearth index list`"));
            return Ok(());
        }
        output.note(&format!("index {name} declared. Its build continues if you press Ctrl-C"));
        match wait_while(client, name, IndexState::Building).await? {
            Some(index) if index.state == IndexState::Ready => {
                output.note(&describe(&index));
                Ok(())
            }
            Some(index) => Err(Failure::Failed(describe(&index))),
            None => Err(Failure::Failed(format!("index {name} was dropped during its build"))),
        }
    }
}

async fn check_fields(
    client: &Client,
    index: &IndexDefinition,
    output: &mut Output<'_>,
) -> Result<(), Failure> {
    let tables = client.tables(Consistency::Linearizable).await?;
    let Some(table) = tables.items.iter().find(|table| table.prefix == index.prefix()) else {
        // An index may precede its rows, but a prefix without its separator would cover other keys.
        let prefix = index.prefix();
        let overlaps = |table: &TableSummary| {
            is_inside(&table.prefix, prefix) || is_inside(prefix, &table.prefix)
        };
        if prefix.ends_with(char::is_alphanumeric) || tables.items.iter().any(overlaps) {
            return Err(Failure::Failed(format!(
                "index {index} was not created: no table has the prefix {prefix}. Write a whole prefix \
                 with its separator, such as users/, or pass --force"
            )));
        }
        output.note(&format!("no table has the prefix {prefix}, so the index makes it a new one"));
        return Ok(());
    };
    let first_page = RowQuery { limit: Some(PAGE_KEYS_MAX), ..RowQuery::default() };
    let page = client.table_rows(&table.prefix, &first_page).await?;
    let rows = Vec::from_iter(page.items.iter().filter_map(|item| item.row.as_deref()));
    match index.fields().find_map(|field| find_problem(table, field, &rows)) {
        Some(problem) => Err(Failure::Failed(format!(
            "index {index} was not created: {problem}, or pass --force"
        ))),
        None => Ok(()),
    }
}

/// Returns the reason why the index would miss or misorder rows, and the remedy.
fn find_problem(table: &TableSummary, field: Field<'_>, rows: &[&RawValue]) -> Option<String> {
    let path = field.path;
    let mut values = Vec::new();
    let mut stored = 0;
    for json in rows.iter().filter_map(|row| field.value(row.get().as_bytes()).ok()) {
        stored += 1;
        values.push(Cell::from_json(serde_json::from_slice(json).ok()?));
    }
    values.retain(|value| *value != Cell::Null);
    let is_declared = |name: &str| table.columns.iter().any(|column| column == name);
    // Without rows, the catalog can only tell whether the first name exists.
    let may_exist =
        rows.is_empty() && (table.columns.is_empty() || field.names().take(1).any(is_declared));
    if stored == 0 && !is_declared(path) && !may_exist {
        return Some(match table.key.iter().any(|part| part.name == path) {
            true => format!(
                "{path} is only a part of the key. Repeat it in the rows, as `hearth table import --keep-key` does"
            ),
            false => format!(
                "{} has no field {path}. Use one of its columns ({})",
                table.name,
                table.columns.join(", ")
            ),
        });
    }
    let info = table.types.get(path).cloned().unwrap_or_default();
    if stored < rows.len() && info.default.is_some_and(|json| json != "null") {
        return Some(format!(
            "some rows lack {path}, and an index does not see its default. Store it in every row first"
        ));
    }
    let r#type = info.r#type;
    let (kind, cast) = match r#type {
        ColumnType::Time => ("times", Cast::Time),
        ColumnType::Decimal => ("decimals", Cast::Number),
        ColumnType::Float => ("floats", Cast::Number),
        ColumnType::Unknown if !values.is_empty() && values.iter().all(is_time) => {
            ("times", Cast::Time)
        }
        ColumnType::Unknown if values.iter().any(is_float) => ("floats", Cast::Number),
        ColumnType::Unknown if are_decimals(&values) => ("decimals", Cast::Number),
        ColumnType::Integer | ColumnType::Unsigned if field.cast == Some(Cast::Number) => {
            return None;
        }
        ColumnType::Text if field.cast == Some(Cast::Lower) => return None,
        ColumnType::Unknown => return None,
        _ => return field.cast.map(|cast| format!("{path} has the type {type}. Remove {cast}")),
    };
    let problem = format!(
        "{path} holds {kind}, whose JSON does not compare like their values. Write {path}{cast}"
    );
    (field.cast != Some(cast)).then_some(problem)
}

fn is_time(value: &Cell<'_>) -> bool {
    match value {
        Cell::Text(text) => Timestamp::parse(text).is_some(),
        // Any two numbers would pass for a date.
        Cell::Nested(json) => json.matches(',').count() > 1 && Timestamp::parse(json).is_some(),
        _ => false,
    }
}

fn is_float(value: &Cell<'_>) -> bool {
    matches!(value, Cell::Number(text) if text.contains(['.', 'e', 'E']))
}

/// Returns whether all values are text such as `148` or `19.90`, and one has a fraction.
fn are_decimals(values: &[Cell<'_>]) -> bool {
    let is_number = |text: &str| {
        !text.contains(['e', 'E', ' ']) && serde_json::from_str::<serde_json::Number>(text).is_ok()
    };
    values.iter().all(|value| matches!(value, Cell::Text(text) if is_number(text)))
        && values.iter().any(|value| matches!(value, Cell::Text(text) if text.contains('.')))
}
