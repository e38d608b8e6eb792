//! The errors of an input, of which only the first are printed.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::support::output::Output;
use crate::support::text::format_count;

const SHOWN_ERRORS_MAX: u64 = 20;

/// The position of a row in its file, from 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Place {
    /// The line on which it begins.
    Line(u64),
    /// Its position in a JSON array, which is often one line.
    Element(u64),
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Line(number) => write!(f, "line {number}"),
            Self::Element(number) => write!(f, "element {number}"),
        }
    }
}

/// Collects messages while a bar is drawn.
#[derive(Debug, Default)]
pub(crate) struct Report {
    lines: Vec<String>,
    errors: u64,
}

impl Report {
    pub(crate) fn note(&mut self, text: String) {
        self.lines.push(text);
    }

    /// Records the outcome of one row.
    pub(crate) fn check(&mut self, place: Place, outcome: Result<(), String>) {
        let Err(reason) = outcome else { return };
        self.errors += 1;
        if self.errors <= SHOWN_ERRORS_MAX {
            self.lines.push(format!("{place}: {reason}"));
        }
    }

    /// Prints the messages. Fails with the number of errors, if there were any.
    pub(crate) fn print(self, output: &mut Output<'_>) -> Result<(), String> {
        self.lines.iter().for_each(|line| output.note(line));
        let rows = format_count(self.errors, "row");
        match self.errors {
            0 => Ok(()),
            1..=SHOWN_ERRORS_MAX => Err(format!("{rows} refused")),
            _ => Err(format!("{rows} refused, of which the first {SHOWN_ERRORS_MAX} are shown")),
        }
    }
}
