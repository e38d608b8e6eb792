//! A base: a write-once sled directory that holds the items of one key range, packed into rows.
//!
//! The item stream (see [`items`](crate::storage::snapshot::items)) is split into rows of
//! [`ROW_BYTES`], keyed by row number. No key or value, however long, can therefore produce an
//! oversized sled page. This matters because sled stores pages larger than a quarter of a segment
//! in separate files, which it never syncs.
//!
//! **Write-once.** sled writes to a directory in place whenever it opens it, even just for reading.
//! The contents stabilize after three opens: once a directory has been filled in ascending order
//! and closed, read in full and closed, and opened and closed again, every later write rewrites the
//! same bytes. Only then are the files synced and hashed. The hashes are verified before each later
//! open, and any extra files left by a killed process are removed, because sled would mistake an
//! unfinished `snap.*.generating` for a finished one.
//!
//! **Placeholders.** sled splits a full leaf in half and rewrites both halves, which would triple
//! the bytes written. Rows are therefore inserted empty before they are filled, so that leaves
//! split while they hold no data and each row is written only once.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use xxhash_rust::xxh3::Xxh3;

use crate::storage::checkpoint::files::{RemoveOnDrop, corrupt_file_error, missing_file_error};
use crate::storage::checkpoint::manifest::FileV1;
use crate::storage::disk::lock::retry_while_locked;
use crate::storage::snapshot::frames;
use crate::storage::snapshot::items::{ItemReader, ItemSink, ItemV1, ItemWriter, StreamKind};
use crate::threads::background;
use crate::threads::throttle::{Throttle, ThrottleControl};

/// Size of a row. A leaf holds up to 17 rows, which is less than an eighth of a segment.
const ROW_BYTES: usize = 3584;
const SEGMENT_BYTES: usize = 512 << 10;
const LEAF_ROWS_MAX: usize = 17;
const _: () = assert!(LEAF_ROWS_MAX * (ROW_BYTES + 32) < SEGMENT_BYTES / 8);
/// Number of empty rows inserted ahead of the current one. This is more than two leaves hold.
const PLACEHOLDER_ROWS: u64 = 40;
/// Number of rows between throttling points.
const ROWS_PER_THROTTLE: u64 = 16;
/// Number of rows between syncs. A single large sync at the end would delay syncs of the log, which
/// shares the disk.
const SYNC_ROWS: u64 = 1024;
/// Size of sled's page cache. No reads depend on it, and the default is 1 GiB.
const SLED_CACHE_BYTES: u64 = 8 << 20;

const PREFIX: &str = "base-";

pub(super) fn path(dir: &Path, number: u32) -> PathBuf {
    dir.join(format!("{PREFIX}{number:08}"))
}

/// Parses the base number from a directory name.
pub(super) fn parse_number(file_name: &str) -> Option<u32> {
    file_name.strip_prefix(PREFIX)?.parse().ok()
}

/// Writer for one base directory.
pub(super) struct BaseWriter<'a> {
    items: ItemWriter<RowWriter<'a>>,
    /// Declared after `items`, so that sled is closed before its files are removed.
    directory: RemoveOnDrop,
}

impl<'a> BaseWriter<'a> {
    /// Creates the directory, replacing anything that a killed process left there. The directory is
    /// removed if the writer is dropped.
    pub(super) fn create(path: PathBuf, throttle_control: &'a ThrottleControl) -> io::Result<Self> {
        drop(RemoveOnDrop::new(path.clone()));
        let directory = RemoveOnDrop::new(path);
        let rows = RowWriter {
            db: open_sled(directory.path())?,
            path: directory.path().join("db"),
            row: Vec::with_capacity(ROW_BYTES),
            filled: 0,
            inserted: 0,
            throttle: Throttle::new(throttle_control),
        };
        Ok(Self {
            items: ItemWriter::new(rows, StreamKind::Base)?,
            directory,
        })
    }

    /// Returns the number of bytes written so far.
    pub(super) fn bytes_written(&self) -> u64 {
        self.items.get_ref().filled * ROW_BYTES as u64
    }

    /// Makes the directory durable and returns its files. The directory must not be written to
    /// afterwards.
    pub(super) fn finish(self) -> io::Result<(RemoveOnDrop, Vec<FileV1>)> {
        let Self { items, directory } = self;
        items.finish()?.finish()?;
        let mut reader = open_unverified(directory.path())?;
        while reader.next_item()?.is_some() {}
        drop(reader);
        drop(open_sled(directory.path())?);
        let files = sync_files(directory.path())?;
        Ok((directory, files))
    }
}

impl ItemSink for BaseWriter<'_> {
    fn put(&mut self, item: &ItemV1<'_>) -> io::Result<()> {
        self.items.put(item)
    }
}

/// Writer that splits its input into rows.
struct RowWriter<'a> {
    db: sled::Db,
    /// sled's data file.
    path: PathBuf,
    row: Vec<u8>,
    /// Number of rows filled with data.
    filled: u64,
    /// Number of rows inserted, including placeholders.
    inserted: u64,
    throttle: Throttle<'a>,
}

impl RowWriter<'_> {
    fn fill_row(&mut self) -> io::Result<()> {
        while self.inserted <= self.filled + PLACEHOLDER_ROWS {
            self.db
                .insert(self.inserted.to_be_bytes(), sled::IVec::default())
                .map_err(sled_error)?;
            self.inserted += 1;
        }
        self.db
            .insert(self.filled.to_be_bytes(), &self.row[..])
            .map_err(sled_error)?;
        self.row.clear();
        self.filled += 1;
        if self.filled.is_multiple_of(SYNC_ROWS) {
            File::open(&self.path)?.sync_data()?;
        }
        if self.filled.is_multiple_of(ROWS_PER_THROTTLE) {
            self.throttle.pause();
        }
        Ok(())
    }

    fn finish(mut self) -> io::Result<()> {
        if !self.row.is_empty() {
            self.fill_row()?;
        }
        self.db.flush().map_err(sled_error)?;
        Ok(())
    }
}

impl Write for RowWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let (accepted, _) = bytes.split_at(bytes.len().min(ROW_BYTES - self.row.len()));
        self.row.extend_from_slice(accepted);
        if self.row.len() == ROW_BYTES {
            self.fill_row()?;
        }
        Ok(accepted.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Syncs every file and returns their names, sizes and hashes.
fn sync_files(dir: &Path) -> io::Result<Vec<FileV1>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let (path, name) = (
            entry.path(),
            entry.file_name().to_string_lossy().into_owned(),
        );
        File::open(&path)?.sync_all()?;
        if entry.file_type()?.is_dir() {
            // Rows and keys are kept short precisely to prevent this.
            if fs::read_dir(&path)?.next().is_some() {
                return Err(io::Error::other(format!(
                    "sled stored pages outside its data file, in {}",
                    path.display()
                )));
            }
        } else {
            let (bytes, hash) = hash_file(&path)?;
            files.push(FileV1 { name, bytes, hash });
        }
    }
    files.sort_by(|a, b| a.name.cmp(&b.name));
    File::open(dir)?.sync_all()?;
    // The directory entry must be durable before a manifest refers to it.
    dir.parent()
        .map_or(Ok(()), |parent| File::open(parent)?.sync_all())?;
    Ok(files)
}

fn hash_file(path: &Path) -> io::Result<(u64, u64)> {
    let (mut file, mut chunk, mut hasher, mut bytes) =
        (File::open(path)?, vec![0; 1 << 18], Xxh3::new(), 0);
    loop {
        match file.read(&mut chunk)? {
            0 => return Ok((bytes, hasher.digest())),
            read => {
                hasher.update(&chunk[..read]);
                bytes += read as u64;
            }
        }
    }
}

/// Verifies the sizes and hashes of the files of the base at `path`, then opens it for reading.
///
/// # Errors
/// Returns `InvalidData`, naming the file, if a file is corrupt or missing. Other errors come from
/// the file system or sled.
pub(super) fn open(path: &Path, files: &[FileV1]) -> io::Result<ItemReader<RowReader>> {
    for file in files {
        let path = path.join(&file.name);
        let (bytes, hash) = match hash_file(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(missing_file_error(&path));
            }
            other => other?,
        };
        if (bytes, hash) != (file.bytes, file.hash) {
            return Err(corrupt_file_error(
                &path,
                "the size or checksum does not match the manifest",
            ));
        }
    }
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        if entry.file_type()?.is_file()
            && !files.iter().any(|file| *entry.file_name() == *file.name)
        {
            fs::remove_file(entry.path())?;
        }
    }
    open_unverified(path)
}

fn open_unverified(path: &Path) -> io::Result<ItemReader<RowReader>> {
    let db = open_sled(path)?;
    let rows = RowReader {
        rows: db.iter(),
        _db: db,
        row: sled::IVec::default(),
        offset: 0,
        next_number: 0,
    };
    ItemReader::new(rows, StreamKind::Base)
}

/// Reader that concatenates the rows of a base.
pub(super) struct RowReader {
    rows: sled::Iter,
    row: sled::IVec,
    /// Number of bytes read from the current row.
    offset: usize,
    /// Number of the next row.
    next_number: u64,
    _db: sled::Db,
}

impl Read for RowReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.offset == self.row.len() {
            // The last row is followed by empty placeholders.
            let Some(row) = self.rows.next() else {
                return Ok(0);
            };
            let (key, row) = row.map_err(sled_error)?;
            if *key != self.next_number.to_be_bytes() {
                return Err(frames::corruption_error(
                    0,
                    format!("row {} is missing", self.next_number),
                ));
            }
            (self.row, self.offset) = (row, 0);
            self.next_number += 1;
        }
        let bytes = buffer.len().min(self.row.len() - self.offset);
        buffer[..bytes].copy_from_slice(&self.row[self.offset..self.offset + bytes]);
        self.offset += bytes;
        Ok(bytes)
    }
}

/// Opens or creates a sled directory.
///
/// # Errors
/// Returns `InvalidData`, naming the directory, if it is corrupt.
fn open_sled(path: &Path) -> io::Result<sled::Db> {
    let config = sled::Config::new()
        .path(path)
        .segment_size(SEGMENT_BYTES)
        .cache_capacity(SLED_CACHE_BYTES)
        // Writers flush explicitly. By default, even an idle directory would be synced twice a
        // second.
        .flush_every_ms(None)
        .mode(sled::Mode::LowSpace);
    let open = || {
        config.open().map_err(|error| match error {
            // sled has no dedicated error kind for this.
            sled::Error::Io(error) if error.to_string().starts_with("could not acquire lock") => {
                io::Error::new(io::ErrorKind::WouldBlock, error)
            }
            other => sled_error(other),
        })
    };
    // sled's seven threads are shared by all directories and inherit the priority of the thread
    // that opens the first one.
    let opened = background::with_low_priority(|| retry_while_locked(open));
    opened.map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData => {
            corrupt_file_error(path, error)
        }
        kind => io::Error::new(kind, format!("{}: {error}", path.display())),
    })
}

pub(super) fn sled_error(error: sled::Error) -> io::Error {
    match error {
        sled::Error::Io(error) => error,
        other => io::Error::new(io::ErrorKind::InvalidData, other),
    }
}
