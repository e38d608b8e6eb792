//! Command output on stdout, as human-readable tables or as JSON.

use std::io::{self, BufWriter, IsTerminal, Write};

use indicatif::ProgressStyle;
use serde::Serialize;

use super::failure::Failure;
use super::text::escape_control_chars;

/// Output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub enum Format {
    /// Human-readable tables and text.
    #[default]
    Table,
    /// JSON: a single value on one line, or one line per key or change.
    Json,
}

/// An ANSI foreground colour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Colour {
    Red = 31,
    Green = 32,
    Yellow = 33,
    Blue = 34,
    Magenta = 35,
    Cyan = 36,
    BrightYellow = 93,
    BrightMagenta = 95,
    BrightCyan = 96,
}

/// The destination of command output. Buffered, so [`Output::flush`] must be called at the end.
pub struct Output<'a> {
    /// The requested format.
    pub format: Format,
    /// Whether the output is a terminal. If so, a missing final newline is added and control
    /// characters are never printed.
    is_terminal: bool,
    /// Whether colours are enabled.
    coloured: bool,
    sink: Box<dyn Write + 'a>,
    /// Destination of diagnostic messages, which are not part of the result.
    notes: Box<dyn Write + 'a>,
}

/// A table that is written incrementally, with columns that only ever grow. Implemented by hand
/// because table libraries need all rows in advance.
pub struct StreamingTable<const N: usize> {
    header: [&'static str; N],
    /// Column widths, in characters.
    widths: [usize; N],
    /// Number of visible columns.
    visible: usize,
    header_written: bool,
}

impl Output<'_> {
    /// Creates an output that writes to stdout.
    pub fn to_stdout(format: Format) -> Output<'static> {
        let stdout = io::stdout();
        Output {
            is_terminal: stdout.is_terminal(),
            coloured: colours_enabled(&stdout),
            ..Output::to_writers(format, BufWriter::new(stdout), io::stderr())
        }
    }

    /// Creates an output that writes results to `sink` and diagnostics to `notes`. Neither is
    /// treated as a terminal.
    pub fn to_writers<'a>(
        format: Format,
        sink: impl Write + 'a,
        notes: impl Write + 'a,
    ) -> Output<'a> {
        Output {
            format,
            is_terminal: false,
            coloured: false,
            sink: Box::new(sink),
            notes: Box::new(notes),
        }
    }

    /// Returns whether a person reads the results. Otherwise, a list must not stop at a default limit.
    pub(crate) fn is_terminal(&self) -> bool {
        self.is_terminal
    }

    /// Prints a diagnostic line to stderr. Call [`Output::flush`] first if earlier results must
    /// appear before it.
    pub fn note(&mut self, text: &str) {
        // If stderr is closed, there is nowhere to report the error.
        let _ = writeln!(self.notes, "hearth: {}", escape_control_chars(&redact(text)));
    }

    /// Writes one line of text.
    pub fn line(&mut self, text: &str) -> Result<(), Failure> {
        self.sink.write_all(text.as_bytes())?;
        Ok(self.sink.write_all(b"\n")?)
    }

    /// Writes a value as one line of JSON.
    pub fn json(&mut self, value: &impl Serialize) -> Result<(), Failure> {
        // serde_json wraps I/O errors in its own error type. Serialize first, so that a broken pipe
        // is still recognized.
        let text = serde_json::to_string(value).map_err(|error| {
            Failure::Failed(format!("cannot encode the result as JSON: {error}"))
        })?;
        self.line(&text)
    }

    /// Writes `value` as JSON or `text` as a line, depending on the format.
    pub fn json_or_line(&mut self, value: &impl Serialize, text: &str) -> Result<(), Failure> {
        match self.format {
            Format::Json => self.json(value),
            Format::Table => self.line(text),
        }
    }

    /// Writes a value verbatim. On a terminal, adds a missing final newline and rejects anything
    /// but plain text, which could contain escape sequences.
    pub fn value(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        if self.is_terminal && !is_plain_text(bytes) {
            return Err(Failure::BinaryValue { bytes: bytes.len() as u64 });
        }
        self.bytes(bytes)?;
        if self.is_terminal && !bytes.ends_with(b"\n") {
            self.bytes(b"\n")?;
        }
        Ok(())
    }

    /// Writes raw bytes, even to a terminal.
    pub fn bytes(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        Ok(self.sink.write_all(bytes)?)
    }

    /// Writes a key on its own line. Control characters are escaped only on a terminal.
    pub fn write_key(&mut self, key: &str) -> Result<(), Failure> {
        if self.is_terminal { self.line(&escape_control_chars(key)) } else { self.line(key) }
    }

    /// Returns `text` in the given colour, if colours are enabled.
    pub(crate) fn paint(&self, colour: Colour, text: &str) -> String {
        if self.coloured { colourize(colour, text) } else { text.to_owned() }
    }

    /// Writes a complete table. Cells are never wrapped, even if a line gets too long, so that
    /// addresses can be copied.
    pub fn table<const N: usize>(
        &mut self,
        header: [&'static str; N],
        rows: Vec<[String; N]>,
    ) -> Result<(), Failure> {
        StreamingTable::new(header).write(rows, self)
    }

    /// Flushes the output.
    pub fn flush(&mut self) -> Result<(), Failure> {
        Ok(self.sink.flush()?)
    }
}

impl<const N: usize> StreamingTable<N> {
    /// Creates a table whose columns are initially as wide as their headers.
    pub fn new(header: [&'static str; N]) -> Self {
        Self { header, widths: header.map(str::len), visible: N, header_written: false }
    }

    /// Sets minimum column widths, for rows that arrive one at a time.
    pub fn with_min_widths(mut self, widths: [usize; N]) -> Self {
        for (width, min_width) in self.widths.iter_mut().zip(widths) {
            *width = (*width).max(min_width);
        }
        self
    }

    /// Hides the last column.
    pub fn hide_last(&mut self) {
        self.visible = self.visible.saturating_sub(1);
    }

    /// Writes rows, preceded by the header on the first call. Columns are separated by two spaces.
    pub fn write(
        &mut self,
        rows: Vec<[String; N]>,
        output: &mut Output<'_>,
    ) -> Result<(), Failure> {
        let rows: Vec<_> =
            rows.into_iter().map(|row| row.map(|cell| escape_control_chars(&cell))).collect();
        for row in &rows {
            for (width, cell) in self.widths.iter_mut().zip(row) {
                *width = (*width).max(cell.chars().count());
            }
        }
        if !self.header_written {
            self.header_written = true;
            output.line(&self.format_line(self.header.iter().copied()))?;
        }
        rows.iter()
            .try_for_each(|row| output.line(&self.format_line(row.iter().map(String::as_str))))
    }

    fn format_line<'a>(&self, cells: impl Iterator<Item = &'a str>) -> String {
        let padded = cells
            .zip(self.widths)
            .take(self.visible)
            .map(|(cell, width)| format!("{cell:width$}  "));
        padded.collect::<String>().trim_end().to_owned()
    }
}

/// Returns whether to use colours: `stream` is a terminal that supports them, and `NO_COLOR` is not
/// set.
pub(crate) fn colours_enabled(stream: &impl IsTerminal) -> bool {
    let no_color = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    stream.is_terminal() && !no_color && std::env::var_os("TERM").is_none_or(|name| name != "dumb")
}

/// Returns the style of a progress bar.
pub(crate) fn progress_style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar())
}

pub(crate) fn colourize(colour: Colour, text: &str) -> String {
    format!("\x1b[{}m{text}\x1b[0m", colour as u8)
}

/// Returns whether `bytes` is UTF-8 text without control characters that a terminal would
/// interpret.
fn is_plain_text(bytes: &[u8]) -> bool {
    let is_plain = |c: char| !c.is_control() || matches!(c, '\n' | '\r' | '\t');
    std::str::from_utf8(bytes).is_ok_and(|text| text.chars().all(is_plain))
}

/// Returns `text` without tokens, private keys and the credentials in URLs.
pub(crate) fn redact(text: &str) -> String {
    if let Some((before, _)) = text.split_once("PRIVATE KEY-----") {
        return redact(before) + "PRIVATE KEY REDACTED";
    }
    let words = text.split_inclusive([' ', '\n', '"']).map(|word| {
        if let Some((scheme, rest)) = word.split_once("://")
            && let Some((credentials, host)) = rest.rsplit_once('@')
            && credentials.contains(':')
        {
            return format!("{scheme}://REDACTED@{host}");
        }
        word.to_owned()
    });
    hearth_client::tokens::redact(&words.collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::{Colour, Format, Output, StreamingTable};

    /// Returns what `write` prints.
    fn printed(write: impl FnOnce(&mut Output<'_>)) -> String {
        let mut written = Vec::new();
        write(&mut Output::to_writers(Format::Table, &mut written, std::io::sink()));
        String::from_utf8(written).unwrap()
    }

    #[test]
    fn terminal_accepts_only_plain_text_and_supports_colours() {
        for (bytes, expected) in [
            (&b"text"[..], Some("text\n")),
            ("é\t\n".as_bytes(), Some("é\t\n")),
            (b"\xff", None),
            (b"\x1b[2J", None),
            (b"a\0b", None),
        ] {
            let text = printed(|output| {
                output.is_terminal = true;
                assert_eq!(output.value(bytes).is_ok(), expected.is_some(), "{bytes:?}");
            });
            assert_eq!(text, expected.unwrap_or_default());
        }
        let mut output = Output::to_writers(Format::Table, std::io::sink(), std::io::sink());
        assert_eq!(output.paint(Colour::Red, "x"), "x");
        output.coloured = true;
        assert_eq!(output.paint(Colour::Red, "x"), "\x1b[31mx\x1b[0m");
    }

    #[test]
    fn columns_only_get_wider_and_leave_no_trailing_spaces() {
        let mut table = StreamingTable::new(["A", "KEY", "VALUE"]);
        let row = |cells: [&str; 3]| cells.map(str::to_owned);
        let text = printed(|output| {
            let first = vec![row(["1", "long\nkey", "x"]), row(["é2", "k", ""])];
            table.write(first, output).unwrap();
            table.write(vec![row(["3", "k", "a\x1bb"])], output).unwrap();
            table.hide_last();
            table.write(vec![row(["4", "k", "x"])], output).unwrap();
        });
        let expected =
            "A   KEY        VALUE\n1   long\\nkey  x\né2  k\n3   k          a�b\n4   k\n";
        assert_eq!(text, expected);
    }
}
