//! Log segment files.
//!
//! ```text
//! byte 0..8     magic "HEARTHW" and format byte 1
//! byte 8..12    segment number, starting at 1; also the file name
//! byte 12..16   random salt
//! byte 16..20   CRC-32 of the preceding bytes
//! byte 20..32   zeros
//! byte 32..     frames; the first one starts with the prior-state record
//! ```
//!
//! Integers are little-endian.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hearthdb_io::fs;
use hearthdb_io::storage_error::{corruption, newer_version, with_message, with_path};
use hearthdb_io::sys::is_disk_full_error;

use crate::disk::files::sync_directory;

static ZEROS: [u8; 64 << 10] = [0; 64 << 10];
const MAGIC: &[u8; 8] = b"HEARTHW\x01";
pub(super) const PREAMBLE_BYTES: usize = 32;

/// The header of a segment file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Preamble {
    pub(super) number: u32,
    pub(super) salt: u32,
}

impl Preamble {
    pub(super) fn encode(self) -> [u8; PREAMBLE_BYTES] {
        let mut bytes = [0; PREAMBLE_BYTES];
        bytes[..8].copy_from_slice(MAGIC);
        bytes[8..12].copy_from_slice(&self.number.to_le_bytes());
        bytes[12..16].copy_from_slice(&self.salt.to_le_bytes());
        let checksum = crc32fast::hash(&bytes[..16]);
        bytes[16..20].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }

    /// Returns whether `bytes` is an intact header that this version cannot read.
    fn has_other_format(bytes: &[u8; PREAMBLE_BYTES]) -> bool {
        !bytes.starts_with(MAGIC) && bytes[16..20] == crc32fast::hash(&bytes[..16]).to_le_bytes()
    }

    pub(super) fn decode(bytes: &[u8; PREAMBLE_BYTES]) -> Option<Self> {
        let number = |at: usize| {
            u32::from_le_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]])
        };
        let preamble = Self { number: number(8), salt: number(12) };
        (preamble.encode() == *bytes).then_some(preamble)
    }
}

/// A segment file. Cheap to clone. A clone remains readable after the file is deleted.
#[derive(Debug, Clone)]
pub(super) struct Segment {
    pub(super) number: u32,
    pub(super) path: Arc<PathBuf>,
    pub(super) file: Arc<File>,
    /// File size, including preallocated zeros.
    pub(super) file_len: u64,
    /// End offset of the last frame.
    pub(super) end: u64,
    /// Highest index of any entry in the segment.
    pub(super) last_index: Option<u64>,
}

impl Segment {
    pub(super) fn create(dir: &Path, number: u32) -> io::Result<Self> {
        let path = path(dir, number);
        // A file left by an earlier attempt is safe to truncate, because the marker does not
        // reference it.
        let mut options = OpenOptions::new();
        let file = fs::open_with(&path, options.read(true).write(true).create(true).truncate(true));
        let file = file.map_err(|error| with_path(&path, &error))?;
        Ok(Self {
            number,
            path: path.into(),
            file: file.into(),
            file_len: 0,
            end: 0,
            last_index: None,
        })
    }

    pub(super) fn open(number: u32, path: PathBuf) -> io::Result<Self> {
        let file = fs::open_with(&path, OpenOptions::new().read(true).write(true))?;
        let bytes = file.metadata()?.len();
        Ok(Self {
            number,
            path: path.into(),
            file: file.into(),
            file_len: bytes,
            end: 0,
            last_index: None,
        })
    }

    /// Extends the file to `bytes` without writing to it, and returns whether that worked. If not,
    /// [`Segment::preallocate`] reports the reason, or succeeds on a file system without this call.
    pub(super) fn allocate(&mut self, bytes: u64) -> bool {
        let (flags, more) = (rustix::fs::FallocateFlags::empty(), bytes - self.file_len);
        // On macOS, the call is emulated, and allocates the whole length again.
        let is_allocated = cfg!(target_os = "linux")
            && rustix::fs::fallocate(&*self.file, flags, self.file_len, more).is_ok();
        self.file_len += if is_allocated { more } else { 0 };
        is_allocated
    }

    /// Extends the file with zeros to `target` bytes if space allows, and to at least `required`
    /// bytes.
    ///
    /// # Errors
    /// Returns a disk-full error if the file cannot reach `required` bytes. The file keeps the
    /// space it obtained, and the call can be retried. Also returns any other file system error.
    pub(super) fn preallocate(&mut self, required: u64, target: u64) -> io::Result<()> {
        let target = target.next_multiple_of(ZEROS.len() as u64);
        while self.file_len < target {
            let len = (target - self.file_len).min(ZEROS.len() as u64);
            let zeros = &ZEROS[..usize::try_from(len).unwrap_or(ZEROS.len())];
            match self.file.write_at(zeros, self.file_len) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => self.file_len += written as u64,
                Err(error) if is_disk_full_error(&error) && self.file_len >= required => break,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Adds the segment path and `offset` to `error`.
    pub(super) fn annotate_error(&self, offset: u64, error: &io::Error) -> io::Error {
        with_message(error, format!("{} at offset {offset}: {error}", self.path.display()))
    }

    /// Fails if `preamble` is intact, but has the format of a newer release.
    pub(super) fn check_format(&self, preamble: &[u8; PREAMBLE_BYTES]) -> io::Result<()> {
        if Preamble::has_other_format(preamble) {
            let error = newer_version("the segment's format is unknown; a newer Hearth wrote it");
            return Err(self.annotate_error(0, &error));
        }
        Ok(())
    }

    pub(super) fn corruption_error(&self, offset: u64, reason: &str) -> io::Error {
        self.annotate_error(offset, &corruption(reason))
    }
}

pub(super) fn path(dir: &Path, number: u32) -> PathBuf {
    dir.join(format!("{number:08}.wal"))
}

/// Lists the segment files in `dir`, keyed by number.
pub(super) fn list_files(dir: &Path) -> io::Result<BTreeMap<u32, PathBuf>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir)? {
        let entry_path = entry?.path();
        let number = entry_path.file_stem().and_then(|stem| stem.to_str()?.parse().ok());
        if let Some(number) = number
            && entry_path == path(dir, number)
        {
            files.insert(number, entry_path);
        }
    }
    Ok(files)
}

/// Syncs all segment files and their directory. Blocks on disk I/O.
pub(super) fn sync_all(dir: &Path) -> io::Result<()> {
    for path in list_files(dir)?.values() {
        fs::open(path)?.sync_all()?;
    }
    sync_directory(dir)
}

/// Writes `bytes` at `offset`, treating a short write as a failure (invariant 6 in
/// `architecture.md`). The remainder is attempted only to obtain the underlying error.
pub(crate) fn write_exact(file: &File, bytes: &[u8], offset: u64) -> io::Result<()> {
    let written = file.write_at(bytes, offset)?;
    if written == bytes.len() {
        return Ok(());
    }
    file.write_at(&bytes[written..], offset + written as u64)?;
    let reason =
        format!("short write of {} bytes at offset {offset}: wrote only {written}", bytes.len());
    Err(io::Error::new(io::ErrorKind::WriteZero, reason))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn preamble_matches_golden_bytes() {
        let preamble = Preamble { number: 258, salt: 7 };
        let good = preamble.encode();
        assert_eq!(good[..16], *b"HEARTHW\x01\x02\x01\0\0\x07\0\0\0");
        assert_eq!(good[16..20], crc32fast::hash(&good[..16]).to_le_bytes());
        assert_eq!(good[20..], [0; 12]);
        assert_eq!(Preamble::decode(&good), Some(preamble));
    }

    #[test]
    fn lists_only_segment_files() {
        let dir = tempfile::TempDir::new().unwrap();
        for name in
            ["00000002.wal", "00000010.wal", "2.wal", "00000003.new", "x.wal", "100000000.wal"]
        {
            fs::write(dir.path().join(name), "").unwrap();
        }
        let numbers: Vec<u32> = list_files(dir.path()).unwrap().into_keys().collect();
        assert_eq!(numbers, [2, 10, 100_000_000]);
    }
}
