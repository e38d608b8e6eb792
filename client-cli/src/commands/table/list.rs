//! `hearth table list` and `hearth table get`

use hearth_client::client::Client;
use hearth_client::list::{ListOptions, PAGE_KEYS_MAX};
use hearth_client::tables::{ColumnType, RowQuery, TableSummary};

use super::{check_key_length, describe_indexes};
use crate::data::column::Column;
use crate::data::flat::FlatTable;
use crate::data::moment::PastArgs;
use crate::data::printer::{Printer, print_record};
use crate::data::rows::Cell;
use crate::data::tables::require_table;
use crate::support::arguments::ConsistencyArgs;
use crate::support::failure::Failure;
use crate::support::output::{Format, Output};
use crate::support::progress::counter;

/// Lists the tables, or the rows of one in the order of their keys.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  \
        hearth table list\n  \
        hearth table list payments --reverse --limit 10\n  \
        hearth table list film_actor 7        # the rows whose key begins with 7\n\n\
        With -o json, one line per row, or per table: \
        {\"name\",\"prefix\",\"is_declared\",\"key\",\"has_key_names\",\"columns\",\"types\",\
        \"has_application\",\"rows\",\"indexes\"}.",
    group = clap::ArgGroup::new("row_options").multiple(true).requires("table")
        .args(["start", "end", "limit", "reverse", "at", "revision"])
)]
pub struct List {
    /// Name or prefix of the table [default: list the tables]
    table: Option<String>,
    /// Values of the leading parts of the primary key
    #[arg(allow_negative_numbers = true)]
    key: Vec<String>,
    #[command(flatten)]
    range: RangeArgs,
    #[command(flatten)]
    past: PastArgs,
    #[command(flatten)]
    read_args: ConsistencyArgs,
}

/// Prints the row with a primary key.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Exits with code 3 if there is no such row. With -o json: the flat row, in which a \
        missing column has its default, or is omitted."
)]
pub struct Get {
    /// Name or prefix of the table
    table: String,
    /// Value of each part of the primary key, such as 148
    #[arg(required = true, allow_negative_numbers = true)]
    key: Vec<String>,
    #[command(flatten)]
    past: PastArgs,
    #[command(flatten)]
    read_args: ConsistencyArgs,
}

/// Bounds the first part or field that has no given value.
#[derive(Debug, clap::Args)]
pub(super) struct RangeArgs {
    /// Least value of the next key part or indexed field, inclusive
    #[arg(long, value_name = "VALUE", allow_negative_numbers = true)]
    pub(super) start: Option<String>,
    /// End of the range of the next key part or indexed field, exclusive
    #[arg(long, value_name = "VALUE", allow_negative_numbers = true)]
    pub(super) end: Option<String>,
    /// Maximum number of rows [default: all]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// List in descending order
    #[arg(long)]
    reverse: bool,
}

impl List {
    /// Prints the tables or the rows.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let consistency = self.read_args.consistency();
        let tables = client.tables(consistency).await?;
        let Some(name) = &self.table else {
            if output.format == Format::Json {
                return tables.items.iter().try_for_each(|table| output.json(table));
            }
            let header = ["NAME", "PREFIX", "ROWS", "KEY", "INDEXES"];
            return output.table(header, tables.items.iter().map(table_row).collect());
        };
        let table = require_table(&tables, name)?;
        let revision = resolve_past(&self.past, table, client, output).await?;
        let query = RowQuery { equal: self.key, revision, consistency, ..RowQuery::default() };
        self.range.print(client, table, query, output).await
    }
}

fn table_row(table: &TableSummary) -> [String; 5] {
    let key = table.key.iter().map(|column| format!("{} {}", column.name, column.r#type));
    [
        table.name.clone(),
        table.prefix.clone(),
        table.rows.to_string(),
        Vec::from_iter(key).join(", "),
        describe_indexes(table),
    ]
}

impl Get {
    /// Prints the row, with one column on each line.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let consistency = self.read_args.consistency();
        let tables = client.tables(consistency).await?;
        let table = require_table(&tables, &self.table)?;
        check_key_length(table, &self.key)?;
        let revision = resolve_past(&self.past, table, client, output).await?;
        let query = RowQuery { equal: self.key, revision, consistency, ..RowQuery::default() };
        let missing = format!("{} {}", table.name, query.equal.join(" "));
        let mut flat = read_rows(client, table, query, 1).await?;
        if flat.rows.count == 0 {
            return Err(Failure::KeyNotFound(missing));
        }
        if output.format == Format::Json {
            return print_rows(flat, output);
        }
        print_warnings(&flat, output);
        let columns = Vec::from_iter(flat.flattener.columns().cloned());
        let names = flat.names();
        flat.for_each(|cells| print_record(&names, &to_readable(&columns, cells), output))
    }
}

async fn resolve_past(
    past: &PastArgs,
    table: &TableSummary,
    client: &Client,
    output: &mut Output<'_>,
) -> Result<Option<u64>, Failure> {
    let keys = ListOptions { prefix: table.prefix.clone(), ..ListOptions::default() };
    past.resolve(&keys, client, output).await
}

impl RangeArgs {
    /// Prints the rows of `query` that are within this range.
    pub(super) async fn print(
        self,
        client: &Client,
        table: &TableSummary,
        query: RowQuery,
        output: &mut Output<'_>,
    ) -> Result<(), Failure> {
        let query = RowQuery { start: self.start, end: self.end, reverse: self.reverse, ..query };
        print_rows(read_rows(client, table, query, self.limit.unwrap_or(u64::MAX)).await?, output)
    }
}

/// Reads all pages at one revision, unless the query has an index.
async fn read_rows(
    client: &Client,
    table: &TableSummary,
    mut query: RowQuery,
    mut rows_max: u64,
) -> Result<FlatTable, Failure> {
    let mut flat = FlatTable::new(table)?;
    let progress = counter("rows read");
    loop {
        query.limit = Some(u16::try_from(rows_max).unwrap_or(u16::MAX).min(PAGE_KEYS_MAX));
        let page = client.table_rows(&table.prefix, &query).await?;
        for item in &page.items {
            let value = match (&item.row, &item.value) {
                (Some(json), _) => json.get().as_bytes(),
                (None, Some(bytes)) => &bytes.0,
                (None, None) => b"null",
            };
            flat.push(item.key.as_bytes(), value)?;
        }
        progress.inc(page.items.len() as u64);
        rows_max = rows_max.saturating_sub(page.items.len() as u64);
        if page.next.is_none() || rows_max == 0 {
            return Ok(flat);
        }
        query.revision = query.index.is_none().then_some(page.revision);
        query.after = page.next;
    }
}

fn print_rows(mut flat: FlatTable, output: &mut Output<'_>) -> Result<(), Failure> {
    print_warnings(&flat, output);
    let columns = Vec::from_iter(flat.flattener.columns().cloned());
    let mut printer = Printer::new(output.format.into(), flat.names());
    flat.for_each(|cells| match output.format {
        Format::Json => printer.row(cells, output),
        Format::Table => printer.row(&to_readable(&columns, cells), output),
    })?;
    printer.flush(output)
}

fn print_warnings(flat: &FlatTable, output: &mut Output<'_>) {
    let flattener = &flat.flattener;
    let warnings =
        flattener.renamed().chain(flattener.malformed()).chain(flattener.type_problems());
    warnings.for_each(|warning| output.note(&warning));
}

/// Decodes bytes, and the times that are arrays. The text of a time keeps its offset and its zone.
fn to_readable<'a>(columns: &[Column], cells: &'a [Cell<'_>]) -> Vec<Cell<'a>> {
    let readable = columns.iter().zip(cells).map(|(column, cell)| match cell {
        Cell::Text(_) if column.info.r#type == ColumnType::Time => cell.clone(),
        _ => column.decode(cell).into_owned(),
    });
    readable.collect()
}
