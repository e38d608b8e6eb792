//! Reports how a command ended: an error line and a hint on stderr, and the exit code. With
//! `-o json`, the error is a single line of JSON.

use std::io::{self, Write};
use std::process::ExitCode;

use hearth_client::error::{Code, Error, Outcome};
use hearthdb_model::terminal::escape_lines;
use serde::Serialize;

use crate::commands::Cli;
use crate::support::failure::{EXIT_LOCK_UNAVAILABLE, Failure};
use crate::support::output::{Format, RED, redact};

/// Exit code when the key does not exist.
const EXIT_KEY_NOT_FOUND: u8 = 3;
/// Exit code when a write may or may not have been applied.
const EXIT_OUTCOME_UNKNOWN: u8 = 4;
/// Exit code when the requested revision, or the next event of a watch, has been compacted.
const EXIT_COMPACTED: u8 = 5;
/// Exit code when the requested revision does not exist yet.
const EXIT_FUTURE_REVISION: u8 = 6;

/// Turns the result of a command into an error message and an exit code.
#[derive(Debug, Clone, Copy, Default)]
pub struct ExitReport {
    format: Format,
    /// Whether the command is a write. Only a write can have an unknown outcome.
    is_write: bool,
}

/// JSON output for a failure.
#[derive(Serialize)]
struct ErrorOutput<'a> {
    code: &'a str,
    message: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    hint: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    outcome: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    idempotency_key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    status: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    request_id: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    retryable: Option<bool>,
}

impl ExitReport {
    /// Creates the report settings for a command line.
    pub fn new(cli: &Cli) -> Self {
        Self { format: cli.output, is_write: cli.command.is_write() }
    }

    /// Prints the failure, if any, to stderr and returns the exit code.
    pub fn report(self, result: Result<(), Failure>) -> ExitCode {
        let Err(failure) = result else {
            return ExitCode::SUCCESS;
        };
        if failure.is_broken_pipe() {
            return ExitCode::SUCCESS;
        }
        print_error(&self.format_failure(&failure));
        self.exit_code_for(&failure).into()
    }

    /// Formats a failure for stderr. The text is empty if the failure has already been described.
    pub(crate) fn format_failure(self, failure: &Failure) -> String {
        match self.format {
            _ if matches!(failure, Failure::Reported | Failure::Exit(_)) => String::new(),
            Format::Json => self.format_json(failure),
            Format::Table => format_error(&redact(&failure.to_string()), failure.hint().as_deref()),
        }
    }

    pub(crate) fn exit_code_for(self, failure: &Failure) -> u8 {
        match failure {
            Failure::Usage(_) | Failure::Client(Error::Usage(_) | Error::Tls { .. }) => 2,
            Failure::KeyNotFound(_) => EXIT_KEY_NOT_FOUND,
            Failure::LockTaken(_) | Failure::LockLost(_) => EXIT_LOCK_UNAVAILABLE,
            Failure::Exit(status) => *status,
            _ if failure.code() == Code::Compacted.as_str() => EXIT_COMPACTED,
            _ if failure.code() == Code::FutureRevision.as_str() => EXIT_FUTURE_REVISION,
            _ if self.outcome(failure) == Some(Outcome::Unknown) => EXIT_OUTCOME_UNKNOWN,
            _ => 1,
        }
    }

    /// Returns the outcome of a failed write, or `None` if it does not apply.
    fn outcome(self, failure: &Failure) -> Option<Outcome> {
        match failure {
            Failure::Client(error) if self.is_write => Some(error.outcome()),
            Failure::Store(error) if self.is_write => Some(error.outcome()),
            Failure::KeyNotFound(_) | Failure::KeyExists { .. } if self.is_write => {
                Some(Outcome::NotApplied)
            }
            _ => None,
        }
    }

    fn format_json(self, failure: &Failure) -> String {
        let problem = match failure {
            Failure::Client(Error::Api(problem) | Error::Compacted { problem, .. }) => {
                Some(problem)
            }
            _ => None,
        };
        let key = match failure {
            Failure::Client(Error::OutcomeUnknown { idempotency_key, .. }) => {
                idempotency_key.as_ref()
            }
            _ => None,
        };
        let output = ErrorOutput {
            code: failure.code(),
            message: redact(&failure.to_string()),
            hint: failure.hint(),
            outcome: self.outcome(failure).map(|outcome| match outcome {
                Outcome::NotApplied => "not_applied",
                Outcome::Unknown => "unknown",
            }),
            idempotency_key: key.map(ToString::to_string),
            status: problem.map(|problem| problem.status),
            request_id: problem
                .map(|problem| problem.request_id.as_str())
                .filter(|id| !id.is_empty()),
            retryable: problem.map(|problem| problem.retryable),
        };
        // Serializing strings and numbers cannot fail.
        serde_json::to_string(&output).unwrap_or_default() + "\n"
    }
}

fn print_error(text: &str) {
    let mut stderr = io::stderr().lock();
    let text = escape_lines(text);
    let text = match text.strip_prefix(ERROR_PREFIX) {
        Some(rest) => format!("{}{rest}", RED.for_stderr().apply_to(ERROR_PREFIX)),
        None => text,
    };
    // If stderr is closed, there is nowhere to report the error.
    let _ = stderr.write_all(text.as_bytes());
}

const ERROR_PREFIX: &str = "hearth:";

/// Formats an error and its hint. Text from a server or the user stays on one line.
fn format_error(error: &str, hint: Option<&str>) -> String {
    let error = error.replace(['\n', '\r', '\t'], " ");
    match hint {
        Some(hint) => format!("{ERROR_PREFIX} {error}\n  hint: {hint}\n"),
        None => format!("{ERROR_PREFIX} {error}\n"),
    }
}

#[cfg(test)]
mod tests {
    use super::{Error, ExitReport, Failure, Format};

    /// The number of attempts depends on timing, so a transcript cannot show this failure.
    #[test]
    fn unknown_outcome_of_write_names_its_idempotency_key() {
        let failure = Failure::Client(Error::OutcomeUnknown {
            endpoint: "a:1".parse().unwrap(),
            reason: "the request timed out".into(),
            idempotency_key: Some("k1".parse().unwrap()),
        });
        let report = |is_write| ExitReport { format: Format::Json, is_write };
        let expected = r#"{"code":"outcome_unknown","message":"the outcome is unknown: the request was sent to a:1, then the request timed out","hint":"retry with --idempotency-key k1 to apply the write exactly once","outcome":"unknown","idempotency_key":"k1"}"#;
        assert_eq!(report(true).format_failure(&failure), format!("{expected}\n"));
        assert_eq!(report(true).exit_code_for(&failure), 4);
        assert_eq!(report(false).exit_code_for(&failure), 1);
    }

    #[test]
    fn escapes_control_characters_in_keys() {
        let text = ExitReport::default().format_failure(&Failure::KeyNotFound("a\u{1b}".into()));
        assert_eq!(text, "hearth: key \"a\\u{1b}\" not found\n");
    }
}
