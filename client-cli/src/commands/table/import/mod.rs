//! `hearth table import`

mod checks;
mod columns;
mod encoder;
mod key;
#[cfg(test)]
mod tests;
mod types;
mod values;

use std::collections::HashSet;
use std::path::PathBuf;

use hearth_client::client::Client;
use hearth_client::error::Code;
use hearth_client::kv::Consistency;
use hearth_client::tables::{KeyColumn, TableList, TableSummary};
use hearthdb_api::tables::{KEY_PARTS_MAX, OWN_PREFIX, TableInfo, check_prefix, is_inside};
use serde_json::json;

use self::encoder::RowEncoder;
use self::types::StatedTypes;
use self::values::SpellingArgs;
use crate::data::tables::{default_prefix, find_table};
use crate::import::catalog;
use crate::import::input::Input;
use crate::import::rows::fold_name;
use crate::import::staging::Staged;
use crate::import::writer::{Counts, Existing, write_keys};
use crate::support::arguments::FenceArgs;
use crate::support::failure::Failure;
use crate::support::import::quote;
use crate::support::output::Output;
use crate::support::text::format_count;

/// Writes the rows of a table from CSV, a JSON array or JSON lines.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  \
        printf 'id,bigint\\namount,numeric\\npaid_at,timestamptz\\n' >payment.types &&\n    \
        hearth table import payment payment.csv --primary-key id --types payment.types\n\n\
        The key columns become the row's name, and each other value is converted by its column's type. \
        A new table gets the prefix TABLE/. CSV needs a declared table or --types. Its header is the \
        row that names the key, and its separator is a comma, a semicolon, a tab or a bar. An empty \
        cell without quotes is null.\n\n\
        Nothing is written if a row has a value of the wrong type or with several meanings, lacks a \
        required column, or cannot be read by the application. The first 20 such rows are reported. A \
        row that an index refuses, or that another client has created meanwhile, is reported too, but \
        the others are written. In both cases, the exit code is 1. The import is not atomic; if it is interrupted, repeat it with --skip-existing.\n\n\
        With -o json: {\"imported\",\"kept\",\"refused\"}.")]
pub struct Import {
    /// Name or prefix of the table
    table: String,
    /// Input file; `-` reads from stdin
    #[arg(default_value = "-")]
    file: PathBuf,
    /// The 1 to 4 columns of the primary key, in order [default: those of a declared table]
    #[arg(long, value_name = "COLUMNS", value_delimiter = ',')]
    primary_key: Vec<String>,
    /// CSV with a line for each column: its name, its SQL type, and optionally t or f for NOT NULL,
    /// and its default. Or the file of `table export --save-types` [default: the table's types]
    #[arg(long, value_name = "FILE")]
    types: Option<PathBuf>,
    /// Also store the key columns in the row, so that they can be indexed. Those that the table
    /// declares or indexes already are always stored
    #[arg(long)]
    keep_key: bool,
    /// Store only this column's value as the row, for a table whose rows are not objects
    #[arg(long, value_name = "COLUMN", conflicts_with = "keep_key")]
    value: Option<String>,
    /// Import into a table that has rows, and replace those with the same key
    #[arg(long, conflicts_with = "skip_existing")]
    overwrite: bool,
    /// Replace a row even if the file lacks a column that the row has
    #[arg(long, requires = "overwrite")]
    drop_columns: bool,
    /// Import into a table that has rows, and keep those with the same key
    #[arg(long)]
    skip_existing: bool,
    #[command(flatten)]
    fencing: FenceArgs,
    #[command(flatten)]
    spelling: SpellingArgs,
}

impl Import {
    /// Checks the input, declares the table, and writes its rows.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let client = &self.fencing.fenced_client(client)?;
        let tables = client.tables(Consistency::Linearizable).await?;
        let table = &self.target(&tables)?;
        let stated = self.types.as_ref().map(|file| Input::parse(file, output, types::read));
        let stated = stated.transpose()?;
        let key_names = self.key_names(table, stated.as_ref())?;
        if table.rows > 0 && !self.overwrite && !self.skip_existing {
            let rows = format_count(table.rows, "row");
            let reason = format!("{} has {rows}. Pass --overwrite or --skip-existing", table.name);
            return Err(Failure::Failed(reason));
        }
        if stated.is_some() && table.has_application {
            output.note("the application's types apply to this table, instead of those in --types");
        }
        let encoder = RowEncoder::new(&self, table, &key_names, stated.as_ref());
        let mut encoder = encoder.map_err(Failure::Failed)?;
        let mut staged = Input::parse(&self.file, output, |input| encoder.stage(input))?;
        if self.overwrite && !self.drop_columns {
            checks::check_dropped_columns(client, table, &mut staged, output).await?;
        }
        if table.has_application {
            checks::check_with_application(client, table, &mut staged, output).await?;
        }
        declare(client, &tables, table, &encoder.to_catalog_entry()).await?;
        self.write(client, table, staged, output).await
    }

    async fn write(
        &self,
        client: &Client,
        table: &TableSummary,
        staged: Staged,
        output: &mut Output<'_>,
    ) -> Result<(), Failure> {
        let total = format_count(staged.keys, "row");
        let mut counts = Counts::default();
        let existing = match (self.skip_existing, self.overwrite) {
            (true, _) => Existing::Skip,
            (false, true) => Existing::Overwrite,
            (false, false) => Existing::Unexpected,
        };
        let written = write_keys(client, staged, existing, "rows", &mut counts, output).await;
        let Counts { set, kept, refused, .. } = counts;
        if let Err(failure) = written {
            output.note(&format!(
                "the import is incomplete: it wrote at least {set} of {total}. To continue it, pass \
                 --skip-existing or --overwrite"
            ));
            return Err(failure);
        }
        let mut summary = format!("{} imported into {}", format_count(set, "row"), table.prefix);
        for (count, reason) in [(kept, "already existed"), (refused, "refused")] {
            if count > 0 {
                summary += &format!(", {count} {reason}");
            }
        }
        output
            .json_or_line(&json!({"imported": set, "kept": kept, "refused": refused}), &summary)?;
        output.flush()?;
        if refused > 0 { Err(Failure::Reported) } else { Ok(()) }
    }

    /// Returns the table, which may be new. A write must name it exactly.
    fn target(&self, tables: &TableList) -> Result<TableSummary, Failure> {
        let name = &self.table;
        let prefix = default_prefix(name);
        let Some(table) = find_table(tables, name)? else {
            check_new_prefix(tables, &prefix).map_err(Failure::Failed)?;
            return Ok(TableSummary::new(&prefix, None));
        };
        if table.prefix != prefix && table.prefix != *name {
            return Err(Failure::Failed(format!(
                "{name} would be confused with the table {}. Write that prefix to import into it, or \
                 choose another name",
                table.prefix
            )));
        }
        Ok(table.clone())
    }

    /// Returns the names of the key's parts. Fails if the import may be meant for another table.
    fn key_names(
        &self,
        table: &TableSummary,
        stated: Option<&StatedTypes>,
    ) -> Result<Vec<String>, Failure> {
        let names_of = |key: &[KeyColumn]| Vec::from_iter(key.iter().map(|part| part.name.clone()));
        let declared = names_of(&table.key);
        let given = match stated {
            _ if !self.primary_key.is_empty() => self.primary_key.clone(),
            Some(stated) if !stated.key.is_empty() => names_of(&stated.key),
            _ if table.is_declared => declared.clone(),
            _ => {
                return Err(Failure::Usage(format!(
                    "the table {} is not declared. Name the columns of its key, as in \
                     --primary-key id",
                    table.name
                )));
            }
        };
        let distinct = HashSet::<_>::from_iter(&given).len();
        if distinct != given.len() || !(1..=KEY_PARTS_MAX).contains(&distinct) {
            let reason = format!("--primary-key must have 1 to {KEY_PARTS_MAX} different columns");
            return Err(Failure::Usage(reason));
        }
        let fold = |names: &[String]| Vec::from_iter(names.iter().map(|name| fold_name(name)));
        let has_other_names = table.has_key_names && fold(&declared) != fold(&given);
        if has_other_names || (has_key_types(table) && declared.len() != given.len()) {
            return Err(Failure::Failed(format!(
                "the key of {} is {}, not {}. Correct the table or --primary-key",
                table.name,
                declared.join(","),
                given.join(",")
            )));
        }
        // A part that the rows repeat must have the name of that column.
        let to_column_name = |name: String| {
            let mut columns = table.columns.iter().filter(|_| !table.columns.contains(&name));
            columns.find(|it| fold_name(it) == fold_name(&name)).cloned().unwrap_or(name)
        };
        Ok(if table.has_key_names {
            declared
        } else {
            given.into_iter().map(to_column_name).collect()
        })
    }
}

/// Returns whether the types of the key are settled, by a declaration or by stored rows.
fn has_key_types(table: &TableSummary) -> bool {
    table.is_declared || table.rows > 0
}

/// The rows of a new table must not also be those of another.
fn check_new_prefix(tables: &TableList, prefix: &str) -> Result<(), String> {
    // The quotes of a name in SQL would be taken for a separator.
    if prefix == "/" || prefix.contains(|it: char| it.is_control() || it == '"') {
        let prefix = quote(prefix);
        return Err(format!(
            "the prefix {prefix} is invalid. Use a name without quotes and control characters"
        ));
    }
    check_prefix(prefix).map_err(|reason| format!("the table {} {reason}", quote(prefix)))?;
    let mut others = tables.items.iter().map(|table| table.prefix.as_str()).chain([OWN_PREFIX]);
    match others.find(|other| is_inside(other, prefix) || is_inside(prefix, other)) {
        Some(other) => {
            Err(format!("the table {prefix} would overlap {other}. Choose another name"))
        }
        None => Ok(()),
    }
}

/// Writes the table's entry in the catalog, if it changes.
async fn declare(
    client: &Client,
    tables: &TableList,
    table: &TableSummary,
    info: &TableInfo,
) -> Result<(), Failure> {
    let declared = TableSummary::new(&table.prefix, Some(json!(info).to_string().as_bytes()));
    if catalog::has_declaration(table, &declared) {
        return Ok(());
    }
    catalog::check_room(tables, &[(&table.prefix, info)])?;
    match catalog::declare(client, table, info).await {
        Ok(true) => Ok(()),
        Ok(false) => Err(Failure::Failed(format!(
            "nothing was imported: another client has declared {} differently while the input was \
             read. Repeat the command",
            table.name
        ))),
        // A token for the table alone may still write its rows.
        Err(Failure::Client(error)) if table.is_declared && error.has_code(Code::Forbidden) => {
            Ok(())
        }
        Err(failure) => Err(failure),
    }
}
