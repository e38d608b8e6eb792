//! Finds the files of another cluster in a data directory.
//!
//! The identity, its copy and the manifests name their cluster. A disagreement is never repaired,
//! because only the operator knows which data matters. A damaged file names no cluster, and is left
//! to the repair.

use std::io::ErrorKind::{NotADirectory, NotFound};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use hearthdb_io::fs;
use hearthdb_io::sys::is_media_error;

use crate::checkpoint::verify::{manifest_paths, named_cluster};
use crate::disk::data_dir::{
    DataDirError, IDENTITY_COPY_FILE, IDENTITY_FILE, Identity, STATE_COPY_DIR, STATE_DIR,
    parse_identity_copy,
};

/// `identity.json` has no checksum, so IDs that differ in at most this many of their 16 bytes count
/// as one damaged ID. Two clusters have such IDs with a probability below 10^-12.
const DAMAGED_BYTES_MAX: usize = 2;

/// Returns the cluster that the contents of a file name.
type Parser = fn(&[u8]) -> Option<u128>;

fn naming_files(dir: &Path) -> Vec<(PathBuf, Parser)> {
    fn identity(json: &[u8]) -> Option<u128> {
        Some(Identity::from_json(str::from_utf8(json).ok()?).ok()?.cluster_id)
    }
    let copy: Parser = |copy| identity(parse_identity_copy(copy)?.as_bytes());
    let mut files = vec![(dir.join(IDENTITY_COPY_FILE), copy), (dir.join(IDENTITY_FILE), identity)];
    for state in [STATE_DIR, STATE_COPY_DIR] {
        files.extend(manifest_paths(&dir.join(state)).map(|path| (path, named_cluster as Parser)));
    }
    files
}

/// Returns the files in `dir` that name a cluster, each with that cluster.
pub(super) fn named_clusters(dir: &Path) -> Result<Vec<(PathBuf, u128)>, DataDirError> {
    let mut named = Vec::new();
    for (path, parse) in naming_files(dir) {
        match fs::read(&path) {
            Ok(bytes) => named.extend(parse(&bytes).map(|id| (path, id))),
            Err(error) if matches!(error.kind(), NotFound | NotADirectory) => {}
            // A node starts without the copy, and rewrites it.
            Err(error) if path.ends_with(IDENTITY_COPY_FILE) && is_media_error(&error) => {}
            Err(error) => return Err(DataDirError::io_in(&path)(error)),
        }
    }
    Ok(named)
}

/// Returns a value that changes whenever the result of [`named_clusters`] may have.
pub(super) fn version(dir: &Path) -> Version {
    let files = naming_files(dir).into_iter().filter_map(|(path, _)| path.metadata().ok());
    files.map(|file| (file.ctime(), file.ctime_nsec(), file.len())).collect()
}

/// The change times and sizes of the files that name a cluster.
pub(super) type Version = Vec<(i64, i64, u64)>;

/// Describes the first of the `named` files that does not belong to cluster `own`.
pub(super) fn find_foreign(named: &[(PathBuf, u128)], own: u128) -> Option<String> {
    let differing = |id: u128| (id ^ own).to_le_bytes().into_iter().filter(|it| *it != 0).count();
    named.iter().find(|(_, id)| differing(*id) > DAMAGED_BYTES_MAX).map(describe)
}

fn describe((path, cluster_id): &(PathBuf, u128)) -> String {
    format!("{} belongs to cluster {cluster_id:032x}", path.display())
}

/// Fails if the files in `dir` name different clusters. Modifies nothing.
pub fn check_single_cluster(dir: &Path) -> Result<(), DataDirError> {
    let named = named_clusters(dir)?;
    let Some(first) = named.first() else { return Ok(()) };
    match find_foreign(&named, first.1) {
        Some(second) => Err(DataDirError::MixedClusters { first: describe(first), second }),
        None => Ok(()),
    }
}
