//! Errors of stored data, which tell corruption from failures that may pass.
//!
//! Corruption makes a node salvage, repair or replace its files, so it must be reported on purpose:
//! `InvalidData` alone can also come from a peer or a library. openraft's storage traits return
//! `io::Error`, so a [`StorageError`] travels inside one. Add context only with [`with_path`] or
//! [`with_message`], which preserve it.

use std::fmt::Display;
use std::io;
use std::path::Path;

use rustix::io::Errno;

use crate::codec::CodecError;

#[derive(Debug, Clone, Default, thiserror::Error)]
#[error("{message}")]
struct StorageError {
    message: String,
    /// Whether data is missing or invalid, so that reading it again does not help.
    is_corruption: bool,
    /// Whether the data is intact, but a newer release wrote it.
    is_newer_version: bool,
    /// Whether the message names the file.
    has_path: bool,
    /// The error of the system call, if one failed.
    errno: Option<Errno>,
}

impl StorageError {
    fn of(error: &io::Error) -> Self {
        let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<Self>());
        inner.cloned().unwrap_or_else(|| Self {
            message: error.to_string(),
            errno: Errno::from_io_error(error),
            ..Self::default()
        })
    }

    /// `kind` applies unless the error is corruption.
    fn into_io_error(self, kind: io::ErrorKind) -> io::Error {
        io::Error::new(if self.is_corruption { io::ErrorKind::InvalidData } else { kind }, self)
    }
}

/// Returns the error for stored data that is missing or invalid.
pub fn corruption(reason: impl Display) -> io::Error {
    let error = StorageError {
        message: reason.to_string(),
        is_corruption: true,
        ..StorageError::default()
    };
    io::Error::new(io::ErrorKind::InvalidData, error)
}

/// Like [`corruption`], for the file at `path`.
pub fn corrupt_file(path: &Path, reason: impl Display) -> io::Error {
    with_path(path, &corruption(reason))
}

/// Returns whether `error` reports [`corruption`].
pub fn is_corruption(error: &io::Error) -> bool {
    StorageError::of(error).is_corruption
}

/// Returns the error for intact data that a newer release wrote. It is not [`corruption`], so nothing
/// repairs or replaces the data.
pub fn newer_version(reason: impl Display) -> io::Error {
    let error = StorageError {
        message: reason.to_string(),
        is_newer_version: true,
        ..StorageError::default()
    };
    io::Error::new(io::ErrorKind::Unsupported, error)
}

/// Returns whether `error` reports a [`newer_version`].
pub fn is_newer_version(error: &io::Error) -> bool {
    StorageError::of(error).is_newer_version
}

/// Returns whether the process or the system has no free file descriptor.
pub fn is_descriptor_shortage(error: &io::Error) -> bool {
    matches!(StorageError::of(error).errno, Some(Errno::MFILE | Errno::NFILE))
}

/// Returns whether reading failed because the input is corrupt, truncated or cannot be decoded.
pub fn is_malformed(error: &io::Error) -> bool {
    is_corruption(error)
        || error.kind() == io::ErrorKind::UnexpectedEof
        || error.get_ref().is_some_and(|inner| inner.is::<CodecError>())
}

/// Adds `path` to `error`, unless it already names a file. A [malformed](is_malformed) file counts
/// as corruption.
pub fn with_path(path: &Path, error: &io::Error) -> io::Error {
    let mut inner = StorageError::of(error);
    if !inner.has_path {
        inner.message = format!("{}: {}", path.display(), inner.message);
    }
    StorageError { is_corruption: is_malformed(error), has_path: true, ..inner }
        .into_io_error(error.kind())
}

/// Returns the same kind of error as `error`, with a `message` that includes it.
pub fn with_message(error: &io::Error, message: String) -> io::Error {
    StorageError { message, ..StorageError::of(error) }.into_io_error(error.kind())
}

#[test]
fn context_preserves_corruption_and_names_one_file() {
    let undecodable = CodecError::Empty { what: "row" };
    for (error, is_corrupt) in [
        (corruption("bad"), true),
        (undecodable.into(), true),
        (CodecError::NewerLevel { level: 99 }.into(), false),
        (io::ErrorKind::UnexpectedEof.into(), true),
        (io::ErrorKind::InvalidData.into(), false),
    ] {
        let inner = with_path(Path::new("base/db"), &error);
        let outer = with_path(Path::new("base"), &with_message(&inner, format!("{inner}!")));
        assert_eq!(outer.to_string(), format!("base/db: {error}!"));
        assert_eq!(is_corruption(&outer), is_corrupt, "{error}");
    }
}
