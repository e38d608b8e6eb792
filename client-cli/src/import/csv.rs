//! Splits CSV into records and cells, as in RFC 4180, with any of four separators.
//!
//! The crate `csv` does not serve here. It does not tell whether a cell had quotes, which is what
//! distinguishes empty text from null, and it merges cells or rows at a stray quote.

use std::borrow::Cow;

use super::input::Input;
use super::report::Place;

const SEPARATORS: [char; 4] = [',', ';', '\t', '|'];
const MALFORMED: &str =
    "the quotes are malformed. Enclose the whole cell in quotes, and double each quote in it";

/// The text of a cell, without its quotes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Cell<'a> {
    pub(crate) text: Cow<'a, str>,
    pub(crate) is_quoted: bool,
}

impl Cell<'_> {
    /// Returns whether the cell has nothing but spaces, and no quotes.
    pub(crate) fn is_blank(&self) -> bool {
        !self.is_quoted && self.text.trim().is_empty()
    }
}

/// The way in which a file separates its cells.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Dialect {
    pub(crate) separator: char,
    /// Whether the spaces around a cell are not part of it, as in `1, Ann`.
    pub(crate) is_padded: bool,
}

impl Dialect {
    /// Returns each dialect in which `record` is well-formed, with the cells that it then has.
    pub(crate) fn candidates(
        record: &str,
    ) -> impl DoubleEndedIterator<Item = (Self, Vec<Cell<'_>>)> {
        SEPARATORS.into_iter().filter_map(move |separator| {
            let cells = Self { separator, is_padded: true }.split(record).ok()?;
            let exact = Self { separator, is_padded: false }.split(record);
            Some((Self { separator, is_padded: exact.as_ref() != Ok(&cells) }, cells))
        })
    }

    /// Returns the cells of a record without its line end.
    pub(crate) fn split(self, record: &str) -> Result<Vec<Cell<'_>>, &'static str> {
        let is_padding = |character| self.is_padded && character == ' ';
        let mut cells = Vec::with_capacity(16);
        let mut rest = record;
        loop {
            let (cell, after) = match rest.trim_start_matches(is_padding).strip_prefix('"') {
                Some(quoted) => split_quoted(quoted).ok_or(MALFORMED)?,
                None => {
                    let end = rest.find([self.separator, '"']).unwrap_or(rest.len());
                    let text = rest[..end].trim_matches(is_padding).into();
                    (Cell { text, is_quoted: false }, &rest[end..])
                }
            };
            cells.push(cell);
            rest = match after.trim_start_matches(is_padding) {
                "" => return Ok(cells),
                after => after.strip_prefix(self.separator).ok_or(MALFORMED)?,
            };
        }
    }
}

/// Splits the text after an opening quote into its cell, and what follows the closing quote.
fn split_quoted(text: &str) -> Option<(Cell<'_>, &str)> {
    let first_quote = text.find('"')?;
    let mut end = first_quote;
    while text[end + 1..].starts_with('"') {
        end += 2 + text[end + 2..].find('"')?;
    }
    let inner = &text[..end];
    let inner = if end == first_quote { inner.into() } else { inner.replace("\"\"", "\"").into() };
    Some((Cell { text: inner, is_quoted: true }, &text[end + 1..]))
}

/// Returns the first record of `text`, and its length with the CR or LF that ends it. The last record
/// of a file needs neither. CRLF ends a record and an empty one.
fn first_record(text: &str, is_at_end: bool) -> Option<(&str, usize)> {
    let mut is_quoted = false;
    let end = text.bytes().position(|byte| {
        is_quoted ^= byte == b'"';
        !is_quoted && matches!(byte, b'\r' | b'\n')
    });
    let last = (is_at_end && !text.is_empty()).then_some((text, text.len()));
    end.map(|end| (&text[..end], end + 1)).or(last)
}

/// Returns the records that have been read, but not parsed, with the offsets of their ends. It omits
/// those that have only separators.
pub(crate) fn preview(input: &Input) -> impl Iterator<Item = (&str, usize)> {
    let mut offset = 0;
    let records = std::iter::from_fn(move || {
        let (record, bytes) = first_record(&input.rest()[offset..], input.is_at_end())?;
        offset += bytes;
        Some((record, offset))
    });
    records.filter(|(record, _)| !record.trim().chars().all(|it| SEPARATORS.contains(&it)))
}

/// Passes the cells of each record that is not blank to `visit`, and reports its errors. Returns
/// whether the last of those had a line end.
pub(crate) fn read_records(
    input: &mut Input,
    dialect: Dialect,
    mut visit: impl FnMut(Place, &[Cell<'_>]) -> Result<(), String>,
) -> Result<bool, String> {
    let mut has_line_end = true;
    loop {
        let Some((record, bytes)) = first_record(input.rest(), input.is_at_end()) else {
            if input.is_at_end() {
                return Ok(has_line_end);
            }
            input.extend()?;
            continue;
        };
        let place = Place::Line(input.line());
        let outcome = match dialect.split(record) {
            Ok(cells) if cells.iter().all(Cell::is_blank) => Ok(()),
            Ok(cells) => {
                has_line_end = bytes > record.len();
                check_escapes(dialect, &cells).and_then(|()| visit(place, &cells))
            }
            Err(reason) => Err(reason.to_owned()),
        };
        input.advance(bytes);
        input.report.check(place, outcome);
    }
}

/// The text format of PostgreSQL and MySQL has tabs too, but escapes instead of quotes.
fn check_escapes(dialect: Dialect, cells: &[Cell<'_>]) -> Result<(), String> {
    let unquoted = cells.iter().filter(|cell| dialect.separator == '\t' && !cell.is_quoted);
    let mut escapes = unquoted.flat_map(|cell| cell.text.split('\\').skip(1));
    match escapes.any(|after| after.is_empty() || after.starts_with(['n', 'r', 't'])) {
        true => {
            Err("a backslash may begin an escape, as in the text format of COPY. Export CSV, or \
            put the cell in quotes"
                .to_owned())
        }
        false => Ok(()),
    }
}
