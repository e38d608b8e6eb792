//! A base: a write-once sled directory that holds the items of one key range.
//!
//! **Layout.** Each kind of item has a tree: `keys`, `ages` and `responses`. Neighbouring items
//! share a row (see [`RowV1`]), because sled needs 16 µs to write one, however small. A row is
//! stored under the key of its first item, so the row that holds a key is
//! `tree.range(..=key).next_back()`. `raft/storage/examples/lookup.rs` does this with plain sled and
//! bincode. The default tree holds only the format identifier.
//!
//! **Page size.** sled stores pages larger than a quarter of a segment in separate files, which it
//! never syncs. Two limits prevent such pages:
//!
//! - A row's key is truncated to [`ROW_KEY_BYTES_MAX`], which bounds index pages. The truncated key
//!   must still sort after every earlier item, so keys that agree in that many bytes share a row.
//! - A row larger than [`ROW_BYTES_MAX`] is split into numbered parts in the `overflow` tree, which
//!   bounds leaves.
//!
//! **Write-once.** sled writes to a directory in place whenever it opens it, even just for reading.
//! The contents stabilize after three opens: once a directory has been filled in ascending order
//! and closed, read in full and closed, and opened and closed again, every later write rewrites the
//! same bytes. Only then are the files synced and hashed. The hashes are verified before each later
//! open, and any extra files left by a killed process are removed, because sled would mistake an
//! unfinished `snap.*.generating` for a finished one.
//!
//! **Read errors.** sled takes a failed read for a torn write, and erases the data that follows. It
//! therefore opens only a temporary copy of a finished base, unless the disk is too full for one.
//!
//! **Placeholders.** sled splits a full leaf in half and rewrites both halves, which would triple
//! the bytes written. Rows are therefore inserted empty before they are filled, so that leaves
//! split while they hold no data and each row is written only once.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use hearthdb_io::storage_error::{corrupt_file, is_corruption, with_path};
use hearthdb_io::sys::is_disk_full_error;
use hearthdb_io::threads::background;
use hearthdb_io::threads::throttle::{Throttle, ThrottleControl};
use hearthdb_io::{codec, fs};
use hearthdb_state::snapshot::items::{ItemKindV1, ItemSink, ItemV2};
use serde::Deserialize;
use sled::IVec;

use crate::checkpoint::manifest::FileV1;
use crate::disk::files::{RemoveOnDrop, hash_file, sync_directory, verify_file};
use crate::disk::lock::retry_while_locked;

/// The only entry of the default tree.
const FORMAT_KEY: &str = "format";
const MAGIC: &[u8; 8] = b"HEARTHB\x02";
/// The tree of each [`ItemKindV1`], in the same order.
const ITEM_TREES: [&str; 3] = ["keys", "ages", "responses"];
const OVERFLOW_TREE: &str = "overflow";

const SEGMENT_BYTES: usize = 512 << 10;
/// Maximum size of a value in sled.
const ROW_BYTES_MAX: usize = 6144;
/// Maximum size of a key in sled.
const ROW_KEY_BYTES_MAX: usize = 256;
/// Maximum size of the format byte, the variant and the item count at the start of a row.
const ROW_HEADER_BYTES_MAX: usize = 8;
// sled splits a leaf at 17 entries and an index page at 257. A page also holds its two bounds.
const _: () = assert!(19 * (ROW_KEY_BYTES_MAX + ROW_BYTES_MAX + 32) < SEGMENT_BYTES / 4);
const _: () = assert!(259 * (ROW_KEY_BYTES_MAX + 32) < SEGMENT_BYTES / 4);
/// Number of empty rows inserted ahead of the one being filled. This is more than two leaves hold.
const PLACEHOLDER_ROWS: usize = 40;
/// Number of rows between throttling points.
const ROWS_PER_THROTTLE: u64 = 8;
/// Number of rows between syncs. A single large sync at the end would delay syncs of the log, which
/// shares the disk.
const SYNC_ROWS: u64 = 640;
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

/// A value in one of the [`ITEM_TREES`], in codec layout 2.
#[derive(Deserialize)]
enum RowV1<'a> {
    /// Items in ascending order.
    Items(#[serde(borrow)] Vec<ItemV2<'a>>),
    /// The numbers of the entries in the overflow tree, whose keys are big-endian. Their
    /// concatenation is an encoded `Items` row.
    Overflow(Range<u64>),
}

/// The variant indexes of [`RowV1`]. Rows are encoded in pieces, because items arrive one by one.
const ITEMS_VARIANT: u32 = 0;
const OVERFLOW_VARIANT: u32 = 1;

/// Writer for one base directory. Items must arrive in ascending order.
pub(super) struct BaseWriter<'a> {
    trees: TreeWriter<'a>,
    /// The kind and the key in sled of the current row.
    row_position: (ItemKindV1, IVec),
    /// The encoded items of the current row, and their number.
    row: Vec<u8>,
    row_items: u64,
    /// The key of the last item.
    last_key: Vec<u8>,
    /// Number of items in all rows.
    items: u64,
    /// Declared after `trees`, so that sled is closed before its files are removed.
    directory: RemoveOnDrop,
}

impl<'a> BaseWriter<'a> {
    /// Creates the directory, replacing anything that a killed process left there. The directory is
    /// removed if the writer is dropped.
    pub(super) fn create(path: PathBuf, throttle_control: &'a ThrottleControl) -> io::Result<Self> {
        drop(RemoveOnDrop::new(path.clone()));
        let directory = RemoveOnDrop::new(path);
        Ok(Self {
            trees: TreeWriter::create(directory.path(), throttle_control)?,
            row_position: (ItemKindV1::Key, IVec::default()),
            row: Vec::new(),
            row_items: 0,
            last_key: Vec::new(),
            items: 0,
            directory,
        })
    }

    /// Returns the number of bytes written so far.
    pub(super) fn bytes_written(&self) -> u64 {
        self.trees.bytes + self.row.len() as u64
    }

    /// Makes the directory durable and returns its files. The directory must not be written to
    /// afterwards.
    pub(super) fn finish(mut self) -> io::Result<(RemoveOnDrop, Vec<FileV1>)> {
        self.finish_row(self.row.len())?;
        self.trees.finish()?;
        let path = self.directory.path();
        read_unverified(path, |_| Ok(()))?;
        drop(open_sled(path)?);
        let (files, mut found) = (sync_files(path)?, 0);
        // This comes last, because each of the opens above can have erased data.
        read(path, &files, |_| {
            found += 1;
            Ok(())
        })?;
        if found != self.items {
            let reason = format!("wrote {} items, but read back {found}", self.items);
            return Err(corrupt_file(path, reason));
        }
        Ok((self.directory, files))
    }

    /// Stores the first `bytes` of the buffer as the current row, unless the row is empty.
    fn finish_row(&mut self, bytes: usize) -> io::Result<()> {
        if self.row_items == 0 {
            return Ok(());
        }
        let mut row = codec::encode_v2("row", &(ITEMS_VARIANT, self.row_items))?;
        row.extend_from_slice(&self.row[..bytes]);
        self.row.drain(..bytes);
        self.row_items = 0;
        let (kind, key) = self.row_position.clone();
        self.trees.insert(kind, key, row)
    }
}

impl ItemSink for BaseWriter<'_> {
    fn put(&mut self, item: &ItemV2<'_>) -> io::Result<()> {
        let (kind, key) = item
            .position()
            .ok_or_else(|| io::Error::other("a base cannot hold a metadata or end item"))?;
        let start = self.row.len();
        codec::append_v2(&mut self.row, "item", item)?;
        let row_key = &key[..key.len().min(ROW_KEY_BYTES_MAX)];
        let is_full = ROW_HEADER_BYTES_MAX + self.row.len() > ROW_BYTES_MAX;
        if self.items == 0 || kind != self.row_position.0 || (is_full && *row_key > *self.last_key)
        {
            self.finish_row(start)?;
            self.row_position = (kind, row_key.into());
        }
        key.clone_into(&mut self.last_key);
        self.row_items += 1;
        self.items += 1;
        Ok(())
    }
}

/// Writes rows to the trees of a new sled directory.
struct TreeWriter<'a> {
    /// The [`ITEM_TREES`], followed by the overflow tree. Each has a queue of the rows that are
    /// still placeholders.
    trees: Vec<(sled::Tree, VecDeque<(IVec, IVec)>)>,
    db: sled::Db,
    /// sled's data file.
    path: PathBuf,
    /// Number of entries in the overflow tree.
    overflow_parts: u64,
    /// Number of entries in all trees, and their size.
    rows: u64,
    bytes: u64,
    throttle: Throttle<'a>,
}

impl<'a> TreeWriter<'a> {
    fn create(dir: &Path, throttle_control: &'a ThrottleControl) -> io::Result<Self> {
        let db = open_sled(dir)?;
        db.insert(FORMAT_KEY, MAGIC).map_err(sled_error)?;
        // Create even the trees that stay empty, because a reader would otherwise create them.
        let mut trees = Vec::new();
        for name in ITEM_TREES.into_iter().chain([OVERFLOW_TREE]) {
            trees.push((db.open_tree(name).map_err(sled_error)?, VecDeque::new()));
        }
        Ok(Self {
            trees,
            db,
            path: dir.join("db"),
            overflow_parts: 0,
            rows: 0,
            bytes: 0,
            throttle: Throttle::new(throttle_control),
        })
    }

    /// Inserts an encoded row of any size.
    fn insert(&mut self, kind: ItemKindV1, key: IVec, mut row: Vec<u8>) -> io::Result<()> {
        if row.len() > ROW_BYTES_MAX {
            let first = self.overflow_parts;
            for part in row.chunks(ROW_BYTES_MAX) {
                let number = IVec::from(&self.overflow_parts.to_be_bytes());
                self.enqueue(ITEM_TREES.len(), number, part.into())?;
                self.overflow_parts += 1;
            }
            row = codec::encode_v2("row", &(OVERFLOW_VARIANT, first..self.overflow_parts))?;
        }
        self.enqueue(kind as usize, key, row.into())
    }

    /// Inserts a placeholder for `key`, and fills the oldest one whose leaf no longer splits.
    fn enqueue(&mut self, tree: usize, key: IVec, value: IVec) -> io::Result<()> {
        let (tree, queue) = &mut self.trees[tree];
        tree.insert(&key, IVec::default()).map_err(sled_error)?;
        self.rows += 1;
        self.bytes += (key.len() + value.len()) as u64;
        queue.push_back((key, value));
        if queue.len() > PLACEHOLDER_ROWS
            && let Some((key, value)) = queue.pop_front()
        {
            tree.insert(key, value).map_err(sled_error)?;
        }
        if self.rows.is_multiple_of(SYNC_ROWS) {
            fs::open(&self.path)?.sync_data()?;
        }
        if self.rows.is_multiple_of(ROWS_PER_THROTTLE) {
            self.throttle.pause();
        }
        Ok(())
    }

    /// Fills the remaining placeholders and closes sled.
    fn finish(self) -> io::Result<()> {
        for (tree, queue) in self.trees {
            for (key, value) in queue {
                tree.insert(key, value).map_err(sled_error)?;
            }
        }
        self.db.flush().map_err(sled_error)?;
        Ok(())
    }
}

/// Syncs every file and returns their names, sizes and hashes.
fn sync_files(dir: &Path) -> io::Result<Vec<FileV1>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        let (path, name) = (entry.path(), entry.file_name().to_string_lossy().into_owned());
        fs::open(&path)?.sync_all()?;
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
    sync_directory(dir)?;
    // The directory entry must be durable before a manifest refers to it.
    dir.parent().map_or(Ok(()), sync_directory)?;
    Ok(files)
}

/// Verifies the sizes and hashes of the files of the base at `path`, then passes its items to
/// `visit` in ascending order.
///
/// # Errors
/// Reports corruption, naming the file, if a file is corrupt or missing. Other errors come from
/// the file system, sled or `visit`.
pub(super) fn read(
    path: &Path,
    files: &[FileV1],
    mut visit: impl FnMut(ItemV2<'_>) -> io::Result<()>,
) -> io::Result<()> {
    verify_files(path, files)?;
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        if entry.file_type()?.is_file()
            && !files.iter().any(|file| *entry.file_name() == *file.name)
        {
            fs::remove_file(entry.path())?;
        }
    }
    let mut has_visited = false;
    let copied = copy_files(path, files).and_then(|copy| {
        read_and_verify(copy.path(), files, |item| {
            has_visited = true;
            visit(item)
        })
    });
    match copied {
        // A node must start on a full disk.
        Err(error) if is_disk_full_error(&error) && !has_visited => {
            read_and_verify(path, files, visit)
        }
        result => result,
    }
}

fn verify_files(dir: &Path, files: &[FileV1]) -> io::Result<()> {
    files.iter().try_for_each(|file| verify_file(&dir.join(&file.name), (file.bytes, file.hash)))
}

/// Copies a base to a temporary directory beside it.
fn copy_files(dir: &Path, files: &[FileV1]) -> io::Result<RemoveOnDrop> {
    // A killed process may have left one.
    drop(RemoveOnDrop::new(dir.with_extension("new")));
    let copy = RemoveOnDrop::new(dir.with_extension("new"));
    fs::create_dir(copy.path())?;
    for file in files {
        fs::copy(dir.join(&file.name), copy.path().join(&file.name))?;
    }
    Ok(copy)
}

/// Reads an intact base. Fails if sled has changed it, because items may then be missing.
fn read_and_verify(
    path: &Path,
    files: &[FileV1],
    visit: impl FnMut(ItemV2<'_>) -> io::Result<()>,
) -> io::Result<()> {
    let result = read_unverified(path, visit);
    if result.as_ref().is_err_and(is_disk_full_error) {
        return result;
    }
    match verify_files(path, files) {
        Ok(()) => result,
        Err(error) if is_corruption(&error) => {
            let reason =
                "a read failed while sled opened the directory. Check the disk, and try again";
            Err(with_path(path, &io::Error::other(reason)))
        }
        Err(error) => Err(error),
    }
}

fn read_unverified(path: &Path, visit: impl FnMut(ItemV2<'_>) -> io::Result<()>) -> io::Result<()> {
    // sled 0.34.7 panics if the fsync in its destructor fails. The caller discards what it has read.
    catch_unwind(AssertUnwindSafe(|| read_items(path, visit))).unwrap_or_else(|_| {
        let reason = "sled failed to close the directory. Check the disk";
        Err(with_path(path, &io::Error::other(reason)))
    })
}

fn read_items(path: &Path, mut visit: impl FnMut(ItemV2<'_>) -> io::Result<()>) -> io::Result<()> {
    let db = open_sled(path)?;
    if db.get(FORMAT_KEY).map_err(sled_error)?.as_deref() != Some(MAGIC) {
        let reason = "the directory is not a base, or another version of Hearth wrote it";
        return Err(corrupt_file(path, reason));
    }
    let overflow = db.open_tree(OVERFLOW_TREE).map_err(sled_error)?;
    for name in ITEM_TREES {
        for row in db.open_tree(name).map_err(sled_error)?.iter().values() {
            let (row, mut joined) = (row.map_err(sled_error)?, Vec::new());
            let mut row = codec::decode_v2("row", &row)?;
            if let RowV1::Overflow(Range { start, end }) = row {
                let parts = overflow.range(start.to_be_bytes()..end.to_be_bytes());
                for part in parts.values() {
                    joined.extend_from_slice(&part.map_err(sled_error)?);
                }
                row = codec::decode_v2("row", &joined)?;
            }
            let RowV1::Items(items) = row else {
                return Err(corrupt_file(path, "an overflow row holds no items"));
            };
            items.into_iter().try_for_each(&mut visit)?;
        }
    }
    Ok(())
}

/// Opens or creates a sled directory.
///
/// # Errors
/// Reports corruption, naming the directory, if it is corrupt.
fn open_sled(path: &Path) -> io::Result<sled::Db> {
    let config = |path: &Path| {
        sled::Config::new()
            .path(path)
            .segment_size(SEGMENT_BYTES)
            .cache_capacity(SLED_CACHE_BYTES)
            // Writers flush explicitly. By default, even an idle directory would be synced twice a
            // second.
            .flush_every_ms(None)
            .mode(sled::Mode::LowSpace)
    };
    let open_at = |path: &Path| {
        config(path).open().map_err(|error| match error {
            // sled has no dedicated error kind for this.
            sled::Error::Io(error) if error.to_string().starts_with("could not acquire lock") => {
                io::Error::new(io::ErrorKind::WouldBlock, error)
            }
            other => sled_error(other),
        })
    };
    let open = || fs::change(path, open_at);
    // sled's seven threads are shared by all directories and inherit the priority of the thread
    // that opens the first one. Later opens keep the caller's priority, which matters when a
    // snapshot is loaded on a busy machine.
    static HAS_OPENED: AtomicBool = AtomicBool::new(false);
    // Each attempt creates a hash map, which changes the seeds of this thread's later maps and tokio
    // runtimes. The number of attempts depends on real time, so a simulation uses another thread.
    let opened = if HAS_OPENED.load(Ordering::Relaxed) && !hearthdb_io::simulation::is_active() {
        retry_while_locked(open)
    } else {
        background::with_low_priority(|| retry_while_locked(open))
    };
    HAS_OPENED.store(true, Ordering::Relaxed);
    opened.map_err(|error| match error.kind() {
        io::ErrorKind::InvalidData => corrupt_file(path, error),
        _ => with_path(path, &error),
    })
}

fn sled_error(error: sled::Error) -> io::Error {
    match error {
        sled::Error::Io(error) => error,
        // sled reports some failed reads as corruption. Only the hashes can tell.
        other => io::Error::other(other),
    }
}
