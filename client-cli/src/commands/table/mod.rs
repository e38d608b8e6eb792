//! `hearth table`: rows by their plain keys and indexed values, and a way in and out.

mod drop;
mod edit;
mod export;
mod find;
mod import;
mod list;

use hearth_client::indexes::IndexState;
use hearth_client::tables::TableSummary;

use crate::support::connection::ConnectionArgs;
use crate::support::failure::Failure;
use crate::support::output::Output;
use crate::support::text::format_count;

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
    /// Write rows from CSV, a JSON array or JSON lines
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
