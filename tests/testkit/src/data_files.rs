//! Inspects and copies the files in a node's data directory.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// Start of the name of every value file.
pub const VALUE_FILE_PREFIX: &str = "values-";

/// A type of file whose contents a node relies on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FileType {
    /// `state/values-*`
    Values,
    /// `state/journal-*`
    Journal,
    /// A file in `state/base-*`
    Base,
    /// `state/manifest`
    Manifest,
    /// `log/*.wal`
    Log,
    /// `log-newest`, `log-metadata` and its copy
    LogMarker,
    /// `identity.json` and its copy
    Identity,
    /// `clock`
    Clock,
}

impl FileType {
    /// All file types.
    pub const ALL: [Self; 8] = [
        Self::Values,
        Self::Journal,
        Self::Base,
        Self::Manifest,
        Self::Log,
        Self::LogMarker,
        Self::Identity,
        Self::Clock,
    ];

    /// Returns the type of the file at `path`, or `None` for any other file.
    fn of(path: &Path) -> Option<Self> {
        let directory = path.parent()?.file_name()?.to_str()?;
        Some(match path.file_name()?.to_str()? {
            name if name.starts_with(VALUE_FILE_PREFIX) => Self::Values,
            name if name.starts_with("journal-") => Self::Journal,
            _ if directory.starts_with("base-") => Self::Base,
            "manifest" => Self::Manifest,
            name if name.ends_with(".wal") => Self::Log,
            "log-newest" | "log-metadata" | ".metadata" => Self::LogMarker,
            "identity.json" | ".identity" => Self::Identity,
            "clock" => Self::Clock,
            _ => return None,
        })
    }
}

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

/// Returns `path` and all files and directories under it.
pub fn walk(path: &Path) -> Vec<PathBuf> {
    let children = fs::read_dir(path).into_iter().flatten().flatten();
    children.flat_map(|entry| walk(&entry.path())).chain([path.to_owned()]).collect()
}

/// Returns the files of one type under `directory` with their lengths in bytes, oldest first.
///
/// # Errors
/// See [`list_files`].
pub fn files_of_type(directory: &Path, file_type: FileType) -> io::Result<BTreeMap<PathBuf, u64>> {
    Ok(list_files(directory)?
        .into_iter()
        .filter(|(path, _)| FileType::of(path) == Some(file_type))
        .map(|(path, metadata)| (path, metadata.len()))
        .collect())
}

/// Returns the value files under `directory` with their lengths in bytes, oldest first.
///
/// # Errors
/// See [`list_files`].
pub fn value_files(directory: &Path) -> io::Result<BTreeMap<PathBuf, u64>> {
    files_of_type(directory, FileType::Values)
}

/// Returns the value file in `directory` that contains `text`, and the offset of the text.
///
/// # Errors
/// Fails if the directory cannot be listed.
pub fn find_in_values(directory: &Path, text: &str) -> io::Result<Option<(PathBuf, u64)>> {
    Ok(value_files(directory)?.into_keys().find_map(|path| {
        // The file may have been replaced meanwhile.
        let bytes = fs::read(&path).ok()?;
        let offset = bytes.windows(text.len()).position(|window| window == text.as_bytes())?;
        Some((path, offset as u64))
    }))
}

/// Durably changes the first byte of `text` in the value files in `directory`.
///
/// # Errors
/// Fails if no file contains `text`, or it cannot be written.
pub fn damage_values(directory: &Path, text: &str) -> io::Result<()> {
    let (path, offset) = find_in_values(directory, text)?.ok_or(io::ErrorKind::NotFound)?;
    let file = fs::OpenOptions::new().write(true).open(path)?;
    file.write_all_at(b"#", offset)?;
    file.sync_data()
}

/// Returns the directory in which the node in `data_dir` collects the files of a snapshot. It
/// exists from the start of a transfer until the snapshot is installed.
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
        if entry.file_type()?.is_dir() {
            copy_directory(&entry.path(), &to.join(entry.file_name()))?;
        } else {
            fs::copy(entry.path(), to.join(entry.file_name()))?;
        }
    }
    Ok(())
}
