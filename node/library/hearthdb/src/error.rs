//! The error of a node that cannot start or continue.

use std::error::Error;
use std::fmt;
use std::sync::Arc;

use axum::BoxError;
use hearthdb_raft::{BootstrapError, OpenError, RecoveryError};
use hearthdb_storage::disk::data_dir::DataDirError;

/// The reason why a node did not start, or has stopped.
///
/// It is displayed as one line for the operator, which includes the causes and the remedy.
/// [`Error::source`] has the cause itself, such as an `io::Error` or the error of a setup.
///
/// ```
/// use hearth::{App, Config, NodeErrorKind};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), hearth::BoxError> {
/// let config = Config::new().set("history.retension", "1h");
/// let error = App::new("shop", "1.0.0").start(config).await.unwrap_err();
/// assert_eq!(error.kind(), NodeErrorKind::Config);
/// assert_eq!(error.to_string(), "unknown key history.retension; did you mean history.retention?");
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct NodeError {
    kind: NodeErrorKind,
    error: Arc<anyhow::Error>,
}

/// The kind of a [`NodeError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum NodeErrorKind {
    /// A setting is unknown or invalid, or names an unusable certificate, secret or backup directory.
    Config,
    /// An address cannot be bound. The source is an `io::Error`.
    Bind,
    /// Another node has locked the data directory, and did not release it within ten seconds.
    DataDirInUse,
    /// The store cannot be opened or closed, or has stopped for any reason after it was opened.
    Store,
    /// The node was refused at its start: its peers or its data directory belong to another cluster,
    /// application or node.
    Membership,
    /// The application's setup failed, a declaration is invalid, or its routes or jobs conflict.
    Application,
    /// Anything else, such as a lack of threads. A later version may give it another kind.
    Other,
}

impl NodeError {
    /// Returns the kind of the error.
    pub fn kind(&self) -> NodeErrorKind {
        self.kind
    }

    /// Gives `error` a kind, unless it already has one.
    pub(crate) fn new(kind: NodeErrorKind, error: impl Into<anyhow::Error>) -> Self {
        error.into().downcast().unwrap_or_else(|error| Self { kind, error: Arc::new(error) })
    }

    pub(crate) fn other(error: impl Into<anyhow::Error>) -> Self {
        Self::new(NodeErrorKind::Other, error)
    }

    pub(crate) fn of_setup(cause: impl Into<BoxError>) -> Self {
        // Unlike anyhow's context, this lets a caller downcast the source to its own type.
        #[derive(Debug, thiserror::Error)]
        #[error("the setup failed")]
        struct SetupFailure(#[source] BoxError);

        match cause.into().downcast::<Self>() {
            // An index was refused, and the program may have no setup.
            Ok(error) => *error,
            Err(cause) => Self::new(NodeErrorKind::Application, SetupFailure(cause)),
        }
    }

    pub(crate) fn of_open(error: anyhow::Error) -> Self {
        let kind = match (error.downcast_ref(), error.downcast_ref()) {
            (Some(error), _) | (_, Some(RecoveryError::Open(error))) => open_kind(error),
            (_, Some(RecoveryError::DataDir(error))) => data_dir_kind(error),
            (_, Some(RecoveryError::Rejected { .. })) => NodeErrorKind::Membership,
            _ => NodeErrorKind::Store,
        };
        Self::new(kind, error)
    }
}

fn open_kind(error: &OpenError) -> NodeErrorKind {
    match error {
        OpenError::DataDir(error) | OpenError::Bootstrap(BootstrapError::DataDir(error)) => {
            data_dir_kind(error)
        }
        OpenError::Bootstrap(
            BootstrapError::InvalidMemberList(_) | BootstrapError::NotConfigured,
        )
        | OpenError::InvalidTimeouts(_) => NodeErrorKind::Config,
        OpenError::Bootstrap(_)
        | OpenError::ClusterMismatch { .. }
        | OpenError::ApplicationMismatch { .. }
        | OpenError::Superseded { .. }
        | OpenError::RefusedCopy { .. }
        | OpenError::DuplicateNode { .. } => NodeErrorKind::Membership,
        _ => NodeErrorKind::Store,
    }
}

fn data_dir_kind(error: &DataDirError) -> NodeErrorKind {
    match error {
        DataDirError::InUse { .. } => NodeErrorKind::DataDirInUse,
        DataDirError::NameMismatch { .. } => NodeErrorKind::Membership,
        _ => NodeErrorKind::Store,
    }
}

impl fmt::Display for NodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format_error_chain(&self.error))
    }
}

impl fmt::Debug for NodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // This is what `unwrap` and `main` print, and the message may have a line for each row.
        write!(f, "{:?}: {self}", self.kind)
    }
}

impl Error for NodeError {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.error.source()
    }
}

/// Formats the error and its causes on one line, skipping a cause that the message already has.
pub(crate) fn format_error_chain(error: &anyhow::Error) -> String {
    let mut line = error.to_string();
    for cause in error.chain().skip(1).map(ToString::to_string) {
        let is_quoted = line.ends_with(&cause) || line.ends_with(&format!("({cause})"));
        if !is_quoted && !line.contains(&format!(": {cause}")) {
            line.push_str(": ");
            line.push_str(&cause);
        }
    }
    line
}
