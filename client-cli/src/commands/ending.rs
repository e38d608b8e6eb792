//! How the end of a command is told: one line on stderr that says what happened, one that says what to do, and the
//! exit code. With `-o json`, one line of JSON.

use std::io::{self, Write};
use std::process::ExitCode;

use serde::Serialize;

use super::Cli;
use super::failure::{EXIT_NO_LOCK, Failure};
use super::output::{Colour, Format, painted, shows_colours};
use crate::error::{Error, Outcome};

/// The exit code when there is no such key.
const EXIT_NO_KEY: u8 = 3;
/// The exit code when a write may have been applied.
const EXIT_UNKNOWN: u8 = 4;

/// How the end of a command is told.
#[derive(Debug, Clone, Copy, Default)]
pub struct Ending {
    format: Format,
    /// Whether the command changes something: only then can its outcome be in question.
    is_write: bool,
}

/// A failure for programs.
#[derive(Default, Serialize)]
struct Shown<'a> {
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

impl Ending {
    /// For this command line.
    pub fn of(cli: &Cli) -> Self {
        Self { format: cli.output, is_write: cli.command.is_write() }
    }

    /// The exit code for how the command ended, after saying on stderr why it failed.
    pub fn exit_code(self, result: Result<(), Failure>) -> ExitCode {
        let Err(failure) = result else { return ExitCode::SUCCESS };
        if failure.is_broken_pipe() {
            return ExitCode::SUCCESS;
        }
        if !matches!(failure, Failure::Reported | Failure::Exit(_)) {
            complain(&self.text(&failure));
        }
        self.code(&failure).into()
    }

    /// What stderr gets.
    pub(super) fn text(self, failure: &Failure) -> String {
        match self.format {
            Format::Json => self.json(failure),
            Format::Table => message(&failure.to_string(), failure.hint().as_deref()),
        }
    }

    pub(super) fn code(self, failure: &Failure) -> u8 {
        match failure {
            Failure::Usage(_) | Failure::Client(Error::Usage(_)) => 2,
            Failure::NoKey(_) => EXIT_NO_KEY,
            Failure::LockTaken(_) | Failure::LockLost(_) => EXIT_NO_LOCK,
            Failure::Exit(status) => *status,
            _ if self.outcome(failure) == Some(Outcome::Unknown) => EXIT_UNKNOWN,
            _ => 1,
        }
    }

    /// What became of the write, if it is one.
    fn outcome(self, failure: &Failure) -> Option<Outcome> {
        match failure {
            Failure::Client(error) if self.is_write => Some(error.outcome()),
            Failure::NoKey(_) | Failure::KeyExists { .. } if self.is_write => Some(Outcome::NotApplied),
            _ => None,
        }
    }

    fn json(self, failure: &Failure) -> String {
        let problem = match failure {
            Failure::Client(Error::Api(problem) | Error::Compacted { problem, .. }) => Some(problem),
            _ => None,
        };
        let key = match failure {
            Failure::Client(Error::OutcomeUnknown { idempotency_key, .. }) => idempotency_key.as_ref(),
            _ => None,
        };
        let shown = Shown {
            code: failure.code(),
            message: failure.to_string(),
            hint: failure.hint(),
            outcome: self.outcome(failure).map(|outcome| match outcome {
                Outcome::NotApplied => "not_applied",
                Outcome::Unknown => "unknown",
            }),
            idempotency_key: key.map(ToString::to_string),
            status: problem.map(|problem| problem.status),
            request_id: problem.map(|problem| problem.request_id.as_str()).filter(|id| !id.is_empty()),
            retryable: problem.map(|problem| problem.retryable),
        };
        line_of_json(&shown)
    }
}

/// What is wrong with the command line, told as the failure of a command would be.
pub(super) fn wrong_usage(format: Format, what: &str, hint: &str) {
    match format {
        Format::Table => complain(&message(what, Some(hint))),
        Format::Json => {
            let (message, hint) = (what.to_owned(), Some(hint.to_owned()));
            complain(&line_of_json(&Shown { code: "usage", message, hint, ..Shown::default() }));
        }
    }
}

fn line_of_json(value: &impl Serialize) -> String {
    // Texts and numbers always serialise.
    serde_json::to_string(value).unwrap_or_default() + "\n"
}

fn complain(text: &str) {
    let mut stderr = io::stderr().lock();
    let text = match text.strip_prefix(NAME) {
        Some(rest) if shows_colours(&stderr) => painted(Colour::Red, NAME) + rest,
        _ => text.to_owned(),
    };
    // A closed stderr leaves nowhere to complain to.
    let _ = stderr.write_all(text.as_bytes());
}

const NAME: &str = "hearth:";

/// What stderr gets. Texts from a server or the user keep to their line and cannot steer the terminal.
fn message(what: &str, hint: Option<&str>) -> String {
    let what: String = what.chars().map(|c| if c.is_control() { ' ' } else { c }).collect();
    match hint {
        Some(hint) => format!("{NAME} {what}\n  hint: {hint}\n"),
        None => format!("{NAME} {what}\n"),
    }
}

#[cfg(test)]
mod tests {
    use super::{Ending, Failure, message};
    use crate::commands::output::Format;
    use crate::error::{Error, Outcome, Problem, Tried};

    fn problem(status: u16, code: &str, retryable: bool, outcome: Outcome) -> Failure {
        Failure::Client(Error::Api(Box::new(Problem {
            status,
            title: "Title".into(),
            detail: "two\nlines".into(),
            code: code.into(),
            retryable,
            outcome,
            request_id: "r7".into(),
            retry_after: None,
            current_revision: None,
            oldest_revision: None,
            risk: None,
        })))
    }

    #[test]
    fn each_failure_is_one_line_and_a_hint() {
        let endpoint = || "127.0.0.1:8080".parse().unwrap();
        for (failure, expected) in [
            (
                Failure::Client(Error::Unreachable {
                    tried: vec![
                        Tried { endpoint: endpoint(), reason: "connection refused".into() },
                        Tried {
                            endpoint: "[::1]:8081".parse().unwrap(),
                            reason: "no answer came in time".into(),
                        },
                    ],
                }),
                "hearth: no endpoint answered: 127.0.0.1:8080 (connection refused), [::1]:8081 (no answer came \
                 in time)\n  hint: start a cluster with `hearthd dev`, or name its nodes with --endpoints\n",
            ),
            (
                Failure::Client(Error::OutcomeUnknown {
                    endpoint: endpoint(),
                    reason: "no answer came in time".into(),
                    idempotency_key: None,
                }),
                "hearth: the outcome is unknown: the request was sent to 127.0.0.1:8080, then no answer came \
                 in time\n  hint: it may have been applied: look before doing it again\n",
            ),
            (
                Failure::Client(Error::OutcomeUnknown {
                    endpoint: endpoint(),
                    reason: "no answer came in time".into(),
                    idempotency_key: Some("k1".parse().unwrap()),
                }),
                "hearth: the outcome is unknown: the request was sent to 127.0.0.1:8080, then no answer came \
                 in time\n  hint: repeat it with --idempotency-key k1, and it is applied once in all\n",
            ),
            (
                problem(503, "no_leader", true, Outcome::NotApplied),
                "hearth: Title: two lines (status 503, no_leader, request r7)\n  hint: try again in a moment\n",
            ),
            (
                problem(401, "unauthorized", false, Outcome::NotApplied),
                "hearth: Title: two lines (status 401, unauthorized, request r7)\n  hint: name a file with a token by \
                 --token-file, or set HEARTH_TOKEN\n",
            ),
            (
                problem(413, "value_too_large", false, Outcome::NotApplied),
                "hearth: Title: two lines (status 413, value_too_large, request r7)\n",
            ),
            (Failure::Usage("no value".into()), "hearth: no value\n  hint: see --help\n"),
            (Failure::NoKey("a\u{1b}".into()), "hearth: there is no key \"a\\u{1b}\"\n"),
        ] {
            assert_eq!(message(&failure.to_string(), failure.hint().as_deref()), expected);
        }
    }

    #[test]
    fn programs_get_a_code_and_what_became_of_the_write() {
        let unknown = |idempotency_key| {
            let (endpoint, reason) = ("a:1".parse().unwrap(), "no answer came in time".into());
            Failure::Client(Error::OutcomeUnknown { endpoint, reason, idempotency_key })
        };
        let protocol = || {
            let (endpoint, reason) = ("a:1".parse().unwrap(), "no JSON".into());
            Failure::Client(Error::Protocol { endpoint, reason })
        };
        for (failure, is_write, code, expected) in [
            (
                unknown(Some("k1".parse().unwrap())),
                true,
                4,
                r#"{"code":"outcome_unknown","message":"the outcome is unknown: the request was sent to a:1, then no answer came in time","hint":"repeat it with --idempotency-key k1, and it is applied once in all","outcome":"unknown","idempotency_key":"k1"}"#,
            ),
            (
                problem(503, "no_leader", true, Outcome::NotApplied),
                true,
                1,
                r#"{"code":"no_leader","message":"Title: two\nlines (status 503, no_leader, request r7)","hint":"try again in a moment","outcome":"not_applied","status":503,"request_id":"r7","retryable":true}"#,
            ),
            (protocol(), true, 4, ""),
            (protocol(), false, 1, ""),
            (problem(502, "", false, Outcome::Unknown), false, 1, ""),
            (
                Failure::NoKey("k".into()),
                false,
                3,
                r#"{"code":"key_not_found","message":"there is no key \"k\""}"#,
            ),
            (
                Failure::KeyExists { key: "k".into(), revision: Some(6) },
                true,
                1,
                r#"{"code":"precondition_failed","message":"there is already a key \"k\" (revision 6)","outcome":"not_applied"}"#,
            ),
            (Failure::Usage("no".into()), true, 2, r#"{"code":"usage","message":"no","hint":"see --help"}"#),
        ] {
            let ending = Ending { format: Format::Json, is_write };
            assert_eq!(ending.code(&failure), code, "{failure:?}");
            let json = ending.json(&failure);
            assert!(expected.is_empty() || json == format!("{expected}\n"), "{json}");
        }
    }
}
