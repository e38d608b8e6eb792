//! Command output on stdout, as human-readable tables or as JSON.

use std::io::{self, BufWriter, IsTerminal, Write};

use console::{Alignment, Style, measure_text_width, pad_str};
use hearthdb_model::terminal::{escape_line, escape_lines};
use serde::Serialize;

use super::failure::Failure;

/// Output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub enum Format {
    /// Human-readable tables and text.
    #[default]
    Table,
    /// JSON: a single value on one line, or one line per key or change.
    Json,
}

/// The styles of text: without colour, and for success, a warning and a failure.
pub(crate) const PLAIN: Style = Style::new();
pub(crate) const GREEN: Style = Style::new().green();
pub(crate) const YELLOW: Style = Style::new().yellow();
pub(crate) const RED: Style = Style::new().red();

/// The destination of command output. Buffered, so [`Output::flush`] must be called at the end.
pub struct Output<'a> {
    /// The requested format.
    pub format: Format,
    /// Whether the output is a terminal. If so, a missing final newline is added and control
    /// characters are never printed.
    is_terminal: bool,
    /// Whether colours are enabled.
    pub(crate) coloured: bool,
    sink: Box<dyn Write + 'a>,
    /// Destination of diagnostic messages, which are not part of the result.
    notes: Box<dyn Write + 'a>,
}

/// A table that is written incrementally, with columns that only ever grow. Implemented by hand
/// because table libraries need all rows in advance.
pub struct StreamingTable {
    /// `None` once it is written.
    header: Option<Vec<String>>,
    /// The width of each visible column, in the cells of a terminal.
    widths: Vec<usize>,
    /// A longer cell shifts the rest of its line, instead of widening its column.
    pub(crate) width_max: usize,
    /// Whether each column is aligned to the right.
    pub(crate) is_right_aligned: Vec<bool>,
}

impl Output<'_> {
    /// Creates an output that writes to stdout.
    pub fn to_stdout(format: Format) -> Output<'static> {
        let stdout = io::stdout();
        Output {
            is_terminal: stdout.is_terminal(),
            coloured: console::colors_enabled(),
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
        let _ = writeln!(self.notes, "hearth: {}", escape_line(&redact(text)));
    }

    /// Writes one line of text or JSON. Control characters are escaped even in a pipe, which may
    /// end at a terminal.
    pub fn line(&mut self, text: &str) -> Result<(), Failure> {
        self.sink.write_all(escape_lines(text).as_bytes())?;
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

    /// Writes bytes as they are, except to a terminal, which gets control characters as escapes.
    pub fn bytes(&mut self, bytes: &[u8]) -> Result<(), Failure> {
        if self.is_terminal {
            let text = escape_lines(&String::from_utf8_lossy(bytes));
            return Ok(self.sink.write_all(text.as_bytes())?);
        }
        Ok(self.sink.write_all(bytes)?)
    }

    /// Writes a key on its own line. Control characters are escaped only on a terminal.
    pub fn write_key(&mut self, key: &str) -> Result<(), Failure> {
        if self.is_terminal {
            self.line(&escape_line(key))
        } else {
            self.bytes(format!("{key}\n").as_bytes())
        }
    }

    /// Writes one line that consists of `spans`, each in its style if colours are enabled. Escapes
    /// their control characters.
    pub(crate) fn styled_line(&mut self, spans: &[(Style, &str)]) -> Result<(), Failure> {
        for (style, text) in spans {
            let style = style.clone().force_styling(self.coloured);
            write!(self.sink, "{}", style.apply_to(escape_line(text)))?;
        }
        Ok(self.sink.write_all(b"\n")?)
    }

    /// Writes the line `HEADING: text`.
    pub(crate) fn alert(&mut self, style: Style, heading: &str, text: &str) -> Result<(), Failure> {
        self.styled_line(&[(style, &format!("{heading}: ")), (PLAIN, text)])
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

impl StreamingTable {
    /// Creates a table with these column names.
    pub fn new(header: impl IntoIterator<Item: ToString>) -> Self {
        let header = Vec::from_iter(header.into_iter().map(|name| name.to_string()));
        let table = Self::without_header(header.len());
        Self { header: Some(header), ..table }
    }

    /// Creates a table that has no line of column names.
    pub(crate) fn without_header(columns: usize) -> Self {
        Self {
            header: None,
            widths: vec![0; columns],
            width_max: usize::MAX,
            is_right_aligned: vec![false; columns],
        }
    }

    /// Sets minimum column widths, for rows that arrive one at a time.
    pub fn with_min_widths(self, widths: impl Into<Vec<usize>>) -> Self {
        Self { widths: widths.into(), ..self }
    }

    /// Hides the last column.
    pub fn hide_last(&mut self) {
        self.widths.pop();
    }

    /// Writes rows, preceded by the header on the first call. Columns are separated by two spaces.
    pub fn write(
        &mut self,
        rows: Vec<impl AsRef<[String]>>,
        output: &mut Output<'_>,
    ) -> Result<(), Failure> {
        let escape = |row: &[String]| Vec::from_iter(row.iter().map(|cell| escape_line(cell)));
        let mut lines = Vec::from_iter(self.header.take().as_deref().map(escape));
        lines.extend(rows.into_iter().map(|row| escape(row.as_ref())));
        for cells in &lines {
            for (width, cell) in self.widths.iter_mut().zip(cells) {
                *width = measure_text_width(cell).min(self.width_max).max(*width);
            }
        }
        lines.iter().try_for_each(|cells| output.line(&self.format_line(cells)))
    }

    fn format_line(&self, cells: &[String]) -> String {
        let mut line = String::new();
        for ((cell, width), is_right) in cells.iter().zip(&self.widths).zip(&self.is_right_aligned)
        {
            let alignment = if *is_right { Alignment::Right } else { Alignment::Left };
            line += &pad_str(cell, *width, alignment, None);
            line += "  ";
        }
        line.trim_end().to_owned()
    }
}

/// Returns whether `bytes` is UTF-8 text without control characters that a terminal would
/// interpret.
fn is_plain_text(bytes: &[u8]) -> bool {
    std::str::from_utf8(bytes).is_ok_and(|text| escape_lines(text) == text)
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
    use super::{Format, Output, RED, StreamingTable};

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
            (b"a\rb", None),
            ("a\u{202e}b".as_bytes(), None),
        ] {
            let text = printed(|output| {
                output.is_terminal = true;
                assert_eq!(output.value(bytes).is_ok(), expected.is_some(), "{bytes:?}");
            });
            assert_eq!(text, expected.unwrap_or_default());
        }
        let text = printed(|output| {
            output.alert(RED, "A", "b").unwrap();
            output.coloured = true;
            output.alert(RED, "A", "b").unwrap();
        });
        assert_eq!(text, "A: b\n\x1b[31mA: \x1b[0mb\n");
    }

    #[test]
    fn no_control_character_reaches_a_terminal_or_json() {
        let stored = "a\x1b\u{9b}\u{202e}";
        let escaped = r"a\u001b\u009b\u202e";
        let text = printed(|output| {
            output.json(&stored).unwrap();
            output.write_key(stored).unwrap();
            output.line(stored).unwrap();
            output.is_terminal = true;
            output.bytes(&[stored.as_bytes(), b"\x9b"].concat()).unwrap();
        });
        assert_eq!(text, format!("\"{escaped}\"\n{stored}\n{escaped}\n{escaped}\u{fffd}"));
    }

    #[test]
    fn columns_are_aligned_by_their_width_on_a_terminal() {
        let rows = ["日本語", "e\u{301}"].map(|name| [name.to_owned(), "1".to_owned()]);
        let text = printed(|output| output.table(["NAME", "N"], rows.into()).unwrap());
        assert_eq!(text, "NAME    N\n日本語  1\ne\u{301}       1\n");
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
            "A   KEY        VALUE\n1   long\\nkey  x\né2  k\n3   k          a\\u001bb\n4   k\n";
        assert_eq!(text, expected);
    }
}
