//! Reads the rows of a table from CSV or JSON, as lists of named values.
//!
//! The header of CSV is the first record that names the columns of the key. That also settles the
//! separator, and makes the records above it a title. A record with only one name is the header only
//! if none with more follows.

use hearthdb_store::schema::Fields;
use hearthdb_store::schema::convert::DecimalMark;

use super::csv::{self, Cell, Dialect};
use super::input::Input;
use super::json;
use super::report::Place;
use crate::support::import::quote;
use crate::support::text::format_count;

/// Maximum number of records that are searched for the header.
const HEADER_RECORDS_MAX: usize = 100;

/// The value of one column in one row.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Value<'a> {
    Json(&'a str),
    Cell(&'a Cell<'a>),
}

/// The names of a row's columns, as the file spells them, and their values.
pub(crate) type Row<'a> = [(&'a str, Value<'a>)];

/// The format of an input.
#[derive(Debug)]
pub(crate) enum Format {
    /// JSON lines, or an array.
    Json,
    /// CSV whose header, if it has one, has been parsed. A column without a name has an empty one.
    Csv { dialect: Dialect, names: Vec<String> },
}

/// Returns `name` as it is compared, so that `Unit Price` and `unitPrice` match `unit_price`.
pub(crate) fn fold_name(name: &str) -> String {
    let words = name.chars().filter(|it| !it.is_whitespace() && !matches!(it, '_' | '-'));
    words.flat_map(char::to_lowercase).collect()
}

impl Format {
    /// Finds and parses the header of CSV. Returns `None`, and parses nothing, if there is none.
    pub(crate) fn from_header(input: &mut Input, key: &[&str]) -> Result<Option<Self>, String> {
        // The header of a thousand columns may not be complete yet.
        while csv::preview(input).next().is_none() && !input.is_at_end() {
            input.extend()?;
        }
        let key = Vec::from_iter(key.iter().map(|name| fold_name(name)));
        let has_key = |(_, cells): &(Dialect, Vec<Cell<'_>>)| {
            key.iter().all(|name| cells.iter().any(|cell| fold_name(&cell.text) == *name))
        };
        let records = csv::preview(input).take(HEADER_RECORDS_MAX).enumerate();
        let headers = records.filter_map(|(titles, (record, end))| {
            // Among equals, the last is chosen, which is then the comma.
            let candidates = Dialect::candidates(record).rev().filter(has_key);
            let (dialect, cells) = candidates.max_by_key(|(_, cells)| cells.len())?;
            let names = Vec::from_iter(cells.into_iter().map(|cell| cell.text.into_owned()));
            Some((titles, end, dialect, names))
        });
        // A title may be the key's name, as `Country` is above `country;capital`.
        let header =
            headers.min_by_key(|(.., names)| names.iter().filter(|it| !it.is_empty()).count() == 1);
        let Some((titles, end, dialect, names)) = header else { return Ok(None) };
        // The note names the line before its end is parsed.
        let last_character = input.rest().floor_char_boundary(end - 1);
        input.advance(last_character);
        if titles > 0 {
            let line = input.line();
            input
                .report
                .note(format!("line {line} is the header, so the lines above it are skipped"));
        }
        input.advance(end - last_character);
        Ok(Some(Self::Csv { dialect, names }))
    }

    /// Spreadsheets separate cells with semicolons where numbers have a decimal comma.
    pub(crate) fn decimal_mark(&self) -> DecimalMark {
        match self {
            Self::Csv { dialect: Dialect { separator: ';', .. }, .. } => DecimalMark::Unknown,
            _ => DecimalMark::Usual,
        }
    }

    /// Passes each row to `visit`, and reports its errors. Returns `false` if the last row may be
    /// truncated, because it is CSV without a line end.
    pub(crate) fn read(
        &self,
        input: &mut Input,
        mut visit: impl FnMut(Place, &Row<'_>) -> Result<(), String>,
    ) -> Result<bool, String> {
        let Self::Csv { dialect, names } = self else {
            json::read_objects(input, |place, object| {
                let Fields(fields) = serde_json::from_str(object).map_err(|error| {
                    format!("a name is not Unicode: {}", json::describe_error(&error))
                })?;
                let row = fields.iter().map(|(name, json)| (&**name, Value::Json(json.get())));
                visit(place, &Vec::from_iter(row))
            })?;
            return Ok(true);
        };
        csv::read_records(input, *dialect, |place, cells| visit(place, &to_row(names, cells)?))
    }
}

fn to_row<'a>(
    names: &'a [String],
    cells: &'a [Cell<'a>],
) -> Result<Vec<(&'a str, Value<'a>)>, String> {
    let columns = names.iter().rposition(|name| !name.is_empty()).map_or(0, |last| last + 1);
    let is_empty = |cell: &Cell<'_>| cell.text.trim().is_empty();
    if cells.len() < columns || !cells.iter().skip(names.len()).all(is_empty) {
        return Err(format!(
            "the row has {} instead of {columns}. Check its separators and quotes",
            format_count(cells.len() as u64, "cell")
        ));
    }
    if columns > 1 && cells.iter().zip(names).all(|(cell, name)| cell.text == **name) {
        return Err("the row repeats the header. Remove it".to_owned());
    }
    let mut row = Vec::with_capacity(columns);
    for (position, (name, cell)) in names.iter().zip(cells).enumerate() {
        // pandas and R number their rows in a first column without a name.
        let is_row_number = || position == 0 && cell.text.parse::<u64>().is_ok();
        if !name.is_empty() {
            row.push((name.as_str(), Value::Cell(cell)));
        } else if !is_empty(cell) && !is_row_number() {
            return Err(format!(
                "column {} has the value {}, but no name. Name it in the header, or remove it",
                position + 1,
                quote(&cell.text)
            ));
        }
    }
    Ok(row)
}
