//! Reads rows of a name and an age, as PostgreSQL's `COPY … TO … CSV` writes them.

use std::collections::BTreeMap;
use std::io::{self, BufRead, Read};

use csv::{ReaderBuilder, StringRecord};
use hearth_client::limits::NAME_BYTES_MAX;

use crate::commands::age::put::parse_age;
use crate::support::import::{Input, quote};

const COLUMNS: [&str; 2] = ["name", "age"];

/// The ages of each name, in input order.
pub(super) type AgeLists = BTreeMap<String, Vec<u8>>;

/// The position within a field.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Quoting {
    FieldStart,
    Unquoted,
    Quoted,
    /// After a quote that either closes the field or is the first of an escaped pair.
    AfterQuote,
}

impl Quoting {
    /// Returns the position after `byte`, or `None` if RFC 4180 does not allow it here.
    fn after(self, byte: u8) -> Option<Self> {
        match (self, byte) {
            (Self::Quoted, b'"') => Some(Self::AfterQuote),
            (Self::Quoted, _) | (Self::FieldStart | Self::AfterQuote, b'"') => Some(Self::Quoted),
            (_, b',' | b'\r' | b'\n') => Some(Self::FieldStart),
            (Self::Unquoted, b'"') | (Self::AfterQuote, _) => None,
            _ => Some(Self::Unquoted),
        }
    }
}

/// Fails at malformed quoting, which the `csv` crate accepts by merging fields or rows. Returns all
/// bytes before the error first, so that it is reported for the right row.
struct StrictQuotes<R>(R, Quoting);

impl<R: BufRead> Read for StrictQuotes<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Self(source, quoting) = self;
        let available = source.fill_buf()?;
        let mut bytes = 0;
        for (target, byte) in buffer.iter_mut().zip(available) {
            let Some(next) = quoting.after(*byte) else {
                break;
            };
            (*target, *quoting) = (*byte, next);
            bytes += 1;
        }
        let is_valid_end = available.is_empty() && *quoting != Quoting::Quoted;
        if bytes == 0 && !buffer.is_empty() && !is_valid_end {
            return Err(io::Error::other(
                "malformed quoting. Enclose the whole field in quotes, and double each quote in it",
            ));
        }
        source.consume(bytes);
        Ok(bytes)
    }
}

/// Reads all of `input`. The error describes the first problem and its row, counting from 1.
pub(super) fn read(input: Input) -> Result<AgeLists, String> {
    let reader = ReaderBuilder::new()
        .has_headers(false)
        .flexible(true)
        .from_reader(StrictQuotes(input.reader, Quoting::FieldStart));
    let mut lists = AgeLists::new();
    for (row, record) in (1_u64..).zip(reader.into_records()) {
        input.position.end_entry();
        let record = record.map_err(|error| match error.kind() {
            csv::ErrorKind::Utf8 { .. } => {
                format!("row {row}: invalid UTF-8. Export with ENCODING 'UTF8'")
            }
            _ => format!("row {row}: {error}"),
        })?;
        // This row cannot be data, because "age" is not a number.
        if row == 1 && record.iter().map(str::to_ascii_lowercase).eq(COLUMNS) {
            continue;
        }
        if row == 1 && input.has_byte_order_mark {
            return Err("the input starts with a byte order mark, which may be part of the first \
                name. Remove it, or export with the header name,age"
                .to_owned());
        }
        let (name, age) = parse_row(&record).map_err(|reason| format!("row {row}: {reason}"))?;
        lists.entry(name.to_owned()).or_default().push(age);
    }
    // The remainder of a truncated row can be valid, as in "Ada,3" from "Ada,36".
    if !input.position.is_at_line_start() {
        return Err(
            "the last row has no newline, so the input may be truncated. Export it again, \
            or add the newline"
                .to_owned(),
        );
    }
    Ok(lists)
}

/// The parser does not distinguish NULL from an empty string, but neither is a valid name or age.
fn parse_row(record: &StringRecord) -> Result<(&str, u8), String> {
    let (Some(name), Some(age), None) = (record.get(0), record.get(1), record.get(2)) else {
        return Err(format!(
            "expected 2 fields, found {}. Export the columns name and age as CSV",
            record.len()
        ));
    };
    if name.is_empty() || age.is_empty() {
        return Err("the name or the age is NULL or empty. Correct or exclude the row".to_owned());
    }
    if name.len() > NAME_BYTES_MAX {
        return Err(format!(
            "the name has {} bytes; the maximum is {NAME_BYTES_MAX}. Correct or exclude the row",
            name.len()
        ));
    }
    let age = parse_age(age).map_err(|expected| {
        format!(
            "invalid age {}: {expected}. Correct or exclude the row; a header must be name,age",
            quote(age)
        )
    })?;
    Ok((name, age))
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use super::*;

    /// The output of `COPY … TO STDOUT CSV HEADER` in PostgreSQL 18.6.
    const POSTGRES: &str = include_str!("postgres.csv");

    fn read_bytes(bytes: &[u8]) -> Result<AgeLists, String> {
        read(Input::new(Cursor::new(bytes.to_vec())).map_err(|error| error.to_string())?)
    }

    #[test]
    fn reads_postgres_output_with_or_without_header() {
        let expected = AgeLists::from([
            ("Ada".to_owned(), vec![36, 7, 36]),
            ("Lovelace, \"Ada\"".to_owned(), vec![0]),
            ("two\nlines".to_owned(), vec![150]),
            ("\\.".to_owned(), vec![1]),
            (" Zoë ".to_owned(), vec![2]),
            ("NULL".to_owned(), vec![3]),
            ("name".to_owned(), vec![4]),
        ]);
        let without_header = POSTGRES.strip_prefix("name,age\n").unwrap();
        for text in [POSTGRES, without_header, &format!("\u{feff}{POSTGRES}")] {
            assert_eq!(read_bytes(text.as_bytes()).unwrap(), expected, "{text}");
        }
    }
}
