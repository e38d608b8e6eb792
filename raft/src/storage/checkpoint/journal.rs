//! A journal: the file that one checkpoint adds, with the changes since the previous checkpoint and
//! the resulting state metadata.
//!
//! A journal is written under a temporary name, synced, and committed by renaming it. It can
//! therefore be corrupt, but never torn. It uses the common
//! [`items`](crate::storage::snapshot::items) format.

use std::fs::{self, File};
use std::io::{self, BufReader, Write};
use std::path::{Path, PathBuf};

use crate::storage::checkpoint::frozen_state::FrozenState;
use crate::storage::snapshot::items::{ItemReader, ItemSink, ItemV1, ItemWriter, StreamKind};
use crate::threads::throttle::{Throttle, ThrottleControl};

/// Size of a single write. The writer may be throttled after each one.
const CHUNK_BYTES: usize = 64 << 10;
/// Number of bytes between syncs. A single large sync at the end would delay syncs of the log,
/// which shares the disk.
const SYNC_BYTES: u64 = 4 << 20;

const PREFIX: &str = "journal-";

/// A committed journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Journal {
    /// Journals are numbered consecutively.
    pub(super) number: u64,
    pub(super) bytes: u64,
}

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

/// Writes the changes in `frozen` to the temporary file, syncs it, and returns its size.
///
/// # Errors
/// Returns any file system error. The temporary file is not removed.
pub(super) fn write(
    dir: &Path,
    frozen: &mut FrozenState,
    throttle_control: &ThrottleControl,
) -> io::Result<u64> {
    let file = File::create(temp_path(dir))?;
    let chunks = ChunkWriter {
        file,
        chunk: Vec::with_capacity(CHUNK_BYTES),
        bytes: 0,
        synced: 0,
        throttle: Throttle::new(throttle_control),
    };
    let mut writer = ItemWriter::new(chunks, StreamKind::Journal)?;
    writer.put(&ItemV1::meta(&frozen.view))?;
    frozen.write_changes(&mut writer)?;
    let mut chunks = writer.finish()?;
    chunks.flush()?;
    chunks.file.sync_all()?;
    Ok(chunks.bytes)
}

/// Durably commits the temporary file as journal `number`.
pub(super) fn commit(dir: &Path, number: u64) -> io::Result<()> {
    fs::rename(temp_path(dir), path(dir, number))?;
    File::open(dir)?.sync_all()
}

/// Opens journal `number` for reading.
///
/// # Errors
/// See [`ItemReader`].
pub(super) fn open(dir: &Path, number: u64) -> io::Result<ItemReader<BufReader<File>>> {
    let file = BufReader::with_capacity(1 << 18, File::open(path(dir, number))?);
    ItemReader::new(file, StreamKind::Journal)
}

/// File writer that throttles itself and syncs incrementally, so as not to delay other work.
struct ChunkWriter<'a> {
    file: File,
    chunk: Vec<u8>,
    bytes: u64,
    synced: u64,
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
