//! Finds scheduled backups, named `hearth-CLUSTER-TIME-NODE.backup`, in a bucket or a local
//! directory.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// The file name prefix of scheduled backups.
pub const PREFIX: &str = "hearth-";
/// The file name suffix of scheduled backups.
pub const SUFFIX: &str = ".backup";
/// The error message for a directory or prefix that contains no backup.
pub(crate) const NO_BACKUP_MESSAGE: &str = "it is not a backup and contains no file named hearth-*.backup. Check the path or URL, or \
     choose a file with `hearth backup list`";
/// Maximum number of backups that an error message lists.
const CANDIDATES_MAX: usize = 10;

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
    /// Returns the cluster and the time in the name of a scheduled backup.
    fn parse_name(&self) -> Option<(&str, SystemTime)> {
        let mut parts = self.name.split('-').skip(1);
        let (cluster, t) = (parts.next()?, parts.next().filter(|t| t.len() == 16 && t.is_ascii())?);
        let time = format!("{}-{}-{}:{}:{}", &t[..4], &t[4..6], &t[6..11], &t[11..13], &t[13..]);
        Some((cluster, humantime::parse_rfc3339(&time).ok()?))
    }

    /// Returns the earlier of the time in the name and the modification time. Copying a backup
    /// resets the latter, and a node with a wrong clock puts the former in the future.
    fn created_at(&self) -> SystemTime {
        self.parse_name().map_or(self.modified, |(_, time)| time.min(self.modified))
    }
}

/// Returns the name of the newest backup among `entries`.
///
/// # Errors
/// Fails if there is none, or unless their names show that all are from one cluster. The newest
/// might otherwise be from an empty cluster that formed after the disks were lost.
pub(crate) fn newest_backup(mut entries: Vec<Entry>) -> Result<String, String> {
    entries.retain(|entry| entry.name.starts_with(PREFIX) && entry.name.ends_with(SUFFIX));
    entries.sort_by_cached_key(|entry| Reverse((entry.created_at(), entry.name.clone())));
    let mut clusters = HashSet::new();
    entries.retain(|entry| entry.parse_name().is_none_or(|(id, _)| clusters.insert(id.to_owned())));
    match &entries[..] {
        [] => Err(NO_BACKUP_MESSAGE.to_owned()),
        [newest] => Ok(newest.name.clone()),
        several => {
            let listed = several.iter().take(CANDIDATES_MAX);
            let listed = listed.map(|entry| format!("{} ({} bytes)", entry.name, entry.bytes));
            Err(format!(
                "it may hold the backups of several clusters, whose newest are {}. A cluster that \
                 formed after a loss is empty, so compare them with `hearth backup inspect`, and \
                 give the full path or URL of one",
                Vec::from_iter(listed).join(", ")
            ))
        }
    }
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
/// The directory cannot be read, has no backup, or has those of several clusters.
pub fn resolve_path(path: &Path) -> io::Result<PathBuf> {
    if !path.is_dir() {
        return Ok(path.to_owned());
    }
    newest_backup(list_directory(path)?).map(|name| path.join(name)).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn never_chooses_between_clusters() {
        let (old, new) =
            ("hearth-aa-20260101T000000Z-n1.backup", "hearth-aa-20260102T000000Z-n2.backup");
        for other in ["hearth-bb-20260103T000000Z-n1.backup", "hearth-manual.backup"] {
            let entry =
                |name: &str| Entry { name: name.into(), modified: SystemTime::now(), bytes: 7 };
            let error = newest_backup([old, other, new].map(entry).into()).unwrap_err();
            assert!(
                error.contains(&format!("are {other} (7 bytes), {new} (7 bytes). ")),
                "{error}"
            );
            assert_eq!(newest_backup(vec![entry(other)]).unwrap(), other);
        }
    }

    #[test]
    fn newest_backup_is_unaffected_by_copying_or_clock_skew() {
        let entry = |name: &str, modified| Entry {
            name: name.to_owned(),
            modified: humantime::parse_rfc3339(modified).unwrap(),
            bytes: 1,
        };
        let entries = vec![
            entry("hearth-aa-20260601T000000Z-n-1.backup", "2026-06-01T00:00:09Z"),
            entry("hearth-aa-20260101T000000Z-n1.backup", "2026-12-01T00:00:00Z"),
            entry("hearth-aa-20990101T000000Z-n1.backup", "2026-02-01T00:00:00Z"),
            entry("hearth-aa-20261101T000000Z-n1.backup.part", "2026-11-01T00:00:00Z"),
        ];
        assert_eq!(newest_backup(entries).unwrap(), "hearth-aa-20260601T000000Z-n-1.backup");
    }
}
