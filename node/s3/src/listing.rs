//! Finds scheduled backups, named `hearth-CLUSTER-TIME-NODE.backup`, in a bucket or a local
//! directory.

use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// The file name prefix of scheduled backups.
pub const PREFIX: &str = "hearth-";
/// The file name suffix of scheduled backups.
pub const SUFFIX: &str = ".backup";
/// The error message for a directory or prefix that contains no backup.
pub(crate) const NO_BACKUP_MESSAGE: &str =
    "it is not a backup and contains no file named hearth-*.backup. Check the path or URL";

/// A file or object in a listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The last segment of the path or key.
    pub name: String,
    /// The modification time, by the clock of the file system or server.
    pub modified: SystemTime,
    /// The size in bytes.
    pub bytes: u64,
}

impl Entry {
    /// Returns the earlier of the time in the name and the modification time. Copying a backup
    /// resets the latter, and a node with a wrong clock puts the former in the future.
    fn created_at(&self) -> SystemTime {
        let time_in_name = self
            .name
            .split('-')
            .nth(2)
            .filter(|time| time.len() == 16 && time.is_ascii())
            .and_then(|t| {
                let time =
                    format!("{}-{}-{}:{}:{}", &t[..4], &t[4..6], &t[6..11], &t[11..13], &t[13..]);
                humantime::parse_rfc3339(&time).ok()
            });
        time_in_name.map_or(self.modified, |time_in_name| time_in_name.min(self.modified))
    }
}

/// Returns the name of the newest scheduled backup among `entries`.
pub(crate) fn newest_backup(entries: Vec<Entry>) -> Option<String> {
    let backups = entries
        .into_iter()
        .filter(|entry| entry.name.starts_with(PREFIX) && entry.name.ends_with(SUFFIX));
    backups.map(|entry| (entry.created_at(), entry.name)).max().map(|(_, name)| name)
}

/// Lists a local directory.
///
/// # Errors
/// The directory cannot be read.
pub fn list_directory(path: &Path) -> io::Result<Vec<Entry>> {
    let mut entries = Vec::new();
    for entry in std::fs::read_dir(path)? {
        let entry = entry?;
        let metadata = match entry.metadata() {
            // Another node that shares the directory has just deleted or renamed it.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            metadata => metadata?,
        };
        let name = entry.file_name().to_string_lossy().into_owned();
        entries.push(Entry { name, modified: metadata.modified()?, bytes: metadata.len() });
    }
    Ok(entries)
}

/// Returns `path` itself or, if it is a directory, the newest scheduled backup in it.
///
/// # Errors
/// The directory cannot be read or has no backup.
pub fn resolve_path(path: &Path) -> io::Result<PathBuf> {
    if !path.is_dir() {
        return Ok(path.to_owned());
    }
    newest_backup(list_directory(path)?)
        .map(|name| path.join(name))
        .ok_or_else(|| io::Error::other(NO_BACKUP_MESSAGE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_backup_is_unaffected_by_copying_or_clock_skew() {
        let entry = |name: &str, modified| Entry {
            name: name.to_owned(),
            modified: humantime::parse_rfc3339(modified).unwrap(),
            bytes: 1,
        };
        let entries = vec![
            entry("hearth-aa-20260601T000000Z-n-1.backup", "2026-06-01T00:00:09Z"),
            entry("hearth-bb-20260101T000000Z-n1.backup", "2026-12-01T00:00:00Z"),
            entry("hearth-bb-20990101T000000Z-n1.backup", "2026-02-01T00:00:00Z"),
            entry("hearth-aa-20261101T000000Z-n1.backup.part", "2026-11-01T00:00:00Z"),
        ];
        assert_eq!(newest_backup(entries).unwrap(), "hearth-aa-20260601T000000Z-n-1.backup");
    }
}
