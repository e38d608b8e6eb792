//! `hearth table`: rows by their plain keys and indexed values, and a way in and out.
//!
//! These commands and `hearth sql` share three steps: a `snapshot` supplies stored keys, `flat` turns
//! them into `rows` of cells, and a `printer` writes those.

mod drop;
mod edit;
mod export;
mod find;
pub(super) mod flat;
mod import;
mod list;
pub(super) mod printer;
pub(super) mod rows;
pub(super) mod snapshot;
pub(super) mod time;

use hearth_client::indexes::IndexState;
use hearth_client::tables::{TableList, TableSummary};
use hearthdb_store::schema::{PlainPart, decode_plain_key};

use crate::support::connection::ConnectionArgs;
use crate::support::failure::Failure;
use crate::support::output::Output;
use crate::support::text::{format_count, shell_quote};

/// Subcommands of `hearth table`.
#[derive(Debug, clap::Subcommand)]
pub enum Table {
    /// List the tables, or the rows of one
    List(list::List),
    /// Print the row with a primary key
    Get(list::Get),
    /// Print the rows that have a value in an index
    Find(find::Find),
    /// Change columns of one row, and show the difference
    Set(edit::Set),
    /// Delete one row
    Delete(edit::Delete),
    /// Remove a table with its rows and indexes
    Drop(drop::DropTable),
    /// Write rows from JSON lines, such as those of PostgreSQL's row_to_json
    Import(import::Import),
    /// Print all rows as CSV or JSON lines, for PostgreSQL, DuckDB or SQLite
    Export(export::Export),
}

impl Table {
    /// Runs the subcommand.
    pub async fn run(
        self,
        connection: ConnectionArgs,
        output: &mut Output<'_>,
    ) -> Result<(), Failure> {
        match self {
            Self::List(command) => command.run(&connection.client(output)?, output).await,
            Self::Get(command) => command.run(&connection.client(output)?, output).await,
            Self::Find(command) => command.run(&connection.client(output)?, output).await,
            Self::Set(command) => command.run(&connection.client(output)?, output).await,
            Self::Delete(command) => command.run(&connection.client(output)?, output).await,
            Self::Drop(command) => command.run(&connection.client(output)?, output).await,
            Self::Import(command) => command.run(&connection.client(output)?, output).await,
            Self::Export(command) => command.run(connection, output).await,
        }
    }
}

/// Returns the table with this prefix or name, if there is one. As in SQL, case need not match.
pub(super) fn find_table<'a>(
    tables: &'a TableList,
    name: &str,
) -> Result<Option<&'a TableSummary>, Failure> {
    let rules: [&dyn Fn(&TableSummary) -> bool; 4] = [
        &|table| table.prefix == default_prefix(name),
        &|table| table.prefix == name,
        &|table| table.name == name,
        &|table| table.name.eq_ignore_ascii_case(name) || table.prefix.eq_ignore_ascii_case(name),
    ];
    for rule in rules {
        match Vec::from_iter(tables.items.iter().filter(|table| rule(table))).as_slice() {
            [] => {}
            [table] => return Ok(Some(table)),
            several => {
                let prefixes = Vec::from_iter(several.iter().map(|table| &table.prefix));
                let reason = format!("{name} may be any of {prefixes:?}. Write its prefix instead");
                return Err(Failure::Failed(reason));
            }
        }
    }
    Ok(None)
}

/// Returns `name/`, unless the name ends with a separator.
fn default_prefix(name: &str) -> String {
    let has_separator = name.ends_with(|last: char| !last.is_alphanumeric());
    if has_separator { name.to_owned() } else { format!("{name}/") }
}

/// Like [`find_table`], but fails if there is none.
pub(super) fn require_table<'a>(
    tables: &'a TableList,
    name: &str,
) -> Result<&'a TableSummary, Failure> {
    find_table(tables, name)?.ok_or_else(|| {
        let mut problem = format!("the table {name} does not exist");
        if tables.is_restricted {
            problem += ", or this principal may not read all of it";
        }
        Failure::Failed(match table_names(tables).as_slice() {
            [] if tables.is_restricted => format!("{problem}. Use a token that has its prefix"),
            [] => format!("{problem}. Declare it with App::table, or use `hearth table import`"),
            names => format!("{problem}. Use one of: {}", names.join(", ")),
        })
    })
}

/// Returns the name of each table, or its prefix if that name would not select it.
pub(super) fn table_names(tables: &TableList) -> Vec<String> {
    let names = tables.items.iter().map(|table| match find_table(tables, &table.name) {
        Ok(Some(found)) if found == table => table.name.clone(),
        _ => table.prefix.clone(),
    });
    names.collect()
}

/// Returns a row as the arguments of `hearth table get`, such as `users 148`, and any other key as it is.
pub(super) fn plain_key(tables: &[TableSummary], key: &str) -> String {
    let Some((table, parts)) = decode_plain_key(tables, key) else { return key.to_owned() };
    let parts = parts.iter().map(|part| match part {
        PlainPart::Text(text) => shell_quote(text),
        _ => part.to_json(),
    });
    format!("{} {}", table.name, Vec::from_iter(parts).join(" "))
}

/// Fails unless there is one value for each part of the key.
fn check_key_length(table: &TableSummary, values: &[String]) -> Result<(), Failure> {
    if values.len() == table.key.len() {
        return Ok(());
    }
    let names = Vec::from_iter(table.key.iter().map(|column| column.name.as_str()));
    Err(Failure::Failed(format!(
        "the key of {} is ({}), but the command has {}. Pass one for each part, or use `hearth table list`",
        table.name,
        names.join(", "),
        format_count(values.len() as u64, "value")
    )))
}

/// Returns a list such as `(email), (city, age) building`.
fn describe_indexes(table: &TableSummary) -> String {
    let indexes = table.indexes.iter().map(|index| match index.state {
        IndexState::Ready => format!("({})", index.fields.join(", ")),
        state => format!("({}) {state}", index.fields.join(", ")),
    });
    Vec::from_iter(indexes).join(", ")
}

#[cfg(test)]
mod tests;
