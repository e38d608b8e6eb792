//! Flips a bit in a node's files, and observes its repair.

use std::fmt;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;

use crate::data_files::{FileType, files_of_type};

/// Returns whether files of this type belong to the checkpoint. A running node must find and repair
/// any damage in them.
pub(super) fn is_in_checkpoint(file_type: FileType) -> bool {
    use FileType::{Base, Journal, Manifest, Values};
    matches!(file_type, Values | Journal | Base | Manifest)
}

/// A file with one flipped bit.
pub(super) struct FlippedBit {
    file_type: FileType,
    path: PathBuf,
    offset: usize,
    /// The contents of the file with the flipped bit.
    contents: Vec<u8>,
}

impl fmt::Debug for FlippedBit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (path, bytes) = (self.path.display(), self.contents.len());
        write!(f, "{path}, byte {} of {bytes}", self.offset)
    }
}

impl FlippedBit {
    /// Durably flips a random bit of a random file of this type. Returns `None` if the file is
    /// empty, or if the node has just deleted it.
    pub(super) fn create(
        data_dir: &Path,
        file_type: FileType,
        random: &mut StdRng,
    ) -> io::Result<Option<Self>> {
        let mut files = files_of_type(data_dir, file_type)?;
        // The node keeps the data from before a rejoin, but never reads it.
        let is_aside = |name: &std::ffi::OsStr| name.as_encoded_bytes().starts_with(b"aside-");
        files.retain(|path, _| !path.iter().any(is_aside));
        let Some(path) = files.into_keys().choose(random) else {
            return Ok(None);
        };
        let mut file = match File::options().read(true).write(true).open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file?,
        };
        let mut contents = Vec::new();
        file.read_to_end(&mut contents)?;
        // Skip trailing zeros, since the node does not check space that was never written.
        let Some(last) = contents.iter().rposition(|byte| *byte != 0) else {
            return Ok(None);
        };
        let offset = random.random_range(0..=last);
        contents[offset] ^= 1 << random.random_range(0..8);
        file.write_all_at(&contents[offset..=offset], offset as u64)?;
        file.sync_all()?;
        Ok(Some(Self { file_type, path, offset, contents }))
    }

    /// Returns whether the node has yet to replace or delete a damaged file of its checkpoint.
    pub(super) fn awaits_repair(&self) -> bool {
        is_in_checkpoint(self.file_type)
            && fs::read(&self.path).is_ok_and(|found| found.starts_with(&self.contents))
    }
}
