//! A sled directory that is written once: the items of a range of keys, packed into rows.
//!
//! The stream of items, see [`items`](crate::snapshot::items), is cut into rows of [`ROW_BYTES`], whose keys are their
//! numbers. So no key or value, however long, makes a page of sled's longer than it may be: sled puts pages above a
//! quarter of a segment into files of their own, which it never syncs.
//!
//! **Once.** sled writes to a directory whenever it opens it, in place, also when it is only to be read. Three times is
//! enough: when a directory was filled in ascending order, closed, read whole, closed, opened and closed once more,
//! every further write is of the very bytes that are there. Only then is everything synced and are the files hashed.
//! They are compared before each later opening, and what a process that was killed meanwhile has left beside them is
//! removed: sled would take an unfinished `snap.*.generating` for a finished one.
//!
//! **Placeholders.** sled cuts a full leaf in half and writes both again, which would make three times the bytes. So
//! the rows are there, empty, before they are filled: leaves are cut while there is nothing in them, and each row is
//! written just once.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use xxhash_rust::xxh3::Xxh3;

use crate::checkpoint::files::{Unneeded, damaged, missing};
use crate::checkpoint::manifest::FileV1;
use crate::disk::lock::once_free;
use crate::mutation;
use crate::snapshot::frames;
use crate::snapshot::items::{ItemReader, ItemV1, ItemWriter, Items, Stream};
use crate::threads::background;
use crate::threads::pace::{Rests, Urgency};

/// Bytes of a row. A leaf has up to 17 of them: less than an eighth of a segment.
const ROW_BYTES: usize = 3584;
const SEGMENT_BYTES: usize = 512 << 10;
const LEAF_ROWS_MAX: usize = 17;
const _: () = assert!(LEAF_ROWS_MAX * (ROW_BYTES + 32) < SEGMENT_BYTES / 8);
/// Rows that are there before the one that is filled: more than two leaves have.
const PLACEHOLDERS: u64 = 40;
/// Rows after which there may be a rest.
const REST_ROWS: u64 = 16;
/// Made durable whenever so many rows were written: one sync of everything at the end would hold up those of the log,
/// which shares the disk.
const SYNC_ROWS: u64 = 1024;
/// sled's page cache. Nothing reads through it; the default would be 1 GiB.
const SLED_CACHE_BYTES: u64 = 8 << 20;

const PREFIX: &str = "base-";

pub(super) fn path(dir: &Path, number: u32) -> PathBuf {
    dir.join(format!("{PREFIX}{number:08}"))
}

/// The number of the base whose directory has this name.
pub(super) fn number(file_name: &str) -> Option<u32> {
    file_name.strip_prefix(PREFIX)?.parse().ok()
}

/// Fills a directory.
pub(super) struct BaseWriter<'a> {
    items: ItemWriter<Rows<'a>>,
    /// After the rows: sled is closed before its files are removed.
    directory: Unneeded,
}

impl<'a> BaseWriter<'a> {
    /// Begins a directory, in place of what a killed process may have left there. Dropped, it is removed.
    pub(super) fn begin(path: PathBuf, urgency: &'a Urgency) -> io::Result<Self> {
        drop(Unneeded::new(path.clone()));
        let directory = Unneeded::new(path);
        let rows = Rows {
            db: open_sled(directory.path())?,
            path: directory.path().join("db"),
            row: Vec::with_capacity(ROW_BYTES),
            filled: 0,
            placed: 0,
            rests: Rests::new(urgency),
        };
        Ok(Self { items: ItemWriter::begin(rows, Stream::Base)?, directory })
    }

    /// Bytes written so far.
    pub(super) fn bytes(&self) -> u64 {
        self.items.out().filled * ROW_BYTES as u64
    }

    /// Makes the directory durable, and tells what is in it. It must not be written to any more.
    pub(super) fn finish(self) -> io::Result<(Unneeded, Vec<FileV1>)> {
        let Self { items, directory } = self;
        items.end()?.finish()?;
        let mut reader = read(directory.path())?;
        while reader.next()?.is_some() {}
        drop(reader);
        drop(open_sled(directory.path())?);
        let files = sync_files(directory.path())?;
        Ok((directory, files))
    }
}

impl Items for BaseWriter<'_> {
    fn put(&mut self, item: &ItemV1<'_>) -> io::Result<()> {
        self.items.put(item)
    }
}

/// Cuts what is written into rows.
struct Rows<'a> {
    db: sled::Db,
    /// sled's data file.
    path: PathBuf,
    row: Vec<u8>,
    /// Rows that are written.
    filled: u64,
    /// Rows that are there.
    placed: u64,
    rests: Rests<'a>,
}

impl Rows<'_> {
    fn fill_row(&mut self) -> io::Result<()> {
        while self.placed <= self.filled + PLACEHOLDERS {
            self.db.insert(self.placed.to_be_bytes(), sled::IVec::default()).map_err(sled_error)?;
            self.placed += 1;
        }
        self.db.insert(self.filled.to_be_bytes(), &self.row[..]).map_err(sled_error)?;
        self.row.clear();
        self.filled += 1;
        if self.filled.is_multiple_of(SYNC_ROWS) {
            File::open(&self.path)?.sync_data()?;
        }
        if self.filled.is_multiple_of(REST_ROWS) {
            self.rests.rest();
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

impl Write for Rows<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let (now, _) = bytes.split_at(bytes.len().min(ROW_BYTES - self.row.len()));
        self.row.extend_from_slice(now);
        if self.row.len() == ROW_BYTES {
            self.fill_row()?;
        }
        Ok(now.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Makes every file durable, and tells what they are.
fn sync_files(dir: &Path) -> io::Result<Vec<FileV1>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let (path, name) = (entry.path(), entry.file_name().to_string_lossy().into_owned());
        if !mutation::is("unsynced-base") {
            File::open(&path)?.sync_all()?;
        }
        if entry.file_type()?.is_dir() {
            // Rows and keys are short for this very reason.
            if fs::read_dir(&path)?.next().is_some() {
                return Err(io::Error::other(format!(
                    "sled put pages beside its data, in {}",
                    path.display()
                )));
            }
        } else {
            let (bytes, hash) = hash(&path)?;
            files.push(FileV1 { name, bytes, hash });
        }
    }
    files.sort_by(|a, b| a.name.cmp(&b.name));
    File::open(dir)?.sync_all()?;
    // The directory must be found by who finds it named.
    dir.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all())?;
    Ok(files)
}

fn hash(path: &Path) -> io::Result<(u64, u64)> {
    let (mut file, mut chunk, mut hasher, mut bytes) = (File::open(path)?, vec![0; 1 << 18], Xxh3::new(), 0);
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

/// Begins to read the base at `path`, after its files were found to be what was written.
///
/// # Errors
/// `InvalidData` naming the file that is damaged or missing; what the file system or sled says otherwise.
pub(super) fn open(path: &Path, files: &[FileV1]) -> io::Result<ItemReader<RowReader>> {
    for file in files {
        let path = path.join(&file.name);
        let (bytes, hash) = match hash(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(missing(&path)),
            other => other?,
        };
        if (bytes, hash) != (file.bytes, file.hash) {
            return Err(damaged(&path, "it is not what was written"));
        }
    }
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        if entry.file_type()?.is_file() && !files.iter().any(|file| *entry.file_name() == *file.name) {
            fs::remove_file(entry.path())?;
        }
    }
    read(path)
}

fn read(path: &Path) -> io::Result<ItemReader<RowReader>> {
    let db = open_sled(path)?;
    let rows = RowReader { rows: db.iter(), _db: db, row: sled::IVec::default(), read: 0, number: 0 };
    ItemReader::begin(rows, Stream::Base)
}

/// Puts rows together again.
pub(super) struct RowReader {
    rows: sled::Iter,
    row: sled::IVec,
    /// Bytes of the row that were read.
    read: usize,
    /// Of the next row.
    number: u64,
    _db: sled::Db,
}

impl Read for RowReader {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if self.read == self.row.len() {
            // Behind the last row come placeholders.
            let Some(row) = self.rows.next() else { return Ok(0) };
            let (key, row) = row.map_err(sled_error)?;
            if *key != self.number.to_be_bytes() {
                return Err(frames::damaged(0, format!("row {} is missing", self.number)));
            }
            (self.row, self.read) = (row, 0);
            self.number += 1;
        }
        let bytes = into.len().min(self.row.len() - self.read);
        into[..bytes].copy_from_slice(&self.row[self.read..self.read + bytes]);
        self.read += bytes;
        Ok(bytes)
    }
}

/// Opens a sled directory, or makes one.
///
/// # Errors
/// `InvalidData` naming the directory when it is damaged.
fn open_sled(path: &Path) -> io::Result<sled::Db> {
    let config = sled::Config::new()
        .path(path)
        .segment_size(SEGMENT_BYTES)
        .cache_capacity(SLED_CACHE_BYTES)
        // Who writes has it flushed; an idle directory would be synced twice a second.
        .flush_every_ms(None)
        .mode(sled::Mode::LowSpace);
    let open = || {
        config.open().map_err(|error| match error {
            // sled has no kind of its own for it.
            sled::Error::Io(error) if error.to_string().starts_with("could not acquire lock") => {
                io::Error::new(io::ErrorKind::WouldBlock, error)
            }
            other => sled_error(other),
        })
    };
    // sled's threads, seven for all directories, take the priority of who opens the first.
    let opened = background::with_low_priority(|| once_free(open));
    opened.map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData => damaged(path, error),
        kind => io::Error::new(kind, format!("{}: {error}", path.display())),
    })
}

pub(super) fn sled_error(error: sled::Error) -> io::Error {
    match error {
        sled::Error::Io(error) => error,
        other => io::Error::new(io::ErrorKind::InvalidData, other),
    }
}
