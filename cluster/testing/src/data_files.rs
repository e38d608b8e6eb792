//! Inspects and copies the files in a node's data directory.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Start of the name of every value file.
pub const VALUE_FILE_PREFIX: &str = "values-";
/// Unit of a file's allocated blocks, in bytes. See stat(2).
const BLOCK_BYTES: u64 = 512;

/// Lists the files under `directory` recursively. Files that a running node deletes during the scan
/// are omitted.
///
/// # Errors
/// A directory or file exists but cannot be inspected.
pub fn list_files(directory: &Path) -> io::Result<BTreeMap<PathBuf, Metadata>> {
    let (mut files, mut directories) = (BTreeMap::new(), vec![directory.to_owned()]);
    while let Some(directory) = directories.pop() {
        let entries = match fs::read_dir(&directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            entries => entries?,
        };
        for entry in entries {
            let path = entry?.path();
            match fs::metadata(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
                Ok(metadata) if metadata.is_dir() => directories.push(path),
                Ok(metadata) => _ = files.insert(path, metadata),
            }
        }
    }
    Ok(files)
}

/// Returns the disk usage of the files under `directory`, in bytes.
///
/// # Errors
/// See [`list_files`].
pub fn disk_bytes(directory: &Path) -> io::Result<u64> {
    let files = list_files(directory)?;
    Ok(files.values().map(|file| file.blocks() * BLOCK_BYTES).sum())
}

/// Returns the value files under `directory` with their lengths in bytes, oldest first.
///
/// # Errors
/// See [`list_files`].
pub fn value_files(directory: &Path) -> io::Result<BTreeMap<PathBuf, u64>> {
    let is_value_file = |path: &Path| {
        path.file_name()
            .is_some_and(|name| name.to_string_lossy().starts_with(VALUE_FILE_PREFIX))
    };
    Ok(list_files(directory)?
        .into_iter()
        .filter(|(path, _)| is_value_file(path))
        .map(|(path, metadata)| (path, metadata.len()))
        .collect())
}

/// Returns the directory in which the node in `data_dir` collects the files of a snapshot. It
/// exists from the start of a transfer until the snapshot is installed.
#[must_use]
pub fn incoming_directory(data_dir: &Path) -> PathBuf {
    data_dir.join("state/incoming")
}

/// Copies the directory `from` to the new directory `to`, recursively.
///
/// # Errors
/// `to` exists, or a file cannot be copied.
pub fn copy_directory(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir(to)?;
    fs::set_permissions(to, fs::metadata(from)?.permissions())?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        match entry.file_type()?.is_dir() {
            true => copy_directory(&entry.path(), &to.join(entry.file_name()))?,
            false => drop(fs::copy(entry.path(), to.join(entry.file_name()))?),
        }
    }
    Ok(())
}
