//! The CLI's CSV: RFC 4180, with LF at the end of a line.
//!
//! As PostgreSQL expects, only null is an empty field without quotes. All text has quotes, so that no
//! reader takes it for null, a number, or PostgreSQL's end marker `\.`. The crate csv cannot tell
//! null from empty text.

use std::borrow::Borrow;

use super::rows::Cell;

/// The first line of an export of ages.
pub(crate) const AGES_HEADER: &str = "name,age\n";
/// A spreadsheet computes a cell that begins with one of these, even in quotes.
const FORMULA_STARTS: [char; 8] = ['=', '+', '-', '@', '＝', '＋', '－', '＠'];

/// Appends the exact cells and a line end.
pub(crate) fn push_row<'a>(
    line: &mut String,
    cells: impl IntoIterator<Item = impl Borrow<Cell<'a>>>,
) {
    push_delimited(line, ',', cells);
}

/// Like [`push_row`], with any delimiter.
pub(crate) fn push_delimited<'a>(
    line: &mut String,
    delimiter: char,
    cells: impl IntoIterator<Item = impl Borrow<Cell<'a>>>,
) {
    for (position, cell) in cells.into_iter().enumerate() {
        if position > 0 {
            line.push(delimiter);
        }
        push_cell(line, cell.borrow());
    }
    line.push('\n');
}

/// Appends one cell, without a delimiter.
pub(crate) fn push_cell(line: &mut String, cell: &Cell<'_>) {
    match cell {
        Cell::Null | Cell::Absent => {}
        Cell::Boolean(value) => line.push_str(if *value { "true" } else { "false" }),
        Cell::Number(digits) => line.push_str(digits),
        Cell::Text(text) => push_quoted(line, text),
        Cell::Nested(_) | Cell::Blob(_) => push_quoted(line, &cell.to_text().unwrap_or_default()),
    }
}

fn push_quoted(line: &mut String, text: &str) {
    line.push('"');
    let mut start = 0;
    // Each quote ends one piece, and begins the next.
    for quote in memchr::memchr_iter(b'"', text.as_bytes()) {
        line.push_str(&text[start..=quote]);
        start = quote;
    }
    line.push_str(&text[start..]);
    line.push('"');
}

/// Returns a line for a spreadsheet, without its end. Text that could run as a formula gets a leading apostrophe.
pub(crate) fn spreadsheet_row(cells: &[Cell<'_>]) -> String {
    let harmless = cells.iter().map(|cell| match (cell, cell.to_text()) {
        (Cell::Text(_) | Cell::Nested(_), Some(text)) if may_be_formula(&text) => {
            Cell::Text(format!("'{text}").into())
        }
        _ => cell.clone(),
    });
    let mut line = String::new();
    push_row(&mut line, harmless);
    line.pop();
    line
}

/// Some programs first remove white space and control characters.
fn may_be_formula(text: &str) -> bool {
    let trimmed = text.trim_start_matches(|it: char| it.is_whitespace() || it.is_control());
    text.starts_with(['\t', '\r']) || trimmed.starts_with(FORMULA_STARTS)
}

/// Returns the line of an export of ages.
pub(crate) fn age_row(name: &str, age: u8) -> String {
    let mut line = String::new();
    push_row(&mut line, [Cell::Text(name.into()), Cell::Number(age.to_string().into())]);
    line
}
