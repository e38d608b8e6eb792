//! A text file that a parser reads through a window, so that its memory depends on the largest row.

use std::fs::File;
use std::io::{self, BufRead, Read};
use std::path::Path;

use hearthdb_api::text::file::TextReader;

use super::report::Report;
use crate::support::failure::Failure;
use crate::support::output::Output;
use crate::support::progress::custom_bar;

/// Maximum size of one row in the file. Fits the largest value with every byte escaped.
const ROW_BYTES_MAX: usize = 10 << 20;
/// Minimum number of bytes by which the window is extended.
const STEP_BYTES: usize = 64 << 10;

/// A file to import.
pub(crate) struct Input {
    reader: TextReader<Box<dyn Read>>,
    window: String,
    /// The length of the part of `window` that has been parsed.
    parsed_bytes: usize,
    line: u64,
    is_at_end: bool,
    pub(crate) report: Report,
}

impl Input {
    /// Opens the file `path`, or stdin for `-`, passes it to `parse`, and prints its report. The failure
    /// names the file, and says that nothing was written.
    pub(crate) fn parse<T>(
        path: &Path,
        output: &mut Output<'_>,
        parse: impl FnOnce(&mut Self) -> Result<T, String>,
    ) -> Result<T, Failure> {
        let is_stdin = path == Path::new("-");
        let name = if is_stdin { "stdin".to_owned() } else { path.display().to_string() };
        let failure = |reason| Failure::Failed(format!("nothing was imported: {name}: {reason}"));
        let source = if is_stdin { Ok(stdin_with_bar()) } else { open_with_bar(path) };
        let source = source.map_err(|error| error.to_string());
        Self::parse_reader(source.map_err(failure)?, output, parse).map_err(failure)
    }

    pub(crate) fn parse_reader<T>(
        source: Box<dyn Read>,
        output: &mut Output<'_>,
        parse: impl FnOnce(&mut Self) -> Result<T, String>,
    ) -> Result<T, String> {
        let mut input = Self {
            reader: TextReader::new(source),
            window: String::new(),
            parsed_bytes: 0,
            line: 1,
            is_at_end: false,
            report: Report::default(),
        };
        input.extend()?;
        // An export that fails at once leaves an empty file.
        if input.is_at_end && input.rest().trim().is_empty() {
            return Err("the input is empty. Check that the export succeeded".to_owned());
        }
        let parsed = parse(&mut input);
        let report = std::mem::take(&mut input.report);
        // This erases the bar.
        drop(input);
        match (report.print(output), parsed) {
            (Err(refused), Err(fatal)) => {
                output.note(&refused);
                Err(fatal)
            }
            (printed, parsed) => printed.and(parsed),
        }
    }

    /// Returns the text that has been read, but not parsed.
    pub(crate) fn rest(&self) -> &str {
        &self.window[self.parsed_bytes..]
    }

    /// Returns whether [`Input::rest`] reaches the end of the file.
    pub(crate) fn is_at_end(&self) -> bool {
        self.is_at_end
    }

    /// Returns the number of the line on which [`Input::rest`] begins.
    pub(crate) fn line(&self) -> u64 {
        self.line
    }

    /// Marks the first `bytes` of [`Input::rest`] as parsed.
    pub(crate) fn advance(&mut self, bytes: usize) {
        let (parsed, rest) = self.rest().split_at(bytes);
        let ends_with_lone_return = parsed.ends_with('\r') && rest.starts_with(|it| it != '\n');
        let lines = parsed.matches('\n').count() + usize::from(ends_with_lone_return);
        self.line += lines as u64;
        self.parsed_bytes += bytes;
    }

    /// Makes [`Input::rest`] longer, unless the file has ended. Doubling it keeps a parser linear that
    /// starts its row again.
    pub(crate) fn extend(&mut self) -> Result<(), String> {
        self.window.drain(..std::mem::take(&mut self.parsed_bytes));
        let bytes = self.window.len();
        if bytes > ROW_BYTES_MAX {
            return Err(format!(
                "line {}: the row exceeds the maximum of {ROW_BYTES_MAX} bytes. Check that its quotes \
                 are closed",
                self.line
            ));
        }
        let wanted_bytes = (2 * bytes).min(ROW_BYTES_MAX) + STEP_BYTES;
        while self.window.len() < wanted_bytes && !self.is_at_end {
            let piece = self.reader.fill_buf().map_err(|error| error.to_string())?;
            // The decoder never ends a piece within a character.
            self.window += str::from_utf8(piece).map_err(|error| error.to_string())?;
            let piece_bytes = piece.len();
            self.is_at_end = piece_bytes == 0;
            self.reader.consume(piece_bytes);
        }
        Ok(())
    }
}

fn stdin_with_bar() -> Box<dyn Read> {
    Box::new(custom_bar(None, "{spinner} {bytes} read").wrap_read(io::stdin()))
}

fn open_with_bar(path: &Path) -> io::Result<Box<dyn Read>> {
    let file = File::open(path)?;
    let bar = custom_bar(Some(file.metadata()?.len()), "{bar:30} {bytes} read, {eta} left");
    Ok(Box::new(bar.wrap_read(file)))
}
