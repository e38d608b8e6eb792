//! `hearth table export`

use std::borrow::Cow;
use std::io::{self, BufRead, BufReader, Read, Seek};
use std::path::PathBuf;

use hearth_client::tables::{ColumnInfo, ColumnType, TableSummary};
use hearthdb_api::columns::VALUE_COLUMN;
use hearthdb_model::terminal::{escape_lines, has_control};
use serde_json::value::RawValue;
use tempfile::SpooledTempFile;

use crate::data::column::{Column, Kind};
use crate::data::csv;
use crate::data::flat::{FlatRow, Flattener};
use crate::data::rows::{Cell, MEMORY_BYTES_MAX, file_failure, push_json_object};
use crate::data::snapshot::{Snapshot, SnapshotArgs};
use crate::data::stage::{Encode, Staged, stage_table};
use crate::data::tables::require_table;
use crate::data::time::format_array_time;
use crate::support::connection::ConnectionArgs;
use crate::support::failure::Failure;
use crate::support::output::{Format, Output};
use crate::support::text::format_count;

/// PostgreSQL's limit.
const ARRAY_DIMENSIONS_MAX: usize = 6;
const CHUNK_BYTES: u64 = 256 << 10;

/// Prints the rows of one revision, with a column for each part of the key and each field.
#[derive(Debug, clap::Args)]
#[command(after_help = "The output is CSV with a header or, with -o json, one object per line. \
        Numbers and timestamps are printed as they are stored, and bytes as in \\x00ff. A row that lacks \
        a column gets its default. In CSV, null is an empty field without quotes, and a column that has \
        an array or an object is JSON. A row that CSV cannot hold exactly is refused by name. For a \
        spreadsheet, use `hearth sql --csv`, which runs no formula.\n\n\
        Nothing is printed until all rows have been read, into a temporary file in TMPDIR. TTLs are not \
        exported: to copy a table between clusters, use `hearth kv export`.")]
pub struct Export {
    /// Name or prefix of the table
    table: String,
    /// Names for the columns of the primary key [default: those of the import, or id, or id1 to id4]
    #[arg(long, value_name = "COLUMNS", value_delimiter = ',')]
    primary_key: Vec<String>,
    /// Also write the table's types to this file, for `hearth table import --types`
    #[arg(long, value_name = "FILE")]
    save_types: Option<PathBuf>,
    #[command(flatten)]
    csv: Csv,
    #[command(flatten)]
    snapshot: SnapshotArgs,
}

/// Writes CSV.
#[derive(Debug, Clone, clap::Args)]
struct Csv {
    /// Write times in UTC and without the name of a zone, as PostgreSQL needs them
    #[arg(long)]
    utc: bool,
    /// Write these columns as PostgreSQL's arrays, such as {1,2}, instead of JSON
    #[arg(long, value_name = "COLUMNS", value_delimiter = ',')]
    array: Vec<String>,
    /// Write these columns as JSON even if they have no array or object, for a jsonb column. With
    /// --array, for jsonb[]
    #[arg(long, value_name = "COLUMNS", value_delimiter = ',')]
    jsonb: Vec<String>,
}

/// Writes JSON lines.
#[derive(Clone)]
struct JsonLines;

impl Export {
    /// Prints the rows, and a summary on stderr.
    pub async fn run(
        self,
        connection: ConnectionArgs,
        output: &mut Output<'_>,
    ) -> Result<(), Failure> {
        let is_json = output.format == Format::Json;
        if is_json && (self.csv.utc || !self.csv.array.is_empty() || !self.csv.jsonb.is_empty()) {
            let reason = "--utc, --array and --jsonb are for CSV. Remove -o json";
            return Err(Failure::Usage(reason.to_owned()));
        }
        let mut snapshot = self.snapshot.open(connection, output).await?;
        let mut table = self.name_key(require_table(&snapshot.tables, &self.table)?.clone())?;

        let mut header = String::new();
        let (flattener, mut file, rows) = if is_json {
            let (flattener, file, rows) = stage(&mut snapshot, &table, JsonLines).await?;
            flattener.type_problems().for_each(|problem| output.note(&problem));
            (flattener, file, rows)
        } else {
            let (flattener, file, rows) = stage(&mut snapshot, &table, self.csv.clone()).await?;
            self.check_csv_columns(&flattener)?;
            let names = flattener.columns().map(|column| Cell::Text(column.name.as_str().into()));
            csv::push_row(&mut header, names);
            self.csv.add_types(&flattener, &mut table);
            (flattener, file, rows)
        };
        // An import would store the field under its new name.
        if let Some(renamed) = flattener.renamed().next() {
            let remedy = "To keep its name, give the key's columns other names with --primary-key";
            return Err(Failure::Failed(format!("nothing was exported: {renamed}. {remedy}")));
        }
        if let Some(path) = &self.save_types {
            let types = serde_json::to_string(&table).map_err(io::Error::other);
            let written = types.and_then(|types| std::fs::write(path, types + "\n"));
            written.map_err(|error| Failure::file("write", path, error))?;
        }

        output.bytes(header.as_bytes())?;
        print_file(&mut file, output)?;
        output.flush()?;
        let rows = format_count(rows, "row");
        output.note(&format!("{rows} exported at revision {}", snapshot.revision));
        Ok(())
    }

    /// Applies `--primary-key`.
    fn name_key(&self, mut table: TableSummary) -> Result<TableSummary, Failure> {
        let names = self.primary_key.len();
        if names > 0 && names != table.key.len() {
            let parts = format_count(table.key.len() as u64, "part");
            let reason =
                format!("the key has {parts}, but --primary-key names {names}. Name each one");
            return Err(Failure::Failed(reason));
        }
        for (part, name) in table.key.iter_mut().zip(&self.primary_key) {
            part.name.clone_from(name);
        }
        Ok(table)
    }

    /// Fails if an option names no column, or the CSV would not mean what the rows do.
    fn check_csv_columns(&self, flattener: &Flattener) -> Result<(), Failure> {
        let names = Vec::from_iter(flattener.columns().map(|column| column.name.as_str()));
        let mut named = self.csv.array.iter().chain(&self.csv.jsonb);
        if let Some(unknown) = named.find(|name| !names.contains(&name.as_str())) {
            let reason = format!("there is no column {unknown}. Use one of: {}", names.join(", "));
            return Err(Failure::Failed(reason));
        }
        for column in flattener.columns() {
            let name = &column.name;
            let problems = [
                column.type_problem().filter(|_| !self.csv.jsonb.contains(name)),
                column.default_problem().filter(|_| !self.snapshot.missing_as_null),
                name.is_empty().then(|| "has an empty name. Rename it".to_owned()),
                name.contains('\0').then(|| "has a NUL in its name. Rename it".to_owned()),
            ];
            if let Some(problem) = problems.into_iter().flatten().next() {
                return Err(Failure::Failed(format!(
                    "the column {name} {problem}, or use -o json"
                )));
            }
        }
        Ok(())
    }
}

/// Returns the columns, the encoded rows, and their number.
async fn stage(
    snapshot: &mut Snapshot,
    table: &TableSummary,
    encoder: impl Encode,
) -> Result<(Flattener, SpooledTempFile, u64), Failure> {
    let create = || Ok(SpooledTempFile::new(MEMORY_BYTES_MAX));
    let Staged { flattener, file, rows, .. } =
        stage_table(snapshot, table, encoder, create).await?;
    Ok((flattener, file, rows))
}

/// Prints whole lines at a time, so that no character is split for a terminal.
fn print_file(file: &mut SpooledTempFile, output: &mut Output<'_>) -> Result<(), Failure> {
    file.rewind().map_err(file_failure)?;
    let mut file = BufReader::new(file);
    let mut chunk = Vec::new();
    loop {
        chunk.clear();
        file.by_ref().take(CHUNK_BYTES).read_to_end(&mut chunk).map_err(file_failure)?;
        file.read_until(b'\n', &mut chunk).map_err(file_failure)?;
        if chunk.is_empty() {
            return Ok(());
        }
        output.bytes(&chunk)?;
    }
}

impl Encode for JsonLines {
    fn encode(&mut self, row: &FlatRow<'_>, lines: &mut String) -> Result<(), Failure> {
        let members = row.cells().map(|(column, cell)| match column.info.r#type {
            // Base64 could not be told from text, or from hexadecimal digits.
            ColumnType::Bytes => (column.name.as_str(), column.decode(cell)),
            _ => (column.name.as_str(), Cow::Borrowed(cell)),
        });
        let start = lines.len();
        push_json_object(lines, members);
        if has_control(&lines[start..]) {
            let line = lines.split_off(start);
            lines.push_str(&escape_lines(&line));
        }
        lines.push('\n');
        Ok(())
    }
}

impl Encode for Csv {
    fn encode(&mut self, row: &FlatRow<'_>, lines: &mut String) -> Result<(), Failure> {
        for (position, (column, cell)) in row.cells().enumerate() {
            let refuse = |problem: &str| {
                let (column, row) = (&column.name, row.name());
                Failure::Failed(format!("the column {column} of the row {row} {problem}"))
            };
            let cell = self
                .convert(column, cell)
                .ok_or_else(|| refuse("is not an array. Remove --array"))?;
            // PostgreSQL's client, like many readers, drops the rest of such a line.
            if matches!(&*cell, Cell::Text(text) if text.contains('\0')) {
                return Err(refuse(
                    "has the character U+0000, which CSV cannot hold. Remove it, or use -o json",
                ));
            }
            if position > 0 {
                lines.push(',');
            }
            csv::push_cell(lines, &cell);
        }
        lines.push('\n');
        Ok(())
    }
}

impl Csv {
    /// Gives a type to each untyped column that is written as JSON, or has only text. An import could
    /// not tell which of the two `[1]` is.
    fn add_types(&self, flattener: &Flattener, table: &mut TableSummary) {
        for column in flattener.columns().skip(table.key.len()) {
            let name = &column.name;
            let r#type = if column.has(Kind::Nested) || self.jsonb.contains(name) {
                ColumnType::Json
            } else if column.has(Kind::Text) && !column.is_mixed() {
                ColumnType::Text
            } else {
                continue;
            };
            // A type would say that the rows are not objects.
            let may_be_row = table.columns.is_empty() && name == VALUE_COLUMN;
            if column.info.r#type == ColumnType::Unknown
                && column.info.notation.is_none()
                && !may_be_row
                && !self.array.contains(name)
            {
                let mut info = ColumnInfo { r#type, ..column.info.clone() };
                info.default.get_or_insert_with(|| "null".to_owned());
                table.types.insert(name.clone(), info);
            }
        }
    }

    /// Returns `None` if the cell must be an array, and is not.
    fn convert<'a>(&self, column: &Column, cell: &'a Cell<'_>) -> Option<Cow<'a, Cell<'a>>> {
        let is_jsonb = self.jsonb.contains(&column.name);
        let text = match (column.info.r#type, cell) {
            (_, Cell::Null | Cell::Absent) => return Some(Cow::Borrowed(cell)),
            _ if self.array.contains(&column.name) => {
                let elements = if is_jsonb { Elements::Json } else { Elements::Plain };
                format_array(&cell.to_json(), elements, ARRAY_DIMENSIONS_MAX)?
            }
            _ if is_jsonb => cell.to_json(),
            (ColumnType::Json, _) => cell.to_json(),
            (ColumnType::Unknown, Cell::Text(_)) if column.has(Kind::Nested) => cell.to_json(),
            (ColumnType::Bytes, _) => return Some(column.decode(cell)),
            (ColumnType::Time, _) if self.utc => return Some(column.decode(cell)),
            (ColumnType::Time, Cell::Nested(json)) => {
                format_array_time(json).unwrap_or_else(|| cell.to_json())
            }
            _ => return Some(Cow::Borrowed(cell)),
        };
        Some(Cow::Owned(Cell::Text(text.into())))
    }
}

/// The text of the elements of an array.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Elements {
    /// An inner array is another dimension.
    Plain,
    Json,
}

/// Converts a JSON array to the text of a PostgreSQL array (its manual, section 8.15.6).
fn format_array(json: &str, elements: Elements, dimensions_max: usize) -> Option<String> {
    let quote = |text: &str| format!("\"{}\"", text.replace('\\', r"\\").replace('"', r#"\""#));
    let mut texts = Vec::new();
    for element in serde_json::from_str::<Vec<&RawValue>>(json).ok()? {
        texts.push(match Cell::from_json(element) {
            Cell::Null => "NULL".to_owned(),
            _ if elements == Elements::Json => quote(element.get()),
            Cell::Nested(json) if json.starts_with('[') && dimensions_max > 1 => {
                format_array(json, elements, dimensions_max - 1)?
            }
            cell => quote(&cell.to_text().unwrap_or_default()),
        });
    }
    Some(format!("{{{}}}", texts.join(",")))
}
