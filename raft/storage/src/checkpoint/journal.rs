//! A journal: the file that one checkpoint adds, with the changes since the previous checkpoint and
//! the resulting state metadata.
//!
//! A journal is written under a temporary name, synced, renamed, and then listed in the manifest.
//! It can therefore be corrupt, but never torn. It uses the common
//! [`items`](hearthdb_state::snapshot::items) format.

use std::fs::File;
use std::io::{self, BufReader, Read, Write};
use std::path::{Path, PathBuf};

use hearthdb_io::fs;
use hearthdb_io::storage_error::corrupt_file;
use hearthdb_io::threads::throttle::{Throttle, ThrottleControl};
use hearthdb_state::snapshot::frozen_state::FrozenState;
use hearthdb_state::snapshot::items::{ItemReader, ItemSink, ItemV2, ItemWriter, StreamKind};
use xxhash_rust::xxh3::Xxh3;

use crate::checkpoint::manifest::JournalV1;
use crate::disk::files::{MANIFEST_MISMATCH, missing_file_error};

/// Size of a single write. The writer may be throttled after each one.
const CHUNK_BYTES: usize = 64 << 10;
/// Number of bytes between syncs. A single large sync at the end would delay syncs of the log,
/// which shares the disk.
const SYNC_BYTES: u64 = 4 << 20;

const PREFIX: &str = "journal-";

pub(super) fn path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{PREFIX}{number:08}"))
}

/// Parses the journal number from a file name.
pub(super) fn parse_number(file_name: &str) -> Option<u64> {
    file_name.strip_prefix(PREFIX)?.parse().ok()
}

/// Returns the path at which a journal is written before it is committed.
pub(super) fn temp_path(dir: &Path) -> PathBuf {
    dir.join("journal.new")
}

/// Writes the changes in `frozen` to the temporary file, syncs it, and returns its size and hash.
///
/// # Errors
/// Returns any file system error. The temporary file is not removed.
pub(super) fn write(
    dir: &Path,
    frozen: &mut FrozenState,
    throttle_control: &ThrottleControl,
) -> io::Result<(u64, u64)> {
    let file = fs::create(temp_path(dir))?;
    let chunks = ChunkWriter {
        file,
        chunk: Vec::with_capacity(CHUNK_BYTES),
        bytes: 0,
        synced: 0,
        hasher: Xxh3::new(),
        throttle: Throttle::new(throttle_control),
    };
    let mut writer = ItemWriter::new(chunks, StreamKind::Journal)?;
    writer.put(&ItemV2::meta(&frozen.view))?;
    frozen.write_changes(&mut writer)?;
    let mut chunks = writer.finish()?;
    chunks.flush()?;
    chunks.file.sync_all()?;
    Ok((chunks.bytes, chunks.hasher.digest()))
}

/// Passes each change in `journal` to `apply`.
///
/// # Errors
/// Reports corruption if the file is corrupt, missing or not the one that `journal` describes.
/// Other errors come from the file system or `apply`.
pub(super) fn read(
    dir: &Path,
    journal: &JournalV1,
    mut apply: impl FnMut(ItemV2<'_>) -> io::Result<()>,
) -> io::Result<()> {
    let path = path(dir, journal.number);
    let file = fs::open(&path).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => missing_file_error(&path),
        _ => error,
    })?;
    let bytes = file.metadata()?.len();
    let mut hasher = Xxh3::new();
    let input = BufReader::with_capacity(1 << 18, HashingReader(file, &mut hasher));
    let mut reader = ItemReader::new(input, StreamKind::Journal)?;
    reader.read_meta()?;
    while let Some(item) = reader.next_item()? {
        apply(item)?;
    }
    drop(reader);
    if (bytes, hasher.digest()) != (journal.bytes, journal.hash) {
        return Err(corrupt_file(&path, MANIFEST_MISMATCH));
    }
    Ok(())
}

/// File reader that hashes everything that it reads.
struct HashingReader<'a>(File, &'a mut Xxh3);

impl Read for HashingReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.0.read(buffer)?;
        self.1.update(&buffer[..read]);
        Ok(read)
    }
}

/// File writer that throttles itself and syncs incrementally, so as not to delay other work.
struct ChunkWriter<'a> {
    file: File,
    chunk: Vec<u8>,
    bytes: u64,
    synced: u64,
    hasher: Xxh3,
    throttle: Throttle<'a>,
}

impl Write for ChunkWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.chunk.extend_from_slice(bytes);
        if self.chunk.len() >= CHUNK_BYTES {
            self.flush()?;
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.write_all(&self.chunk)?;
        self.hasher.update(&self.chunk);
        self.bytes += self.chunk.len() as u64;
        self.chunk.clear();
        if self.bytes - self.synced >= SYNC_BYTES {
            self.synced = self.bytes;
            self.file.sync_data()?;
        }
        self.throttle.pause();
        Ok(())
    }
}
