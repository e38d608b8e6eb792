//! `hearth table import`

use std::borrow::Cow;
use std::collections::HashSet;
use std::io::BufRead;
use std::path::PathBuf;

use hearth_client::batch::Operation;
use hearth_client::client::Client;
use hearth_client::error::{Code, Error};
use hearth_client::kv::Consistency;
use hearth_client::tables::{KeyColumn, KeyType, TableList, TableSummary};
use hearthdb_api::tables::{
    CATALOG_PREFIX, KEY_PARTS_MAX, OWN_PREFIX, TableInfo, check_prefix, is_inside,
};
use hearthdb_model::index::Field;
use hearthdb_store::schema::encode_plain_name;
use serde_json::json;
use serde_json::value::RawValue;

use super::flat::{Fields, VALUE_COLUMN};
use super::rows::Cell;
use super::{default_prefix, find_table};
use crate::commands::kv::export_format::Entry;
use crate::commands::kv::import::staging::{Staged, Staging};
use crate::commands::kv::import::{ImportOutput, write_keys};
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
        hearth table import payment payment.jsonl --primary-key payment_id\n\n\
        Each line is an object. Its key columns become the primary key, and its other values are \
        stored unchanged. A new table gets the prefix TABLE/, and the key types of its first row.\n\n\
        Every invalid line is reported, and then nothing is written. A row that an index refuses is \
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
    /// The declared fields or, if there are none, those of the first row.
    columns: Vec<String>,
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
        let staged = Input::parse(&self.file, |input| encoder.stage(input, output))?;
        encoder.declare(client).await?;

        let total = format_count(staged.keys, "row");
        let mut counts = ImportOutput::default();
        let written = write_keys(client, staged, self.skip_existing, &mut counts, output).await;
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
        let key = key.map(|(column, name)| KeyColumn { name: name.clone(), r#type: column.r#type });
        let key = has_key_types(table).then(|| key.collect());
        Self { import, table, key, columns: table.columns.clone() }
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
        match (&self.import.value, fields) {
            (Some(column), [(name, value)]) if name == column => Ok(value.get().to_owned()),
            (Some(column), _) => Err(format!("--value needs only the key and the column {column}")),
            // This is the export of a row that is not an object.
            (None, [(name, _)]) if name == VALUE_COLUMN && has_no_columns => {
                Err(format!("the rows of this table may not be objects. Pass --value {name}"))
            }
            (None, _) => {
                if self.columns.is_empty() {
                    self.columns = fields.iter().map(|(name, _)| name.to_string()).collect();
                }
                let members =
                    fields.iter().map(|(name, it)| format!("{}:{}", json!(name), it.get()));
                Ok(format!("{{{}}}", Vec::from_iter(members).join(",")))
            }
        }
    }

    /// Writes the table's entry in the catalog.
    async fn declare(&self, client: &Client) -> Result<(), Failure> {
        let mut columns = self.columns.clone();
        let kept = self.import.primary_key.iter().filter(|name| self.is_stored(name));
        columns.extend(kept.filter(|name| !self.columns.contains(name)).cloned());
        let info = TableInfo {
            key: self.key.iter().flatten().map(|column| column.r#type).collect(),
            key_columns: self.import.primary_key.clone(),
            columns,
        };
        let key = format!("{CATALOG_PREFIX}{}", self.table.prefix);
        let put = Operation::put(&key, json!(info).to_string()).content_type(JSON);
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
    Ok((KeyColumn { name: name.to_owned(), r#type }, value))
}
