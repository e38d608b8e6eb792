//! Small files that are replaced atomically, so that a crash leaves either the old or the new
//! version.
//!
//! A *marker* is a file with a few numbers that records which other files must exist. Without it, a
//! directory that has lost a file would look like one that never had it. Layout: a 7-byte magic, a
//! format byte, the little-endian numbers, and a checksum of all preceding bytes.

use std::io::{self, Write};
use std::path::Path;

use hearthdb_io::fs;
use hearthdb_io::storage_error::{corrupt_file, with_path};

use crate::disk::files::sync_directory;

/// Atomically and durably replaces the file at `path`. Blocks on disk I/O.
pub fn write_atomically(path: &Path, content: &[u8]) -> io::Result<()> {
    let _guard = fs::DirGuard::new(path);
    let temp_path = path.with_extension("new");
    let mut file = fs::create(&temp_path)?;
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(&temp_path, path)?;
    path.parent().map_or(Ok(()), sync_directory)
}

/// Durably writes the marker at `path`. Blocks on disk I/O.
pub fn write<const N: usize>(path: &Path, magic: &[u8; 8], numbers: [u64; N]) -> io::Result<()> {
    let mut bytes = magic.to_vec();
    for number in numbers {
        bytes.extend_from_slice(&number.to_le_bytes());
    }
    bytes.extend_from_slice(&crc32fast::hash(&bytes).to_le_bytes());
    write_atomically(path, &bytes)
}

/// Reads the marker at `path`, or returns `None` if it does not exist.
///
/// # Errors
/// Reports corruption if the file is corrupt or has a different magic, and otherwise the I/O
/// error. Both include the path.
pub fn read<const N: usize>(path: &Path, magic: &[u8; 8]) -> io::Result<Option<[u64; N]>> {
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(with_path(path, &error)),
    };
    parse(&bytes, magic).map(Some).ok_or_else(|| {
        corrupt_file(path, "the file is corrupt, or another version of Hearth wrote it")
    })
}

fn parse<const N: usize>(bytes: &[u8], magic: &[u8; 8]) -> Option<[u64; N]> {
    let (content, checksum) = bytes.split_last_chunk::<4>()?;
    let (found, numbers) = content.split_first_chunk::<8>()?;
    if found != magic || u32::from_le_bytes(*checksum) != crc32fast::hash(content) {
        return None;
    }
    let numbers: Vec<u64> = numbers
        .chunks(8)
        .map(|number| number.try_into().ok().map(u64::from_le_bytes))
        .collect::<Option<_>>()?;
    numbers.try_into().ok()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use hearthdb_io::storage_error::is_corruption;
    use tempfile::TempDir;

    use super::*;

    const MAGIC: &[u8; 8] = b"HEARTH?\x01";

    #[test]
    fn matches_golden_bytes_and_detects_corruption() {
        let dir = TempDir::new().unwrap();
        let path = dir.path().join("marker");
        assert_eq!(read::<2>(&path, MAGIC).unwrap(), None);
        write(&path, MAGIC, [3, 258]).unwrap();
        assert_eq!(read(&path, MAGIC).unwrap(), Some([3, 258]));
        let good = fs::read(&path).unwrap();
        assert_eq!(good[..24], *b"HEARTH?\x01\x03\0\0\0\0\0\0\0\x02\x01\0\0\0\0\0\0");
        assert_eq!(good[24..], crc32fast::hash(&good[..24]).to_le_bytes());
        assert!(read::<2>(&path, b"HEARTH!\x01").is_err());
        let error = read::<2>(dir.path(), MAGIC).unwrap_err().to_string();
        assert!(error.starts_with(&dir.path().display().to_string()), "{error}");
        assert!(read::<1>(&path, MAGIC).is_err());
        for offset in 0..good.len() {
            let mut flipped = good.clone();
            flipped[offset] ^= 1 << (offset % 8);
            for bytes in [&good[..offset], &flipped] {
                fs::write(&path, bytes).unwrap();
                let error = read::<2>(&path, MAGIC).unwrap_err();
                assert!(is_corruption(&error), "{error}");
                assert!(error.to_string().contains("marker: the file is corrupt"), "{error}");
            }
        }
    }
}
