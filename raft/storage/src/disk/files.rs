//! Syncing, hashing and cleanup for the files in the data directory.

use std::io;
use std::io::Read;
use std::path::{Path, PathBuf};

use hearthdb_io::fs::{self, remove_if_exists};
use hearthdb_io::storage_error::corrupt_file;
use xxhash_rust::xxh3::Xxh3;

pub(crate) const MANIFEST_MISMATCH: &str = "the size or checksum does not match the manifest";

/// Makes the entries of `dir` durable.
pub(crate) fn sync_directory(dir: &Path) -> io::Result<()> {
    fs::open(dir)?.sync_all()
}

/// Returns the size and hash of the file at `path`.
pub(crate) fn hash_file(path: &Path) -> io::Result<(u64, u64)> {
    let mut hasher = Xxh3::new();
    let bytes = hash_rest(&mut fs::open(path)?, &mut hasher)?;
    Ok((bytes, hasher.digest()))
}

/// Passes the rest of `file` to `hasher` and returns the number of bytes read.
pub(crate) fn hash_rest(file: &mut std::fs::File, hasher: &mut Xxh3) -> io::Result<u64> {
    let (mut chunk, mut bytes) = (vec![0; 1 << 18], 0);
    loop {
        match file.read(&mut chunk)? {
            0 => return Ok(bytes),
            read => {
                hasher.update(&chunk[..read]);
                bytes += read as u64;
            }
        }
    }
}

/// Checks that the file at `path` has the size and hash that a manifest lists.
pub(crate) fn verify_file(path: &Path, expected: (u64, u64)) -> io::Result<()> {
    match hash_file(path) {
        Ok(found) if found == expected => Ok(()),
        Ok(_) => Err(corrupt_file(path, MANIFEST_MISMATCH)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(missing_file_error(path)),
        Err(error) => Err(error),
    }
}

pub(crate) fn missing_file_error(path: &Path) -> io::Error {
    corrupt_file(path, "the file is missing")
}

/// Guard that removes a file or directory on drop.
#[derive(Debug)]
pub(crate) struct RemoveOnDrop(Option<PathBuf>, fs::DirGuard);

impl RemoveOnDrop {
    pub fn new(path: PathBuf) -> Self {
        let guard = fs::DirGuard::new(&path);
        Self(Some(path), guard)
    }

    pub fn path(&self) -> &Path {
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
        if let Err(error) = self.1.check().and_then(|()| remove_if_exists(path)) {
            // The next startup removes it.
            tracing::warn!(
                %error,
                path = %path.display(),
                "failed to remove obsolete checkpoint data"
            );
        }
    }
}
