//! Why a command fails, and what can be done about it.

use std::io;

use super::text::size;
use crate::error::{Error, LOCK_TAKEN, Outcome, Problem};

/// Exit code when a lock was not acquired or was lost: `EX_TEMPFAIL` in `sysexits.h`.
pub(super) const EXIT_NO_LOCK: u8 = 75;

/// Why a command did not do what it was asked to.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// The cluster refused, or did not answer.
    #[error(transparent)]
    Client(#[from] Error),
    /// The result could not be written.
    #[error("the result could not be written: {0}")]
    Output(#[from] io::Error),
    /// There is no key of this name, and there has to be.
    #[error("there is no key {0:?}")]
    NoKey(String),
    /// There is a key of this name, and there must be none.
    #[error("there is already a key {key:?}{}", revision.map(|at| format!(" (revision {at})")).unwrap_or_default())]
    KeyExists {
        /// The key.
        key: String,
        /// The revision that it has, if the server said so.
        revision: Option<u64>,
    },
    /// A value that a terminal might act on.
    #[error("the value is no text ({}), and not shown on a terminal", size(*bytes))]
    NotText {
        /// How long it is.
        bytes: u64,
    },
    /// The command got its answer, and the answer is no.
    #[error("{0}")]
    Failed(String),
    /// The arguments do not fit together.
    #[error("{0}")]
    Usage(String),
    /// Others have the lock that a command was to run with.
    #[error("lock '{0}' is held by another session. Retry later, or raise --wait")]
    LockTaken(String),
    /// The lock with which a command ran is lost, or its session was before there was a lock.
    #[error("{0}")]
    LockLost(String),
    /// A command that was run has ended like this, and has said why.
    #[error("the command ended with status {0}")]
    Exit(u8),
    /// As [`Failure::Failed`], where the output already says all.
    #[error("failed")]
    Reported,
}

impl Failure {
    /// What the user can do about it.
    pub(super) fn hint(&self) -> Option<String> {
        let hint = match self {
            // Each says by itself what to do: what TLS lacks, or that nobody is there.
            Self::Client(Error::Unreachable { tried })
                if tried.iter().any(|tried| tried.endpoint.is_tls()) =>
            {
                return None;
            }
            Self::Client(Error::Unreachable { .. }) => {
                "start a cluster with `hearthd dev`, or name its nodes with --endpoints"
            }
            Self::Client(Error::OutcomeUnknown { idempotency_key: Some(key), .. }) => {
                return Some(format!(
                    "repeat it with --idempotency-key {key}, and it is applied once in all"
                ));
            }
            Self::Client(Error::OutcomeUnknown { idempotency_key: None, .. }) => UNKNOWN,
            Self::Client(Error::Compacted { .. }) => COMPACTED,
            Self::Client(Error::Api(problem)) => return problem.hint(),
            Self::Client(Error::Protocol { .. }) => "is this a Hearth node, and of the same version?",
            Self::Usage(_) | Self::Client(Error::Usage(_)) => "see --help",
            Self::NotText { .. } => {
                "write it to a file with --out-file FILE, or to the terminal with --out-file -"
            }
            Self::Output(_)
            | Self::NoKey(_)
            | Self::KeyExists { .. }
            | Self::Failed(_)
            | Self::LockTaken(_)
            | Self::LockLost(_)
            | Self::Exit(_)
            | Self::Reported => return None,
        };
        Some(hint.to_owned())
    }

    /// A stable word for what happened, on which programs can rely: the server's where it has one.
    pub(super) fn code(&self) -> &str {
        match self {
            Self::Client(Error::Api(problem)) if !problem.code.is_empty() => &problem.code,
            Self::Client(Error::Api(_) | Error::Protocol { .. }) => "unexpected_answer",
            Self::Client(Error::Unreachable { .. }) => "unreachable",
            Self::Client(Error::OutcomeUnknown { .. }) => "outcome_unknown",
            Self::Client(Error::Compacted { .. }) => "compacted",
            Self::Client(Error::Usage(_)) | Self::Usage(_) => "usage",
            Self::NoKey(_) => "key_not_found",
            Self::KeyExists { .. } => "precondition_failed",
            Self::NotText { .. } => "not_text",
            Self::Output(_) => "output",
            Self::LockTaken(_) => LOCK_TAKEN,
            Self::LockLost(_) => "lock_lost",
            Self::Failed(_) | Self::Exit(_) | Self::Reported => "failed",
        }
    }

    /// Nobody reads the output any more: `hearth … | head`.
    pub(super) fn is_broken_pipe(&self) -> bool {
        matches!(self, Self::Output(error) if error.kind() == io::ErrorKind::BrokenPipe)
    }
}

const UNKNOWN: &str = "it may have been applied: look before doing it again";

const COMPACTED: &str = "list the keys, then watch without --after";

impl Problem {
    fn hint(&self) -> Option<String> {
        if let Some(risk) = &self.risk {
            return Some(format!("if that is meant, repeat it with --force {risk}"));
        }
        let hint = match self.status {
            401 => Some("name a file with a token by --token-file, or set HEARTH_TOKEN"),
            403 => Some("use a token that may do this: `hearth token create` makes them"),
            412 if self.code == "lock_lost" => {
                Some("the lock in --fence or HEARTH_FENCE is no longer held: acquire it again")
            }
            412 => Some("it changed meanwhile: read it again before writing"),
            _ if self.outcome == Outcome::Unknown => Some(UNKNOWN),
            _ if self.retryable => Some("try again in a moment"),
            _ => None,
        };
        hint.map(str::to_owned)
    }
}
