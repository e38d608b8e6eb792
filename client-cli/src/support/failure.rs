//! Command failures and the hints shown for them.

use std::fmt::Display;
use std::io;
use std::path::Path;

use hearth_client::error::{Code, Error, Outcome, Problem};
use hearthdb_model::terminal::shell_flag;

use super::text::format_size;

/// Exit code when a lock was not acquired or was lost: `EX_TEMPFAIL` in `sysexits.h`.
pub(crate) const EXIT_LOCK_UNAVAILABLE: u8 = 75;

/// The reason a command failed.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// The cluster rejected the request or did not respond.
    #[error(transparent)]
    Client(#[from] Error),
    /// The same, for a call of the typed store.
    #[error(transparent)]
    Store(#[from] hearthdb_store::Error),
    /// The output could not be written.
    #[error("cannot write the output: {0}")]
    Output(#[from] io::Error),
    /// A required key does not exist.
    #[error("key {0:?} not found")]
    KeyNotFound(String),
    /// A key that must be absent already exists.
    #[error(
        "key {key:?} already exists{}",
        revision.map_or_default(|revision| format!(" (revision {revision})"))
    )]
    KeyExists {
        /// The key.
        key: String,
        /// The key's current revision, if the server reported it.
        revision: Option<u64>,
    },
    /// A binary value that is unsafe to print to a terminal.
    #[error("cannot print a binary value ({}) to a terminal", format_size(*bytes))]
    BinaryValue {
        /// Size of the value, in bytes.
        bytes: u64,
    },
    /// A revision that the command needs has been compacted. The message includes the remedy.
    #[error("{0}")]
    Compacted(String),
    /// A general failure, with its message.
    #[error("{0}")]
    Failed(String),
    /// The arguments are invalid.
    #[error("{0}")]
    Usage(String),
    /// The lock is held by another session.
    #[error("lock '{0}' is held by another session. Retry later, or raise --wait")]
    LockTaken(String),
    /// The lock was lost while the command ran, or the session was lost before the lock was
    /// acquired.
    #[error("{0}")]
    LockLost(String),
    /// A child command exited with this status and has printed its own error.
    #[error("the command exited with status {0}")]
    Exit(u8),
    /// Like [`Failure::Failed`], but the output already describes the failure.
    #[error("failed")]
    Reported,
}

impl Failure {
    /// Returns the failure to apply `action`, such as `read`, to `path`.
    pub(crate) fn file(action: &str, path: &Path, error: impl Display) -> Self {
        Self::Failed(format!("cannot {action} {}: {error}", path.display()))
    }

    /// Returns a suggested remedy, if there is one.
    pub(crate) fn hint(&self) -> Option<String> {
        let hint = match self {
            // With TLS, each reason already explains the problem: a TLS error or a failed
            // connection.
            Self::Client(Error::Unreachable { tried })
                if tried.iter().any(|tried| tried.endpoint.is_tls()) =>
            {
                return None;
            }
            Self::Client(Error::Unreachable { .. }) => {
                "start a cluster with `hearthd dev` or your application's `dev`, or specify its \
                 nodes with --endpoints"
            }
            Self::Client(Error::OutcomeUnknown { idempotency_key: Some(key), .. }) => {
                return Some(format!(
                    "retry with {} to apply the write exactly once",
                    shell_flag("--idempotency-key", &key.to_string())
                ));
            }
            Self::Client(Error::OutcomeUnknown { idempotency_key: None, .. }) => {
                UNKNOWN_OUTCOME_HINT
            }
            Self::Client(Error::Compacted { .. }) => COMPACTED_HINT,
            Self::Client(Error::Api(problem)) => return problem_hint(problem),
            Self::Client(Error::Protocol { .. }) => {
                "check that the endpoint is a Hearth node of the same version"
            }
            Self::Usage(_) | Self::Client(Error::Usage(_) | Error::Tls { .. }) => "see --help",
            Self::BinaryValue { .. } => {
                "write it to a file with --out-file FILE, or show it with escapes with --out-file -"
            }
            Self::Store(error) if error.outcome() == Outcome::Unknown => UNKNOWN_OUTCOME_HINT,
            Self::Store(error) if error.code() == Code::Unauthenticated => CREDENTIALS_HINT,
            Self::Client(_)
            | Self::Store(_)
            | Self::Output(_)
            | Self::KeyNotFound(_)
            | Self::KeyExists { .. }
            | Self::Compacted(_)
            | Self::Failed(_)
            | Self::LockTaken(_)
            | Self::LockLost(_)
            | Self::Exit(_)
            | Self::Reported => return None,
        };
        Some(hint.to_owned())
    }

    /// Returns a stable, machine-readable error code. Uses the server's code if there is one.
    pub(crate) fn code(&self) -> &str {
        match self {
            Self::Client(Error::Api(problem)) if !problem.code.is_empty() => &problem.code,
            Self::Client(Error::Api(_) | Error::Protocol { .. }) => "unexpected_answer",
            Self::Client(Error::Unreachable { .. }) => "unreachable",
            Self::Client(Error::OutcomeUnknown { .. }) => Code::OutcomeUnknown.as_str(),
            Self::Client(Error::Compacted { .. }) | Self::Compacted(_) => Code::Compacted.as_str(),
            Self::Client(Error::Usage(_) | Error::Tls { .. }) | Self::Usage(_) => "usage",
            Self::Store(error) => error.code().as_str(),
            Self::KeyNotFound(_) => Code::KeyNotFound.as_str(),
            Self::KeyExists { .. } => Code::PreconditionFailed.as_str(),
            Self::BinaryValue { .. } => "not_text",
            Self::Output(_) => "output",
            Self::LockTaken(_) => Code::LockTaken.as_str(),
            Self::LockLost(_) => Code::LockLost.as_str(),
            Self::Client(_) | Self::Failed(_) | Self::Exit(_) | Self::Reported => "failed",
        }
    }

    /// Returns whether the reader closed the output, as in `hearth … | head`.
    pub(crate) fn is_broken_pipe(&self) -> bool {
        matches!(self, Self::Output(error) if error.kind() == io::ErrorKind::BrokenPipe)
    }
}

const UNKNOWN_OUTCOME_HINT: &str = "the write may have been applied: check before retrying";

const OLD_NODE_HINT: &str = concat!(
    "this command needs newer nodes. Upgrade them to ",
    env!("CARGO_PKG_VERSION"),
    ", or name an upgraded one with --endpoints. `hearth status --wide` shows their versions"
);

const CREDENTIALS_HINT: &str = "pass --user NAME or --token-file FILE, or set HEARTH_USER or HEARTH_TOKEN. A generated token is in \
     the node's DATA_DIR/admin.token, and valid only there. `hearth token create` makes one for all nodes";

const COMPACTED_HINT: &str =
    "to list the current keys and then watch them without a gap, use --initial without --after";

fn problem_hint(problem: &Problem) -> Option<String> {
    if let Some(risk) = &problem.risk {
        return Some(format!("to accept this risk, retry with --force {risk}"));
    }
    let hint = match problem.status {
        _ if problem.is_unknown_request() => Some(OLD_NODE_HINT),
        401 => Some(CREDENTIALS_HINT),
        403 => Some("use a user or token with the required permission; see `hearth token create`"),
        412 if problem.has_code(Code::LockLost) => {
            Some("the lock in --fence or HEARTH_FENCE is no longer held: acquire it again")
        }
        412 => Some("the key has changed: read it again before writing"),
        _ if problem.outcome == Outcome::Unknown => Some(UNKNOWN_OUTCOME_HINT),
        // Waiting does not help, and the message names the remedy.
        _ if problem.has_code(Code::StateDamaged) || problem.has_code(Code::StorageFull) => None,
        // This node waits for an operator. The request is retryable only because another may serve.
        _ if problem.has_code(Code::NoLeader) && problem.detail.contains("run `hearth ") => None,
        _ if problem.retryable => Some("try again in a moment"),
        _ => None,
    };
    hint.map(str::to_owned)
}
