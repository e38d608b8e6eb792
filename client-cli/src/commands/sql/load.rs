//! Copies a table, the keys or the ages of a snapshot into a CSV file, and describes its view.

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;

use hearth_client::tables::TableSummary;
use hearthdb_model::terminal::escape_line;

use super::column_use::ColumnUse;
use super::duckdb::{identifier, literal};
use super::types::{BIGINT, DELIMITER, Encoder, SqlType, VARCHAR};
use crate::data::csv;
use crate::data::rows::{Cell, file_failure, make_unique};
use crate::data::snapshot::{Snapshot, StoredKey};
use crate::data::stage::stage_table;
use crate::support::failure::Failure;
use crate::support::output::Output;

/// Every cell is read as text. The limit of a line fits the largest row, with its defaults.
const CSV_OPTIONS: &str = "auto_detect = false, header = false, quote = '\"', \
    escape = '\"', new_line = '\\n', allow_quoted_nulls = false, max_line_size = 16000000, \
    buffer_size = 16000000";
const KEY_COLUMNS: [(&str, SqlType); 6] = [
    ("key", VARCHAR),
    ("value", VARCHAR),
    ("content_type", VARCHAR),
    ("revision", BIGINT),
    ("binary_key", SqlType::Blob),
    ("binary_value", SqlType::Blob),
];
const AGE_COLUMNS: [(&str, SqlType); 3] =
    [("name", VARCHAR), ("age", BIGINT), ("position", BIGINT)];

/// Selects the columns that are loaded although Hearth would refuse them.
pub(super) struct Overrides {
    /// The names of the columns that are loaded as their stored text.
    pub(super) as_text: Vec<String>,
    /// Whether a column that a row lacks is null, even if its default is unknown.
    pub(super) missing_as_null: bool,
}

/// The columns of a file.
pub(super) struct LoadedTable {
    columns: Vec<SqlColumn>,
    /// Whether a text has the delimiter or a line break.
    has_separator_in_text: bool,
}

struct SqlColumn {
    name: String,
    sql_type: SqlType,
    /// The type and the default in the catalog.
    description: Option<String>,
    /// The error of a query that uses the column.
    refusal: Option<String>,
}

/// A file that counts its delimiters and line breaks.
struct CsvFile {
    file: BufWriter<File>,
    separators: u64,
}

impl CsvFile {
    fn create(path: &Path) -> io::Result<Self> {
        Ok(Self { file: BufWriter::new(File::create(path)?), separators: 0 })
    }

    fn add_row(&mut self, cells: &[Cell<'_>]) -> Result<(), Failure> {
        let mut line = String::new();
        csv::push_delimited(&mut line, DELIMITER, cells);
        self.write_all(line.as_bytes()).map_err(file_failure)
    }

    fn finish(mut self, rows: u64, columns: Vec<SqlColumn>) -> Result<LoadedTable, Failure> {
        self.flush().map_err(file_failure)?;
        let has_separator_in_text = self.separators > rows * columns.len() as u64;
        Ok(LoadedTable { columns, has_separator_in_text })
    }
}

impl Write for CsvFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.file.write(bytes)?;
        let separators = memchr::memchr3_iter(DELIMITER as u8, b'\n', b'\r', &bytes[..written]);
        self.separators += separators.count() as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

pub(super) async fn load_table(
    snapshot: &mut Snapshot,
    table: &TableSummary,
    path: &Path,
    overrides: &Overrides,
    used: &ColumnUse,
    output: &mut Output<'_>,
) -> Result<LoadedTable, Failure> {
    let encoder = Encoder::new(&overrides.as_text, used);
    let staged = stage_table(snapshot, table, encoder, || CsvFile::create(path)).await?;
    staged.flattener.renamed().for_each(|note| output.note(&note));
    let mut columns = Vec::new();
    for (position, column) in staged.flattener.columns().enumerate() {
        let (sql_type, problem) = staged.encoder.sql_type(position, column);
        let problem = problem.or(column.default_problem().filter(|_| !overrides.missing_as_null));
        let default = column.info.default.as_ref().filter(|json| *json != "null");
        let default = default.map_or_default(|json| format!(", default {json}"));
        columns.push(SqlColumn {
            // DuckDB has no empty names.
            name: if column.name.is_empty() { "_".into() } else { escape_line(&column.name) },
            sql_type,
            description: Some(format!("{}{default}", column.info.r#type)),
            refusal: problem.map(|it| format!("the column {}.{} {it}", table.name, column.name)),
        });
    }
    let names = Vec::from_iter(columns.iter().map(|column| column.name.clone()));
    make_unique(columns.iter_mut().map(|column| &mut column.name), str::to_ascii_lowercase);
    for (name, column) in names.iter().zip(&columns).filter(|(name, it)| **name != it.name) {
        output.note(&format!(
            "SQL ignores case, so in {}, the field {name} is the column {}",
            table.name, column.name
        ));
    }
    staged.file.finish(staged.rows, columns)
}

pub(super) async fn load_keys(
    snapshot: &mut Snapshot,
    path: &Path,
) -> Result<LoadedTable, Failure> {
    let file = CsvFile::create(path).map_err(file_failure)?;
    let (file, rows) = snapshot.scan_keys((file, 0), add_key).await?;
    file.finish(rows, fixed_columns(&KEY_COLUMNS))
}

fn add_key((file, rows): &mut (CsvFile, u64), key: StoredKey<'_>) -> Result<(), Failure> {
    let [(text_key, binary_key), (text_value, binary_value)] =
        [key.key, key.value].map(|bytes| match str::from_utf8(bytes) {
            Ok(text) => (Cell::Text(text.into()), Cell::Null),
            Err(_) => (Cell::Null, Cell::Text(hex::encode(bytes).into())),
        });
    let content_type = key.content_type.map_or(Cell::Null, |text| Cell::Text(text.into()));
    let revision = Cell::Number(key.revision.to_string().into());
    *rows += 1;
    file.add_row(&[text_key, text_value, content_type, revision, binary_key, binary_value])
}

/// Numbers the ages of each list from 1. The snapshot moves to their revision.
pub(super) async fn load_ages(
    snapshot: &mut Snapshot,
    path: &Path,
) -> Result<LoadedTable, Failure> {
    let mut file = CsvFile::create(path).map_err(file_failure)?;
    let (mut rows, mut last_name, mut position) = (0, String::new(), 0);
    let add_ages = |name: &str, ages: &[u8]| {
        if last_name != name {
            (last_name, position) = (name.to_owned(), 0);
        }
        for age in ages {
            (rows, position) = (rows + 1, position + 1);
            let numbers = [u64::from(*age), position];
            let [age, position] = numbers.map(|number| Cell::Number(number.to_string().into()));
            file.add_row(&[Cell::Text(name.into()), age, position])?;
        }
        Ok(())
    };
    snapshot.scan_ages(add_ages).await?;
    file.finish(rows, fixed_columns(&AGE_COLUMNS))
}

fn fixed_columns(columns: &[(&str, SqlType)]) -> Vec<SqlColumn> {
    let to_column = |&(name, sql_type): &(&str, SqlType)| SqlColumn {
        name: name.to_owned(),
        sql_type,
        description: None,
        refusal: None,
    };
    columns.iter().map(to_column).collect()
}

impl LoadedTable {
    /// Returns the query of the view of `file`, which is in DuckDB's directory.
    pub(super) fn query(&self, file: &str) -> String {
        let (mut texts, mut values) = (Vec::new(), Vec::new());
        for (position, column) in self.columns.iter().enumerate() {
            let value = match &column.refusal {
                Some(refusal) => format!("error({})::{}", literal(refusal), column.sql_type.name()),
                None => column.sql_type.convert(&format!("c{position}")),
            };
            values.push(format!("{value} AS {}", identifier(&column.name)));
            texts.push(format!("c{position}: 'VARCHAR'"));
        }
        // A parallel reader must guess where a row begins, and may fail if a text looks like cells.
        let is_parallel = !self.has_separator_in_text;
        format!(
            "SELECT {} FROM read_csv({}, {CSV_OPTIONS}, delim = '{DELIMITER}', \
             parallel = {is_parallel}, columns = {{{}}})",
            values.join(", "),
            literal(file),
            texts.join(", ")
        )
    }

    /// Returns the lines of a statement that describes the table. Comments give the catalog's types.
    pub(super) fn definition(&self, name: &str) -> Vec<String> {
        let mut lines = vec![format!("CREATE TABLE {} (", identifier(name))];
        for (position, column) in self.columns.iter().enumerate() {
            let comma = if position + 1 < self.columns.len() { "," } else { "" };
            let comments =
                Vec::from_iter(column.description.iter().chain(&column.refusal).cloned());
            let comment = if comments.is_empty() { "" } else { " -- " };
            let (name, sql_type) = (identifier(&column.name), column.sql_type.name());
            let comments = comments.join("; ");
            lines.push(format!("  {name} {sql_type}{comma}{comment}{}", escape_line(&comments)));
        }
        lines.push(");".to_owned());
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_read_in_parallel_unless_a_text_has_a_separator() {
        let directory = tempfile::tempdir().unwrap();
        let query = |text: &str| {
            let mut file = CsvFile::create(&directory.path().join("1.csv")).unwrap();
            file.add_row(&[Cell::Text(text.into()), Cell::Null, Cell::Null]).unwrap();
            file.finish(1, fixed_columns(&AGE_COLUMNS)).unwrap().query("1.csv")
        };
        assert!(query(r#"{"a":1,"b":2}"#).contains("parallel = true"));
        for text in ["a\tb", "a\rb", "a\nb"] {
            assert!(query(text).contains("parallel = false"), "{text:?}");
        }
    }
}
