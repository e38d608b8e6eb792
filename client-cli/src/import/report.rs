//! The errors of an input, of which only the first are printed.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::support::output::Output;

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
    notes: Vec<String>,
    first_errors: Vec<String>,
    errors: u64,
}

impl Report {
    pub(crate) fn note(&mut self, text: String) {
        self.notes.push(text);
    }

    /// Records the outcome of one row.
    pub(crate) fn check(&mut self, place: Place, outcome: Result<(), String>) {
        let Err(reason) = outcome else { return };
        self.errors += 1;
        if self.errors <= SHOWN_ERRORS_MAX {
            self.first_errors.push(format!("{place}: {reason}"));
        }
    }

    /// Prints the messages. Fails with the only error, or with their number.
    pub(crate) fn print(self, output: &mut Output<'_>) -> Result<(), String> {
        self.notes.iter().for_each(|note| output.note(note));
        let shown = match &self.first_errors[..] {
            [] => return Ok(()),
            [only] => return Err(only.clone()),
            _ if self.errors <= SHOWN_ERRORS_MAX => String::new(),
            _ => format!(", of which the first {SHOWN_ERRORS_MAX} are shown"),
        };
        self.first_errors.iter().for_each(|error| output.note(error));
        Err(format!("{} rows were refused{shown}", self.errors))
    }
}
