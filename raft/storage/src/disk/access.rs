//! Directory permission checks, and restriction of a directory to its owner.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use rustix::fs::{Access, access};
use rustix::io::Errno;

/// Checks that this process can write to or create the directory `path`, without changing anything.
///
/// # Errors
/// Returns the error that the file system would report.
pub fn check_writable(path: &Path) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let existing = path.ancestors().find(|path| path.exists()).unwrap_or(&path);
    if existing.exists() && !existing.is_dir() {
        return Err(Errno::NOTDIR.into());
    }
    Ok(access(existing, Access::WRITE_OK | Access::EXEC_OK)?)
}

/// Removes group and other permissions from the directory `path`, and logs the change. If that is
/// not permitted, only logs a warning, because a volume intended for this node may be owned by
/// another user.
///
/// # Errors
/// Fails if the directory's metadata cannot be read.
pub fn restrict_to_owner(path: &Path) -> io::Result<()> {
    let mode = fs::metadata(path)?.permissions().mode() & 0o7777;
    if mode & 0o077 == 0 {
        return Ok(());
    }
    let dir = path.display();
    match fs::set_permissions(path, Permissions::from_mode(mode & !0o077)) {
        Ok(()) => tracing::info!("{dir} had mode {mode:o}; restricted access to its owner"),
        Err(error) => {
            tracing::warn!(
                %error,
                "{dir} has mode {mode:o}; other users may be able to read its contents"
            )
        }
    }
    Ok(())
}
