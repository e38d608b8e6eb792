//! Confirmation prompts for irreversible actions.

use std::io::{self, BufRead, IsTerminal, Write};

use hearthdb_model::terminal::escape_lines;

use super::failure::Failure;

/// Returns [`Failure::Usage`] if stdin is not a terminal. `reason` says why a terminal is required.
pub(crate) fn require_terminal(reason: &str) -> Result<(), Failure> {
    if io::stdin().is_terminal() {
        return Ok(());
    }
    Err(Failure::Usage(format!("{reason}, but stdin is not a terminal: pass --yes")))
}

/// Prompts on stderr and fails unless the user confirms. Returns [`Failure::Usage`] if stdin is not
/// a terminal.
pub(crate) fn confirm(question: &str) -> Result<(), Failure> {
    let stdin = io::stdin();
    if !stdin.is_terminal() {
        return Err(Failure::Usage(format!(
            "{question} Cannot ask for confirmation because stdin is not a terminal: pass --yes"
        )));
    }
    let mut stderr = io::stderr().lock();
    write!(stderr, "{} [y/N] ", escape_lines(question))?;
    stderr.flush()?;
    let mut answer = String::new();
    stdin.lock().read_line(&mut answer)?;
    if is_yes(&answer) {
        Ok(())
    } else {
        Err(Failure::Failed("aborted: no changes were made".to_owned()))
    }
}

fn is_yes(answer: &str) -> bool {
    ["y", "yes"].contains(&answer.trim().to_ascii_lowercase().as_str())
}

#[cfg(test)]
mod tests {
    use super::is_yes;

    #[test]
    fn accepts_only_y_or_yes() {
        for (answer, expected) in
            [("y\n", true), ("YES\n", true), ("\n", false), ("", false), ("yep", false)]
        {
            assert_eq!(is_yes(answer), expected, "{answer:?}");
        }
    }
}
