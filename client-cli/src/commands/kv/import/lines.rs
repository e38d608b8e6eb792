//! Reads the output of `hearth kv export`, or key lines without its first and last line.

use std::cell::Cell;
use std::fmt;
use std::io::{self, Read};

use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};

use crate::commands::kv::format::format_key_count;
use crate::data::export_format::{Entry, Line};

/// Passes each key to `on_entry`, with its line number. Fails if the input is an incomplete export.
pub(super) fn read(
    input: impl Read,
    mut on_entry: impl FnMut(u64, Entry) -> Result<(), String>,
) -> Result<(), String> {
    let (mut has_begun, mut has_ended, mut keys) = (false, false, 0);
    let mut on_line = |number, mut line: Line| {
        if has_ended {
            return Err("data follows `end_export`. Import each export separately".to_owned());
        }
        let markers = (line.begin_export.take(), line.end_export.take());
        match (markers, line == Line::default()) {
            ((None, None), _) => {
                keys += 1;
                return on_entry(number, line.into_entry()?);
            }
            ((Some(_), None), true) if !has_begun && keys == 0 => has_begun = true,
            ((None, Some(end)), true) if has_begun && end.keys == keys => has_ended = true,
            ((None, Some(end)), true) if has_begun => {
                return Err(format!(
                    "the export had {}, but the input has {keys}. If you edited it, remove \
                     its first and last line",
                    format_key_count(end.keys)
                ));
            }
            _ => {
                return Err("`begin_export` must be alone on the first line, and `end_export` \
                    on the last. Import each export whole and separately"
                    .to_owned());
            }
        }
        Ok(())
    };
    let line_number = Cell::new(1);
    let mut parser = serde_json::Deserializer::from_reader(LineCounter(input, &line_number));
    while parser.end().is_err() {
        let number = line_number.get();
        let visitor = LineVisitor(|line| on_line(number, line));
        parser.deserialize_map(visitor).map_err(|error| describe(&error))?;
    }
    if has_begun && !has_ended {
        return Err(format!(
            "the export is incomplete: it ends after {}, without `end_export`. Export it again",
            format_key_count(keys)
        ));
    }
    Ok(())
}

/// Tracks the line of the parser, which does not buffer, and reports its position only in errors.
struct LineCounter<'a, R>(R, &'a Cell<u64>);

impl<R: Read> Read for LineCounter<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let bytes = self.0.read(buffer)?;
        for byte in &buffer[..bytes] {
            self.1.set(self.1.get() + u64::from(*byte == b'\n'));
        }
        Ok(bytes)
    }
}

/// Passes a line to a callback from within the parser, which adds the position to its error.
struct LineVisitor<F>(F);

impl<'de, F: FnOnce(Line) -> Result<(), String>> Visitor<'de> for LineVisitor<F> {
    type Value = ();

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<(), A::Error> {
        self.0(Line::deserialize(MapAccessDeserializer::new(map))?).map_err(A::Error::custom)
    }
}

/// Formats a parser error with the position first, and adds a remedy to the parser's own messages.
fn describe(error: &serde_json::Error) -> String {
    let (line, column, text) = (error.line(), error.column(), error.to_string());
    let Some(reason) = text.strip_suffix(&format!(" at line {line} column {column}")) else {
        return text;
    };
    let remedy = if error.is_eof() {
        ". The input is truncated: export it again"
    } else if reason.starts_with("unknown field") || reason.starts_with("missing field") {
        ". Pass the whole, unchanged output of `hearth kv export`, or lines with `key` and either \
         `text` or `value_base64`"
    } else if error.is_syntax() {
        ". The input is not valid JSON: pass the output of `hearth kv export`"
    } else {
        ""
    };
    format!("line {line}, column {column}: {reason}{remedy}")
}
