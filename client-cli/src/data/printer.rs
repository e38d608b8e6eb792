//! Prints rows whose columns are known only at run time.

use super::rows::{Cell, make_unique};
use crate::support::failure::Failure;
use crate::support::output::{Format, Output};
use crate::support::text::escape_control_chars;

/// Number of rows that are aligned together. Later columns can only become wider.
const ALIGNED_ROWS: usize = 1000;
/// A longer cell shifts the rest of its line, instead of widening its column.
pub(crate) const WIDTH_MAX: usize = 60;

/// The format of rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Layout {
    /// Aligned columns below a header.
    Table,
    /// RFC 4180 with a header. As PostgreSQL expects, only null is an empty field without quotes.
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
    widths: Vec<usize>,
    /// Whether each column has only numbers and nulls so far.
    is_numeric: Vec<bool>,
}

impl Printer {
    pub(crate) fn new(layout: Layout, mut names: Vec<String>) -> Self {
        if layout != Layout::Table {
            make_unique(&mut names);
        }
        let format_name = |name: &String| match layout {
            Layout::Table => escape_control_chars(name),
            Layout::Csv => quote_csv(name),
            Layout::Json => Cell::Text(name.into()).to_json(),
        };
        let names = Vec::from_iter(names.iter().map(format_name));
        Self {
            layout,
            is_header_written: false,
            pending: Vec::new(),
            widths: names.iter().map(|name| name.chars().count().min(WIDTH_MAX)).collect(),
            is_numeric: vec![true; names.len()],
            names,
        }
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
                output.line(&Vec::from_iter(cells.iter().map(to_csv)).join(","))
            }
            Layout::Json => {
                let members =
                    self.names.iter().zip(cells).filter(|(_, cell)| **cell != Cell::Absent);
                let members = members.map(|(name, cell)| format!("{name}:{}", cell.to_json()));
                output.line(&format!("{{{}}}", Vec::from_iter(members).join(",")))
            }
        }
    }

    /// Writes the header and the pending rows. Call it after the last row.
    pub(crate) fn flush(&mut self, output: &mut Output<'_>) -> Result<(), Failure> {
        if !std::mem::replace(&mut self.is_header_written, true) {
            match self.layout {
                Layout::Table => output.line(&self.align(&self.names))?,
                Layout::Csv => output.line(&self.names.join(","))?,
                Layout::Json => {}
            }
        }
        std::mem::take(&mut self.pending).iter().try_for_each(|row| output.line(&self.align(row)))
    }

    fn add_pending(&mut self, cells: &[Cell<'_>]) {
        let mut row = Vec::new();
        for (position, cell) in cells.iter().enumerate() {
            let text = to_display(cell);
            let width = text.chars().count().min(WIDTH_MAX);
            self.widths[position] = self.widths[position].max(width);
            self.is_numeric[position] &=
                matches!(cell, Cell::Number(_) | Cell::Null | Cell::Absent);
            row.push(text);
        }
        self.pending.push(row);
    }

    fn align(&self, row: &[String]) -> String {
        let mut line = String::new();
        for ((text, width), is_numeric) in row.iter().zip(&self.widths).zip(&self.is_numeric) {
            line +=
                &if *is_numeric { format!("{text:>width$}  ") } else { format!("{text:width$}  ") };
        }
        line.trim_end().to_owned()
    }
}

/// Returns a cell for a person, on one line.
pub(crate) fn to_display(cell: &Cell<'_>) -> String {
    let placeholder = if *cell == Cell::Absent { "(none)" } else { "NULL" };
    escape_control_chars(&cell.to_text().unwrap_or(placeholder.into()))
}

/// Quotes all text, so that no reader takes it for null, or for PostgreSQL's end marker `\.`.
fn to_csv(cell: &Cell<'_>) -> String {
    let text = cell.to_text().unwrap_or_default();
    match cell {
        Cell::Null | Cell::Absent | Cell::Boolean(_) | Cell::Number(_) => text.into_owned(),
        Cell::Text(_) | Cell::Nested(_) | Cell::Blob(_) => quote_csv(&text),
    }
}

fn quote_csv(text: &str) -> String {
    format!("\"{}\"", text.replace('"', "\"\""))
}
