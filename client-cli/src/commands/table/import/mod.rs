//! `hearth table import`

mod checks;
mod types;

use std::borrow::Cow;
use std::collections::HashSet;
use std::io::{self, BufRead};
use std::path::PathBuf;

use hearth_client::batch::Operation;
use hearth_client::client::Client;
use hearth_client::error::{Code, Error};
use hearth_client::kv::Consistency;
use hearth_client::tables::{ColumnInfo, ColumnType, KeyColumn, KeyType, TableList, TableSummary};
use hearthdb_api::columns::VALUE_COLUMN;
use hearthdb_api::tables::{
    CATALOG_PREFIX, KEY_PARTS_MAX, OWN_PREFIX, TableInfo, check_prefix, is_inside,
};
use hearthdb_model::index::Field;
use hearthdb_store::schema::{Fields, check_row, encode_plain_name, to_notation, to_object};
use serde_json::json;
use serde_json::value::RawValue;

use crate::commands::kv::import::staging::{Staged, Staging};
use crate::commands::kv::import::{Existing, ImportOutput, write_keys};
use crate::data::export_format::Entry;
use crate::data::flat::COLUMNS_MAX;
use crate::data::rows::Cell;
use crate::data::tables::{default_prefix, find_table};
use crate::support::arguments::FenceArgs;
use crate::support::failure::Failure;
use crate::support::import::{Input, quote, write_batch, write_failure};
use crate::support::output::Output;
use crate::support::text::format_count;

const JSON: &str = "application/json";

/// Writes the rows of a table from JSON lines.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  \
        psql -At -c 'SELECT row_to_json(t.*) FROM payment t' >payment.jsonl &&\n    \
        printf 'amount,numeric\\npaid_at,timestamptz\\n' >payment.types &&\n    \
        hearth table import payment payment.jsonl --primary-key payment_id --types payment.types\n\n\
        Each line is an object. Its key columns become the primary key, and its other values are \
        stored unchanged, or in the notation that the table's types require. A new table gets the prefix \
        TABLE/, and the key types of its first row.\n\n\
        Every invalid line is reported, and then nothing is written: one with a value of the wrong type, \
        without a required column, or that the application cannot read. A row that an index refuses is \
        reported too, but the others are written. In both cases, the exit code is 1. The import is \
        not atomic; if it is interrupted, repeat it with --skip-existing.\n\n\
        With -o json: {\"imported\",\"kept\",\"refused\"}.")]
pub struct Import {
    /// Name or prefix of the table
    table: String,
    /// Input file; `-` reads from stdin
    #[arg(default_value = "-")]
    file: PathBuf,
    /// The 1 to 4 columns of the primary key, in order
    #[arg(long, required = true, value_name = "COLUMNS", value_delimiter = ',')]
    primary_key: Vec<String>,
    /// CSV with a line for each column: its name, its PostgreSQL type, and optionally t or f for NOT
    /// NULL, and its default [default: the table's types, or else unknown ones]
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
    /// Replace a row even if its line lacks a column that the row has
    #[arg(long, requires = "overwrite")]
    drop_columns: bool,
    /// Import into a table that has rows, and keep those with the same key
    #[arg(long)]
    skip_existing: bool,
    #[command(flatten)]
    fencing: FenceArgs,
}

/// Converts lines to the keys and values of one table.
struct RowEncoder<'a> {
    import: &'a Import,
    /// The table before the import.
    table: &'a TableSummary,
    /// If the table is not declared, the first valid row determines the types.
    key: Option<Vec<KeyColumn>>,
    /// The table with the types of `--types`, and the columns of the lines so far.
    imported: TableSummary,
    /// The types of the key's parts in `--types`.
    key_types: Vec<Option<ColumnType>>,
}

impl Import {
    /// Checks the input, declares the table, and writes its rows.
    pub async fn run(self, client: &Client, output: &mut Output<'_>) -> Result<(), Failure> {
        let distinct = HashSet::<_>::from_iter(&self.primary_key).len();
        if distinct != self.primary_key.len() || distinct > KEY_PARTS_MAX {
            let reason = format!("--primary-key must have 1 to {KEY_PARTS_MAX} different columns");
            return Err(Failure::Usage(reason));
        }
        let client = &self.fencing.fenced_client(client)?;
        let tables = client.tables(Consistency::Linearizable).await?;
        let table = &self.target(&tables)?;
        self.check_target(table).map_err(Failure::Failed)?;
        let mut encoder = RowEncoder::new(&self, table);
        if let Some(file) = &self.types {
            encoder.add_types(types::read(file, output)?, output);
        }
        let mut staged = Input::parse(&self.file, |input| encoder.stage(input, output))?;
        self.check_with_cluster(client, table, &mut staged, output).await?;
        encoder.declare(client).await?;

        let total = format_count(staged.keys, "row");
        let mut counts = ImportOutput::default();
        // Without either flag, the table has no rows.
        let existing = if self.skip_existing { Existing::Skip } else { Existing::Overwrite };
        let written = write_keys(client, staged, existing, &mut counts, output).await;
        let ImportOutput { set, kept, refused, .. } = counts;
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

    async fn check_with_cluster(
        &self,
        client: &Client,
        table: &TableSummary,
        staged: &mut Staged,
        output: &mut Output<'_>,
    ) -> Result<(), Failure> {
        let refuse_any = |lines: u64, remedy: &str| match lines {
            0 => Ok(()),
            _ => Err(Failure::Failed(format!(
                "nothing was imported: {} refused. {remedy}",
                format_count(lines, "line")
            ))),
        };
        if self.overwrite && !self.drop_columns && table.rows > 0 {
            let lines = checks::report_dropped_columns(client, table, staged, output).await?;
            refuse_any(
                lines,
                "A line replaces its whole row. Add the columns, use `hearth table set`, or pass --drop-columns",
            )?;
        }
        // An import by 0.6.0 erases `has_application`, so only a node can tell.
        if table.is_declared {
            let lines = checks::report_unreadable_rows(client, table, staged, output).await?;
            refuse_any(lines, "Correct or remove them")?;
        }
        Ok(())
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

    /// Fails if the import may be meant for another table.
    fn check_target(&self, table: &TableSummary) -> Result<(), String> {
        let names = Vec::from_iter(table.key.iter().map(|column| column.name.clone()));
        let has_other_names = table.has_key_names && names != self.primary_key;
        if has_other_names || (has_key_types(table) && names.len() != self.primary_key.len()) {
            return Err(format!(
                "the key of {} is {}, not {}. Correct the table or --primary-key",
                table.name,
                names.join(","),
                self.primary_key.join(",")
            ));
        }
        if table.rows > 0 && !self.overwrite && !self.skip_existing {
            let rows = format_count(table.rows, "row");
            return Err(format!("{} has {rows}. Pass --overwrite or --skip-existing", table.name));
        }
        Ok(())
    }
}

/// Returns whether the types of the key are settled, by a declaration or by stored rows.
fn has_key_types(table: &TableSummary) -> bool {
    table.is_declared || table.rows > 0
}

/// The rows of a new table must not also be those of another.
fn check_new_prefix(tables: &TableList, prefix: &str) -> Result<(), String> {
    if prefix == "/" || prefix.contains(char::is_control) {
        let prefix = quote(prefix);
        return Err(format!(
            "the prefix {prefix} is invalid. Use a name without control characters"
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

impl<'a> RowEncoder<'a> {
    fn new(import: &'a Import, table: &'a TableSummary) -> Self {
        let key = table.key.iter().zip(&import.primary_key);
        let key = key.map(|(column, name)| KeyColumn { name: name.clone(), ..column.clone() });
        let key = has_key_types(table).then(|| key.collect());
        Self { import, table, key, imported: table.clone(), key_types: Vec::new() }
    }

    fn add_types(&mut self, columns: Vec<(String, ColumnInfo)>, output: &mut Output<'_>) {
        if self.table.has_application {
            output.note("the application's types apply to this table, instead of those in --types");
            return;
        }
        for part in &self.import.primary_key {
            let column = columns.iter().find(|(name, _)| name == part);
            self.key_types.push(column.map(|(_, info)| info.r#type));
        }
        for (name, info) in columns {
            // The members of an object would be columns, so JSON gives `value` no type.
            if self.import.value.as_ref() == Some(&name) && info.r#type != ColumnType::Json {
                self.imported.types.insert(VALUE_COLUMN.to_owned(), info);
            } else if self.import.value.is_none() && self.is_stored(&name) {
                self.add_column(&name);
                self.imported.types.insert(name, info);
            }
        }
    }

    fn add_column(&mut self, name: &str) {
        let columns = &mut self.imported.columns;
        if columns.len() < COLUMNS_MAX && !columns.iter().any(|column| column == name) {
            columns.push(name.to_owned());
        }
    }

    /// Reports each invalid line, and fails if there was one.
    fn stage(&mut self, mut input: Input, output: &mut Output<'_>) -> Result<Staged, String> {
        let mut staging = Staging::new()?;
        let mut invalid = 0;
        let mut line = Vec::new();
        for number in 1.. {
            line.clear();
            input.position.end_entry();
            match input.reader.read_until(b'\n', &mut line) {
                Ok(0) => break,
                Ok(_) if line.trim_ascii().is_empty() => continue,
                Ok(_) => {}
                Err(error) => return Err(format!("line {number}: {error}")),
            }
            match self.encode(line.trim_ascii(), &staging) {
                Ok(entry) => staging.push(number, entry)?,
                Err(reason) => {
                    invalid += 1;
                    output.note(&format!("line {number}: {reason}"));
                }
            }
        }
        if invalid > 0 {
            return Err(format!(
                "{} refused. Correct or remove them",
                format_count(invalid, "line")
            ));
        }
        // It may be a typo.
        let is_declared = |name: &String| {
            self.imported.column(name).is_some() || self.table.columns.contains(name)
        };
        for name in &self.imported.columns {
            if !is_declared(name) && !self.imported.types.is_empty() {
                output.note(&format!(
                    "the column {} is not declared, so it is stored with an unknown type",
                    quote(name)
                ));
            }
        }
        staging.finish()
    }

    fn encode(&mut self, line: &[u8], staging: &Staging) -> Result<Entry, String> {
        let Fields(mut fields) = serde_json::from_slice(line).map_err(|error| {
            let reason = error.to_string().replace(" at line 1 ", " at ");
            format!("not a JSON object: {reason}. Write one on each line with `psql -At`, not COPY")
        })?;
        let mut names = HashSet::new();
        if let Some((name, _)) = fields.iter().find(|(name, _)| !names.insert(name)) {
            return Err(format!("the column {} appears twice. Rename one", quote(name)));
        }
        let parts = self.import.primary_key.iter().map(|name| key_part(&fields, name));
        let (columns, values): (Vec<_>, Vec<_>) = parts.collect::<Result<_, _>>()?;
        let key = self.key.get_or_insert_with(|| columns.clone());
        for (expected, given) in key.iter().zip(columns) {
            // As text, 10 would sort before 2, and would not be the key of a table with integers.
            if expected.r#type == KeyType::String && given.r#type != KeyType::String {
                let name = given.name;
                return Err(format!("the key column {name} must be a string. Select {name}::text"));
            }
        }
        let name = encode_plain_name(key, &values)?;

        fields.retain(|(name, _)| self.is_stored(name));
        let entry = Entry {
            key: format!("{}{name}", self.table.prefix),
            value: self.encode_row(&fields)?.into(),
            content_type: Some(JSON.to_owned()),
            ..Entry::default()
        };
        let checked = staging.check(&entry);
        checked.map_err(|problem| format!("the key {} {problem}", quote(&values.join(", "))))?;
        Ok(entry)
    }

    /// Returns whether a column belongs in the row, and not only in the key.
    fn is_stored(&self, name: &str) -> bool {
        let mut indexed = self.table.indexes.iter().flat_map(|index| &index.fields);
        self.import.keep_key
            || !self.import.primary_key.iter().any(|column| column == name)
            || self.table.columns.iter().any(|column| column == name)
            || indexed.any(|field| Field::new(field).path == name)
    }

    fn encode_row(&mut self, fields: &[(Cow<'_, str>, &RawValue)]) -> Result<String, String> {
        let has_no_columns = self.table.is_declared && self.table.columns.is_empty();
        let row = match (&self.import.value, fields) {
            (Some(column), [(name, value)]) if name == column => {
                self.convert(VALUE_COLUMN, value)?.into_owned()
            }
            (Some(column), _) => {
                return Err(format!("--value needs only the key and the column {column}"));
            }
            // This is the export of a row that is not an object.
            (None, [(name, _)]) if name == VALUE_COLUMN && has_no_columns => {
                return Err(format!(
                    "the rows of this table may not be objects. Pass --value {name}"
                ));
            }
            (None, _) => {
                let mut members = Vec::new();
                for (name, json) in fields {
                    self.add_column(name);
                    members.push((name, self.convert(name, json)?));
                }
                to_object(members)
            }
        };
        // Adding a column has not turned a table of other values into one of objects.
        let table = if self.table.has_scalar_rows() { self.table } else { &self.imported };
        check_row(table, &row).map(|()| row)
    }

    fn convert<'j>(&self, field: &str, json: &'j RawValue) -> Result<Cow<'j, str>, String> {
        let Some((name, info)) = self.imported.column(field) else { return Ok(json.get().into()) };
        to_notation(info, json.get()).map_err(|reason| format!("the column {name} {reason}"))
    }

    /// Writes the table's entry in the catalog. To that of an application, it only adds the key's names.
    async fn declare(&self, client: &Client) -> Result<(), Failure> {
        let has_application = self.table.has_application;
        let table = if has_application { self.table } else { &self.imported };
        if table == self.table && table.has_key_names && self.key_types.is_empty() {
            return Ok(());
        }
        let key = self.key.iter().flatten();
        let stated_type = |position: usize| self.key_types.get(position).copied().flatten();
        let info = TableInfo {
            key: key.clone().map(|part| part.r#type).collect(),
            key_columns: self.import.primary_key.clone(),
            key_column_types: key
                .enumerate()
                .map(|(position, part)| stated_type(position).unwrap_or(part.column_type))
                .collect(),
            columns: table.columns.clone(),
            types: table.types.clone(),
            has_application,
        };
        let key = format!("{CATALOG_PREFIX}{}", self.table.prefix);
        let put = Operation::put(&key, serde_json::to_vec(&info).map_err(io::Error::from)?)
            .content_type(JSON);
        let problem = match write_batch(client, &[put]).await {
            Ok(results) => results.into_iter().find_map(Result::err),
            Err(Failure::Client(Error::Api(problem))) => Some(problem),
            Err(failure) => return Err(failure),
        };
        match problem {
            // A token for the table alone may still write its rows.
            Some(problem) if self.table.is_declared && problem.has_code(Code::Forbidden) => Ok(()),
            Some(problem) => Err(write_failure(&key, problem)),
            None => Ok(()),
        }
    }
}

/// Returns the key column `name`, with the type that its value suggests, and that value.
fn key_part(
    fields: &[(Cow<'_, str>, &RawValue)],
    name: &str,
) -> Result<(KeyColumn, String), String> {
    let Some((_, json)) = fields.iter().find(|(field, _)| field == name) else {
        return Err(format!("the key column {name} is missing"));
    };
    let (r#type, value) = match Cell::from_json(json) {
        Ok(Cell::Text(text)) => (KeyType::String, text.into_owned()),
        Ok(Cell::Number(digits)) => (KeyType::Integer, digits.into_owned()),
        Ok(Cell::Boolean(value)) => (KeyType::Boolean, value.to_string()),
        Ok(Cell::Null) => return Err(format!("the key column {name} is null")),
        _ => {
            let value = quote(json.get());
            return Err(format!(
                "the key column {name} is {value}, not a string, integer or boolean"
            ));
        }
    };
    Ok((KeyColumn { name: name.to_owned(), r#type, column_type: r#type.column_type() }, value))
}
