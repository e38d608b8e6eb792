//! Prints rows whose columns are known only at run time.

use std::borrow::Cow;

use super::csv;
use super::rows::{Cell, make_unique, push_json_object};
use crate::support::failure::Failure;
use crate::support::output::{Format, Output, StreamingTable};

/// Number of rows that are aligned together. Later columns can only become wider.
const ALIGNED_ROWS: usize = 1000;
/// A longer cell shifts the rest of its line, instead of widening its column.
const WIDTH_MAX: usize = 60;

/// The format of rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Layout {
    /// Aligned columns below a header.
    Table,
    /// CSV with a header, for a spreadsheet.
    Csv,
    /// One object on each line, without the absent cells.
    Json,
}

impl From<Format> for Layout {
    fn from(format: Format) -> Self {
        match format {
            Format::Table => Self::Table,
            Format::Json => Self::Json,
        }
    }
}

/// Writes one result. Nothing is printed before its first row or its end.
pub(crate) struct Printer {
    layout: Layout,
    names: Vec<String>,
    is_header_written: bool,
    /// The rows of a table that are not written yet.
    pending: Vec<Vec<String>>,
    table: StreamingTable,
}

impl Printer {
    pub(crate) fn new(layout: Layout, mut names: Vec<String>) -> Self {
        if layout != Layout::Table {
            make_unique(&mut names, str::to_owned);
        }
        let mut table = StreamingTable::new(&names);
        table.width_max = WIDTH_MAX;
        // Until a column has something other than numbers and nulls.
        table.is_right_aligned.fill(true);
        Self { layout, names, is_header_written: false, pending: Vec::new(), table }
    }

    pub(crate) fn row(
        &mut self,
        cells: &[Cell<'_>],
        output: &mut Output<'_>,
    ) -> Result<(), Failure> {
        match self.layout {
            Layout::Table => {
                self.add_pending(cells);
                if self.pending.len() == ALIGNED_ROWS { self.flush(output) } else { Ok(()) }
            }
            Layout::Csv => {
                self.flush(output)?;
                output.line(&csv::spreadsheet_row(cells))
            }
            Layout::Json => {
                let mut line = String::new();
                let names = self.names.iter().map(String::as_str);
                push_json_object(&mut line, names.zip(cells.iter().map(Cow::Borrowed)));
                output.line(&line)
            }
        }
    }

    /// Writes the header and the pending rows. Call it after the last row.
    pub(crate) fn flush(&mut self, output: &mut Output<'_>) -> Result<(), Failure> {
        let is_header_due = !std::mem::replace(&mut self.is_header_written, true);
        match self.layout {
            Layout::Table => self.table.write(std::mem::take(&mut self.pending), output),
            Layout::Csv if is_header_due => {
                let names = Vec::from_iter(self.names.iter().map(|name| Cell::Text(name.into())));
                output.line(&csv::spreadsheet_row(&names))
            }
            Layout::Csv | Layout::Json => Ok(()),
        }
    }

    fn add_pending(&mut self, cells: &[Cell<'_>]) {
        for (is_right_aligned, cell) in self.table.is_right_aligned.iter_mut().zip(cells) {
            *is_right_aligned &= matches!(cell, Cell::Number(_) | Cell::Null | Cell::Absent);
        }
        self.pending.push(cells.iter().map(to_display).collect());
    }
}

/// Prints one row, with a line for each of its columns.
pub(crate) fn print_record(
    names: &[String],
    cells: &[Cell<'_>],
    output: &mut Output<'_>,
) -> Result<(), Failure> {
    let mut table = StreamingTable::without_header(2);
    table.width_max = WIDTH_MAX;
    let lines = names.iter().zip(cells).map(|(name, cell)| [name.clone(), to_display(cell)]);
    table.write(lines.collect(), output)
}

/// Returns a cell for a person.
fn to_display(cell: &Cell<'_>) -> String {
    let placeholder = if *cell == Cell::Absent { "(none)" } else { "NULL" };
    cell.to_text().unwrap_or(placeholder.into()).into_owned()
}
