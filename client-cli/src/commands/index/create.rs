//! `hearth index create`

use hearth_client::client::Client;
use hearth_client::kv::Consistency;
use hearth_client::list::PAGE_KEYS_MAX;
use hearth_client::tables::{ColumnType, RowQuery, TableSummary};
use hearthdb_model::index::{Cast, Field, IndexDefinition};
use serde_json::value::RawValue;

use crate::commands::table::rows::{Cell, Column, ValueType};
use crate::support::failure::Failure;
use crate::support::output::Output;

/// Starts to build an index, unless it exists.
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
            check_fields(client, &index).await?;
        }
        client.create_index(&self.name).await?;
        output.note(&format!("index {} declared. See `hearth index list`", self.name));
        Ok(())
    }
}

async fn check_fields(client: &Client, index: &IndexDefinition) -> Result<(), Failure> {
    let tables = client.tables(Consistency::Linearizable).await?;
    let Some(table) = tables.items.iter().find(|table| table.prefix == index.prefix()) else {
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
    let mut values = Column::default();
    let mut is_stored = false;
    for json in rows.iter().filter_map(|row| field.value(row.get().as_bytes()).ok()) {
        is_stored = true;
        values.observe(&Cell::from_json(serde_json::from_slice(json).ok()?).ok()?);
    }
    let is_declared = |name: &str| table.columns.iter().any(|column| column == name);
    // Without rows, the catalog can only tell whether the first name exists.
    let may_exist =
        rows.is_empty() && (table.columns.is_empty() || field.names().take(1).any(is_declared));
    if !is_stored && !is_declared(path) && !may_exist {
        return Some(match table.key.iter().any(|part| part.name == path) {
            true => format!("{path} is only a part of the key. Import the rows with --keep-key"),
            false => format!(
                "{} has no field {path}. Use one of its columns ({})",
                table.name,
                table.columns.join(", ")
            ),
        });
    }
    let r#type = table.types.get(path).map(|info| info.r#type).unwrap_or_default();
    let (kind, cast) = match r#type {
        ColumnType::Time => ("times", Cast::Time),
        ColumnType::Decimal => ("decimals", Cast::Number),
        ColumnType::Float => ("floats", Cast::Number),
        ColumnType::Unknown if values.has_only(&[ValueType::TimeText, ValueType::TimeArray]) => {
            ("times", Cast::Time)
        }
        ColumnType::Unknown if values.has_any(&[ValueType::Float]) => ("floats", Cast::Number),
        ColumnType::Unknown
            if values.has_any(&[ValueType::DecimalText])
                && values.has_only(&[ValueType::DecimalText, ValueType::IntegerText]) =>
        {
            ("decimals", Cast::Number)
        }
        _ => return None,
    };
    let problem = format!(
        "{path} holds {kind}, whose JSON does not compare like their values. Write {path}{cast}"
    );
    (field.cast != Some(cast)).then_some(problem)
}
