//! `hearth table export`

use hearth_client::tables::ColumnType;
use serde_json::value::RawValue;

use crate::data::printer::{Layout, Printer};
use crate::data::rows::{Cell, Column, ValueType};
use crate::data::snapshot::SnapshotArgs;
use crate::data::tables::require_table;
use crate::data::time::TimeStyle;
use crate::support::connection::ConnectionArgs;
use crate::support::failure::Failure;
use crate::support::output::{Format, Output};
use crate::support::text::format_count;

/// PostgreSQL's limit.
const ARRAY_DIMENSIONS_MAX: usize = 6;
const ARRAYS_AND_OBJECTS: [ValueType; 2] = [ValueType::Nested, ValueType::TimeArray];

/// Prints the rows of one revision, with a column for each part of the key and each field.
#[derive(Debug, clap::Args)]
#[command(after_help = "The output is CSV with a header or, with -o json, one object per line. \
        Numbers are printed as they are stored. A row that lacks a column gets its default. In CSV, null \
        is an empty field without quotes, a time is RFC 3339 in UTC, bytes are written as in \\x00ff, \
        and a column that has an array or an object is JSON. Nothing is printed until all rows have been \
        read, into a temporary file in TMPDIR. TTLs are not exported: to copy a table between \
        clusters, use `hearth kv export`.")]
pub struct Export {
    /// Name or prefix of the table
    table: String,
    /// Names for the columns of the primary key [default: those of the import, or id, or id1 to id4]
    #[arg(long, value_name = "COLUMNS", value_delimiter = ',')]
    primary_key: Vec<String>,
    /// Write these columns as PostgreSQL's arrays, such as {1,2}, instead of JSON
    #[arg(long, value_name = "COLUMNS", value_delimiter = ',')]
    array: Vec<String>,
    /// Write these columns as JSON even if they have no array or object, for a jsonb column. With
    /// --array, for jsonb[]
    #[arg(long, value_name = "COLUMNS", value_delimiter = ',')]
    jsonb: Vec<String>,
    #[command(flatten)]
    snapshot: SnapshotArgs,
}

/// The text of a column's cells.
#[derive(Clone, Copy)]
enum Encoding {
    /// As it is stored.
    Plain,
    /// A time or bytes, in the text that PostgreSQL reads.
    Decoded,
    Json,
    Array,
    /// One dimension, whose elements are JSON.
    JsonArray,
}

impl Export {
    /// Prints the rows, and a summary on stderr.
    pub async fn run(
        self,
        connection: ConnectionArgs,
        output: &mut Output<'_>,
    ) -> Result<(), Failure> {
        let layout = if output.format == Format::Json { Layout::Json } else { Layout::Csv };
        if layout == Layout::Json && !(self.array.is_empty() && self.jsonb.is_empty()) {
            return Err(Failure::Usage(
                "--array and --jsonb are for CSV. Remove -o json".to_owned(),
            ));
        }
        let mut snapshot = self.snapshot.open(connection, output).await?;
        let mut table = require_table(&snapshot.tables, &self.table)?.clone();
        if !self.primary_key.is_empty() && self.primary_key.len() != table.key.len() {
            let (parts, names) =
                (format_count(table.key.len() as u64, "part"), self.primary_key.len());
            let reason =
                format!("the key has {parts}, but --primary-key names {names}. Name each one");
            return Err(Failure::Failed(reason));
        }
        table
            .key
            .iter_mut()
            .zip(&self.primary_key)
            .for_each(|(column, name)| column.name = name.clone());

        let mut flat = snapshot.read_table(&table).await?;
        if let Some(malformed) = &flat.malformed {
            return Err(Failure::Failed(format!("{malformed}. Correct or delete such rows")));
        }
        flat.renamed.iter().for_each(|warning| output.note(warning));
        flat.type_warnings().for_each(|warning| output.note(&warning));
        let names = flat.rows.names();
        if let Some(unknown) = self.array.iter().chain(&self.jsonb).find(|it| !names.contains(it)) {
            let names = names.join(", ");
            return Err(Failure::Failed(format!(
                "there is no column {unknown}. Use one of: {names}"
            )));
        }
        let columns = Vec::from_iter(flat.rows.visible_columns().cloned());
        for column in columns.iter().filter(|_| layout == Layout::Csv) {
            print_warnings(column, output);
        }
        let encodings = columns.iter().map(|column| self.encoding_of(column, layout));
        let encodings = encodings.collect::<Result<Vec<_>, _>>()?;

        let mut printer = Printer::new(layout, names);
        flat.rows.for_each(|cells| {
            let encoded =
                cells.iter().zip(&encodings).zip(&columns).map(|((cell, encoding), column)| {
                    encoding.encode(column, cell).map_err(|_| not_arrays(&column.name))
                });
            printer.row(&encoded.collect::<Result<Vec<_>, _>>()?, output)
        })?;
        printer.flush(output)?;
        output.flush()?;
        let rows = format_count(flat.rows.count, "row");
        output.note(&format!("{rows} exported at revision {}", snapshot.revision));
        Ok(())
    }

    fn encoding_of(&self, column: &Column, layout: Layout) -> Result<Encoding, Failure> {
        let name = &column.name;
        let is_jsonb = self.jsonb.contains(name);
        if self.array.contains(name) {
            if column.has_other_than(&ARRAYS_AND_OBJECTS) {
                return Err(not_arrays(name));
            }
            return Ok(if is_jsonb { Encoding::JsonArray } else { Encoding::Array });
        }
        Ok(match column.info.r#type {
            _ if layout == Layout::Json => Encoding::Plain,
            _ if is_jsonb => Encoding::Json,
            ColumnType::Time | ColumnType::Bytes => Encoding::Decoded,
            ColumnType::Json => Encoding::Json,
            _ if column.has_any(&ARRAYS_AND_OBJECTS) => Encoding::Json,
            _ => Encoding::Plain,
        })
    }
}

/// Says where the CSV may not mean what the application does.
fn print_warnings(column: &Column, output: &mut Output<'_>) {
    let name = &column.name;
    if let Some(warning) = column.absence_warning() {
        output.note(&format!("the column {name} {warning}"));
    }
    if column.info.r#type == ColumnType::Unknown && column.has_only(&[ValueType::TimeArray]) {
        output.note(&format!(
            "the column {name} has an unknown type, so its arrays are JSON. If they are times, state \
             that with App::columns"
        ));
    }
}

fn not_arrays(column: &str) -> Failure {
    Failure::Failed(format!("the column {column} has values that are not arrays. Remove --array"))
}

impl Encoding {
    fn encode<'a>(self, column: &Column, cell: &'a Cell<'_>) -> serde_json::Result<Cell<'a>> {
        Ok(match (self, cell) {
            (Self::Plain, _) | (_, Cell::Null | Cell::Absent) => cell.clone(),
            (Self::Decoded, _) => column.decode(cell, TimeStyle::Rfc3339).into_owned(),
            (Self::Json, _) => Cell::Text(cell.to_json().into()),
            _ => Cell::Text(self.format_array(&cell.to_json(), ARRAY_DIMENSIONS_MAX)?.into()),
        })
    }

    /// Converts a JSON array to the text of a PostgreSQL array (its manual, section 8.15.6).
    fn format_array(self, json: &str, dimensions_max: usize) -> serde_json::Result<String> {
        let quote = |text: &str| format!("\"{}\"", text.replace('\\', r"\\").replace('"', r#"\""#));
        let mut elements = Vec::new();
        for element in serde_json::from_str::<Vec<&RawValue>>(json)? {
            elements.push(match (self, Cell::from_json(element)?) {
                (_, Cell::Null) => "NULL".to_owned(),
                (Self::JsonArray, _) => quote(element.get()),
                (_, Cell::Nested(json)) if json.starts_with('[') && dimensions_max > 1 => {
                    self.format_array(json, dimensions_max - 1)?
                }
                (_, cell) => quote(&cell.to_text().unwrap_or_default()),
            });
        }
        Ok(format!("{{{}}}", elements.join(",")))
    }
}
