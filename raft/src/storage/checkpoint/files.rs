//! Error helpers and cleanup for checkpoint files.

use std::path::{Path, PathBuf};
use std::{fs, io};

pub(crate) fn missing_file_error(path: &Path) -> io::Error {
    corrupt_file_error(path, "the file is missing")
}

pub(crate) fn corrupt_file_error(path: &Path, reason: impl std::fmt::Display) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!("{}: {reason}", path.display()),
    )
}

/// Adds `path` to `error`, unless the message already contains it. The error kind distinguishes
/// disk failures from corruption, and a truncated file counts as corruption.
pub(crate) fn with_path(path: &Path, error: io::Error) -> io::Error {
    let kind = match error.kind() {
        io::ErrorKind::UnexpectedEof => io::ErrorKind::InvalidData,
        kind => kind,
    };
    let (text, path) = (error.to_string(), path.display().to_string());
    if text.contains(&path) {
        error
    } else {
        io::Error::new(kind, format!("{path}: {text}"))
    }
}

/// Guard that removes a file or directory on drop.
#[derive(Debug)]
pub(crate) struct RemoveOnDrop(Option<PathBuf>);

impl RemoveOnDrop {
    pub(crate) fn new(path: PathBuf) -> Self {
        Self(Some(path))
    }

    pub(crate) fn path(&self) -> &Path {
        self.0.as_deref().unwrap_or(Path::new(""))
    }

    /// Disarms the guard, so that the file or directory is not removed.
    pub(crate) fn persist(mut self) {
        self.0 = None;
    }
}

impl Drop for RemoveOnDrop {
    fn drop(&mut self) {
        let Some(path) = &self.0 else { return };
        let removed = if path.is_dir() {
            fs::remove_dir_all(path)
        } else {
            fs::remove_file(path)
        };
        if let Err(error) = removed
            && error.kind() != io::ErrorKind::NotFound
        {
            // The next startup removes it.
            tracing::warn!(
                %error,
                path = %path.display(),
                "failed to remove obsolete checkpoint data"
            );
        }
    }
}
