//! The store's file operations. They behave like those of [`std::fs`], which `raft/clippy.toml`
//! forbids, except that a path within a [`PinnedDir`] leads to that directory, even if another one
//! has taken its place. Every change fails from then on. They also [wait](shortage) while the process
//! has no free file descriptor.

#![allow(clippy::disallowed_methods, reason = "this module wraps them")]

mod pinned_dir;
mod shortage;

use std::fs::{self, File, OpenOptions, ReadDir};
use std::io;
use std::path::Path;

pub use self::pinned_dir::{DirGuard, PinnedDir};

/// Opens a file or directory for reading or syncing.
pub fn open(path: impl AsRef<Path>) -> io::Result<File> {
    inspect(path.as_ref(), |path| File::open(path))
}

pub fn read(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    inspect(path.as_ref(), |path| fs::read(path))
}

pub fn read_to_string(path: impl AsRef<Path>) -> io::Result<String> {
    inspect(path.as_ref(), |path| fs::read_to_string(path))
}

pub fn read_dir(path: impl AsRef<Path>) -> io::Result<ReadDir> {
    // The entries must have the caller's path, so the pinned one cannot be used.
    let entries = inspect(path.as_ref(), |_| fs::read_dir(&path))?;
    DirGuard::for_reading(path.as_ref()).check()?;
    Ok(entries)
}

/// Creates or truncates a file.
pub fn create(path: impl AsRef<Path>) -> io::Result<File> {
    change(path.as_ref(), |path| File::create(path))
}

/// Opens a file for writing.
pub fn open_with(path: impl AsRef<Path>, options: &OpenOptions) -> io::Result<File> {
    change(path.as_ref(), |path| options.open(path))
}

pub fn write(path: impl AsRef<Path>, contents: impl AsRef<[u8]>) -> io::Result<()> {
    change(path.as_ref(), |path| fs::write(path, &contents))
}

pub fn copy(from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<u64> {
    io::copy(&mut open(from)?, &mut create(to)?)
}

pub fn create_dir(path: impl AsRef<Path>) -> io::Result<()> {
    change(path.as_ref(), |path| fs::create_dir(path))
}

pub fn create_dir_all(path: impl AsRef<Path>) -> io::Result<()> {
    change(path.as_ref(), |path| fs::create_dir_all(path))
}

pub fn rename(from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<()> {
    let paths = [from.as_ref(), to.as_ref()];
    DirGuard::new(to.as_ref()).change(paths, |[from, to]| fs::rename(from, to))
}

pub fn hard_link(from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<()> {
    let paths = [from.as_ref(), to.as_ref()];
    DirGuard::new(to.as_ref()).change(paths, |[from, to]| fs::hard_link(from, to))
}

pub fn remove_file(path: impl AsRef<Path>) -> io::Result<()> {
    change(path.as_ref(), |path| fs::remove_file(path))
}

pub fn remove_dir_all(path: impl AsRef<Path>) -> io::Result<()> {
    // The entries go first, through the descriptor if `path` has one. A recursive removal by name
    // would descend into a file system that has just been mounted there.
    if !path.as_ref().is_symlink() {
        read_dir(&path)?.try_for_each(|entry| remove_if_exists(&entry?.path()))?;
        return change(path.as_ref(), |path| fs::remove_dir(path));
    }
    remove_file(path)
}

/// Removes a file, or a directory with its contents, unless it does not exist.
pub fn remove_if_exists(path: &Path) -> io::Result<()> {
    match if path.is_dir() { remove_dir_all(path) } else { remove_file(path) } {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Calls `operation` with the path by which it may change `path`. That path stays valid for as long
/// as the caller holds a [`DirGuard`]. The operation is repeated if it finds no descriptor.
pub fn change<T>(path: &Path, mut operation: impl FnMut(&Path) -> io::Result<T>) -> io::Result<T> {
    DirGuard::new(path).change([path], |[path]| operation(path))
}

fn inspect<T>(path: &Path, operation: impl FnMut(&Path) -> io::Result<T>) -> io::Result<T> {
    DirGuard::for_reading(path).inspect(path, operation)
}

#[cfg(test)]
mod tests;
