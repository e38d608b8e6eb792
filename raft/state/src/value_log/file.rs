//! A value file: the on-disk form of one segment.
//!
//! | bytes | contents |
//! |---|---|
//! | 8 | magic: `HEARTHV` and the byte 1 |
//! | … | the bytes of the segment |
//! | … | its [`SegmentIndex`], in a checksummed frame |
//!
//! The manifest records the size and hash of the whole file ([`ValueFileV1`]). The number of files
//! that stay open is [bounded](super::directory::open_value_files_max).

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::{fmt, io};

use hearthdb_io::storage_error::{corrupt_file, is_descriptor_shortage, with_path};
use hearthdb_io::sys::{is_disk_full_error, write_behind};
use hearthdb_io::{codec, fs};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::Xxh3;

use crate::value_log::directory::ValueDirectory;
use crate::value_log::index::SegmentIndex;

const MAGIC: &[u8; 8] = b"HEARTHV\x01";
/// The offset of the segment's first byte.
pub(super) const DATA_OFFSET: u64 = MAGIC.len() as u64;
/// Number of bytes between syncs. A single large sync at the end would delay syncs of the Raft log,
/// which shares the disk. A volume of 125 MB/s, or of 500 IOPS, writes this much in 17 ms.
const SYNC_BYTES: u64 = 2 << 20;
/// Size of one read when a whole file is verified.
const SCRUB_CHUNK_BYTES: usize = 256 << 10;

/// A file is read ahead in regions of this size. A volume of 125 MB/s reads one in 34 ms, which
/// bounds the delay for a sync of the Raft log.
const REGION_BYTES: usize = 4 << 20;
/// Number of reads from which their reader counts as a scan.
pub(super) const SCAN_READS_MIN: usize = 16;
/// Number of regions that can be read ahead. They cover two full segments.
const REGIONS_MAX: usize = (128 << 20) / REGION_BYTES;
/// Number of reads by scans from a region after which all of it is read. On a volume that counts
/// 256 KiB as one operation, that costs at most 24 more.
pub(super) const REGION_READS_MAX: u8 = 8;

/// The manifest's description of a finished value file.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ValueFileV1 {
    /// The number in the file's name. The contents do not depend on it.
    pub number: u64,
    pub bytes: u64,
    /// The 64-bit XXH3 hash of the contents.
    pub hash: u64,
    /// The offset at which the index begins.
    pub index_offset: u64,
}

/// A handle to a value file. If the file is obsolete, dropping the handle deletes it.
#[derive(Debug)]
pub struct ValueFile {
    pub(super) directory: Arc<ValueDirectory>,
    pub(super) number: u64,
    path: PathBuf,
    /// Set once the file is complete and synced.
    descriptor: OnceLock<ValueFileV1>,
    pub(super) is_obsolete: AtomicBool,
    /// Whether the durable manifest lists the file.
    is_listed: AtomicBool,
    /// Whether a read has failed since the file was last verified.
    is_suspect: AtomicBool,
    /// The addresses of the corrupt values that no member could supply.
    lost_values: Mutex<BTreeSet<u64>>,
    /// The last revision whose change needs unreadable bytes of the file, or 0.
    damaged_revision: AtomicU64,
    /// The number of reads by scans from each region, up to 255.
    region_reads: [AtomicU8; REGIONS_MAX],
}

impl ValueFile {
    fn new(directory: &Arc<ValueDirectory>, number: u64) -> Arc<Self> {
        Arc::new(Self {
            directory: Arc::clone(directory),
            number,
            path: directory.path(number),
            descriptor: OnceLock::new(),
            is_obsolete: AtomicBool::new(false),
            is_listed: AtomicBool::new(false),
            is_suspect: AtomicBool::new(false),
            lost_values: Mutex::default(),
            damaged_revision: AtomicU64::new(0),
            region_reads: Default::default(),
        })
    }

    /// Checks the format of a finished file and reads its index.
    pub(super) fn open(
        directory: &Arc<ValueDirectory>,
        descriptor: &ValueFileV1,
    ) -> io::Result<(Arc<Self>, SegmentIndex)> {
        let this = Self::new(directory, descriptor.number);
        this.descriptor.get_or_init(|| *descriptor);
        let index = this.read_index();
        let mut magic = [0; MAGIC.len()];
        this.read_at(&this.open_for_reading()?, &mut magic, 0)?;
        if magic != *MAGIC {
            // The manifest's hash tells a newer format from a flipped bit.
            if this.verify(|| ()).is_ok() {
                let (path, [.., found], [.., known]) = (this.path.display(), magic, MAGIC);
                let message = format!(
                    "{path} has format {found}, but this release supports only format {known}. A \
                     newer Hearth wrote it. Start the node with that release"
                );
                return Err(io::Error::new(io::ErrorKind::Unsupported, message));
            }
            drop(this.report_damage(this.corruption_error("its header is invalid")));
        }
        Ok((this, index?))
    }

    /// Checks the size of a finished file and reads its index.
    pub(super) fn read_index(&self) -> io::Result<SegmentIndex> {
        let (file, descriptor) = (self.open_for_reading()?, self.descriptor());
        let bytes = file.metadata()?.len();
        let index_bytes = bytes.checked_sub(descriptor.index_offset);
        let index_bytes = index_bytes.and_then(|bytes| usize::try_from(bytes).ok());
        let Some(index_bytes) = index_bytes.filter(|_| bytes == descriptor.bytes) else {
            let expected = descriptor.bytes;
            return Err(self.corruption_error(format!("has {bytes} bytes, expected {expected}")));
        };
        let mut frame = vec![0; index_bytes];
        self.read_at(&file, &mut frame, descriptor.index_offset)?;
        codec::decode_frame(&frame, 0)
            .ok_or_else(|| self.corruption_error("the checksum of its index does not match"))
    }

    /// Calls `read`, and once more if it fails. A second failure marks the file as suspect.
    pub(super) fn read_with_retry<T>(
        &self,
        read: impl Fn(&Self) -> io::Result<T>,
    ) -> io::Result<T> {
        read(self).or_else(|_| read(self)).map_err(|error| self.report_damage(error))
    }

    /// Opens a file whose index is corrupt. Returns what the index still says about the location of
    /// values, if that is plausible. A wrong location is harmless, because each value has a digest.
    pub(super) fn salvage(
        directory: &Arc<ValueDirectory>,
        descriptor: &ValueFileV1,
    ) -> Option<(Arc<Self>, SegmentIndex)> {
        let this = Self::new(directory, descriptor.number);
        this.descriptor.get_or_init(|| *descriptor);
        let (mut file, mut frame) = (this.open_for_reading().ok()?, Vec::new());
        file.seek(SeekFrom::Start(descriptor.index_offset)).ok()?;
        // The bytes before an unreadable sector may suffice.
        drop(file.read_to_end(&mut frame));
        Some((this, SegmentIndex::salvage(&frame, descriptor.index_offset)?))
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn is_finished(&self) -> bool {
        self.descriptor.get().is_some()
    }

    /// Returns the manifest entry. The file must be finished.
    pub fn descriptor(&self) -> ValueFileV1 {
        assert!(self.is_finished(), "the value file is still being written");
        self.descriptor.get().copied().unwrap_or_default()
    }

    /// Schedules the file for deletion when the last handle is dropped. No manifest may list it.
    pub fn mark_obsolete(&self) {
        let is_listed = self.is_listed.load(Ordering::SeqCst);
        assert!(!is_listed, "{} is in the manifest, and must not be deleted", self.path.display());
        self.is_obsolete.store(true, Ordering::SeqCst);
    }

    /// Records whether the durable manifest lists the file.
    pub fn set_listed(&self, is_listed: bool) {
        self.is_listed.store(is_listed, Ordering::SeqCst);
    }

    pub fn is_obsolete(&self) -> bool {
        self.is_obsolete.load(Ordering::SeqCst)
    }

    /// Opens the file for [`ValueFile::read_at`].
    pub(super) fn open_for_reading(&self) -> io::Result<File> {
        fs::open(&self.path).map_err(|error| self.classify_read_error(&error))
    }

    /// Fills `buffer` from `offset` on. The caller must verify the bytes.
    pub(super) fn read_at(&self, file: &File, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        file.read_exact_at(buffer, offset).map_err(|error| self.classify_read_error(&error))
    }

    /// Prepares a read at `offset` that is one of many. Values are stored in write order, not key
    /// order, so a list would read every page separately. After a few such reads, this loads their
    /// region into the page cache. It blocks, because a hint would flood the disk's queue.
    pub(super) fn prepare_scan(&self, file: &File, offset: u64) {
        let region = offset / REGION_BYTES as u64;
        if self.count_scan(region) {
            let _turn = self.directory.region_load.lock();
            if let Err(error) =
                file.read_at(&mut vec![0; REGION_BYTES], region * REGION_BYTES as u64)
            {
                // The caller's own read tells whether its bytes are affected.
                tracing::debug!(%error, file = %self.path.display(), "failed to load a region");
            }
        }
    }

    /// Counts a read, and returns whether to load its region. That happens only once, because a
    /// store that does not fit in memory would evict it unused.
    pub(super) fn count_scan(&self, region: u64) -> bool {
        let reads = usize::try_from(region).ok().and_then(|it| self.region_reads.get(it));
        let count = |reads: &AtomicU8| {
            reads.try_update(Ordering::Relaxed, Ordering::Relaxed, |it| it.checked_add(1))
        };
        reads.map(count) == Some(Ok(REGION_READS_MAX))
    }

    /// Verifies the whole of a finished file against its hash. Calls `pause` after each read.
    ///
    /// # Errors
    /// Reports corruption if the file has changed. Other errors come from the file system.
    pub fn verify(&self, mut pause: impl FnMut()) -> io::Result<()> {
        let (file, expected) = (self.open_for_reading()?, self.descriptor());
        let (mut chunk, mut hasher, mut offset) = (vec![0; SCRUB_CHUNK_BYTES], Xxh3::new(), 0);
        while offset < expected.bytes {
            chunk.truncate(usize::try_from(expected.bytes - offset).unwrap_or(usize::MAX));
            self.read_at(&file, &mut chunk, offset)?;
            hasher.update(&chunk);
            offset += chunk.len() as u64;
            pause();
        }
        if (hasher.digest(), file.metadata()?.len()) != (expected.hash, expected.bytes) {
            return Err(self.corruption_error("the checksum does not match the manifest"));
        }
        let scrubbed_bytes = &self.directory.counters.scrubbed_bytes;
        scrubbed_bytes.fetch_add(expected.bytes, Ordering::Relaxed);
        Ok(())
    }

    /// Marks the file as suspect because a read failed with `error`, which it returns.
    pub fn report_damage(&self, error: io::Error) -> io::Error {
        if !self.is_suspect() && !is_descriptor_shortage(&error) {
            tracing::warn!(%error, "failed to read a value file; it will be verified");
            self.mark_suspect();
        }
        error
    }

    /// Requests that the file be verified and, if necessary, repaired.
    pub fn mark_suspect(&self) {
        self.is_suspect.store(true, Ordering::SeqCst);
        self.directory.suspicion.notify_one();
    }

    pub fn is_suspect(&self) -> bool {
        self.is_suspect.load(Ordering::SeqCst)
    }

    /// Records that the file was verified, and that only the values at these addresses are corrupt.
    pub fn clear_suspicion(&self, lost_values: BTreeSet<u64>) {
        *self.lost_values() = lost_values;
        self.is_suspect.store(false, Ordering::SeqCst);
    }

    /// Returns the addresses of the corrupt values that no member could supply.
    pub fn lost_values(&self) -> MutexGuard<'_, BTreeSet<u64>> {
        self.lost_values.lock()
    }

    /// Records the last revision whose change needs unreadable bytes of the file, or 0 for none.
    pub fn set_damaged_revision(&self, revision: u64) {
        self.damaged_revision.store(revision, Ordering::SeqCst);
    }

    pub(super) fn damaged_revision(&self) -> u64 {
        self.damaged_revision.load(Ordering::SeqCst)
    }

    pub(super) fn is_lost(&self, address: u64) -> bool {
        self.lost_values().contains(&address)
    }

    pub(super) fn corruption_error(&self, reason: impl fmt::Display) -> io::Error {
        corrupt_file(&self.path, reason)
    }

    /// Separates corruption from failures that may pass, such as `EIO`.
    fn classify_read_error(&self, error: &io::Error) -> io::Error {
        match error.kind() {
            io::ErrorKind::NotFound => self.corruption_error("the file is missing"),
            io::ErrorKind::UnexpectedEof => self.corruption_error("the file is truncated"),
            _ => with_path(&self.path, error),
        }
    }
}

impl Drop for ValueFile {
    fn drop(&mut self) {
        self.directory.open_files.remove(&self.number);
        if *self.is_obsolete.get_mut() {
            self.directory.remove(std::mem::take(&mut self.path));
        }
    }
}

/// Writes a new value file.
///
/// A write that finds the disk full may be repeated, because it loses no earlier data. After any
/// other failure, and after any failed sync, the kernel may have dropped dirty pages, so every
/// later call fails (invariant 6 in `architecture.md`).
pub(super) struct FileWriter {
    pub(super) handle: Arc<ValueFile>,
    /// Whether no Raft log is in use. Writes then keep the disk busy instead of waiting for a sync
    /// every [`SYNC_BYTES`].
    pub(super) is_offline: bool,
    /// Created by the first write, and closed once the file is finished.
    file: Option<File>,
    /// Boxed because its state takes 576 bytes.
    hasher: Box<Xxh3>,
    /// Number of bytes written, including the magic.
    bytes: u64,
    synced_bytes: u64,
    failure: Option<String>,
}

impl FileWriter {
    pub(super) fn new(directory: &Arc<ValueDirectory>) -> Self {
        Self {
            handle: ValueFile::new(directory, directory.allocate()),
            is_offline: false,
            file: None,
            hasher: Box::default(),
            bytes: 0,
            synced_bytes: 0,
            failure: None,
        }
    }

    /// Appends `bytes`. If the disk is full, nothing counts as written.
    pub(super) fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.bytes == 0 {
            self.write_at_end(MAGIC)?;
        }
        self.write_at_end(bytes)?;
        if self.is_offline
            && let Some(file) = &self.file
        {
            write_behind(file);
        } else if self.bytes - self.synced_bytes >= SYNC_BYTES {
            self.sync()?;
        }
        Ok(())
    }

    /// Appends the index and syncs the file, but not its directory entry.
    pub(super) fn finish(&mut self, index: &SegmentIndex) -> io::Result<()> {
        let index_offset = self.write_index(index)?;
        self.sync()?;
        self.file = None;
        self.handle.descriptor.get_or_init(|| ValueFileV1 {
            number: self.handle.number,
            bytes: self.bytes,
            hash: self.hasher.digest(),
            index_offset,
        });
        Ok(())
    }

    /// Appends `index` in pieces, because it lists every deleted key, and returns its offset. If the
    /// disk is full, nothing counts as written.
    fn write_index(&mut self, index: &SegmentIndex) -> io::Result<u64> {
        let (bytes, synced_bytes, hasher) = (self.bytes, self.synced_bytes, self.hasher.clone());
        if let Err(error) = codec::write_frame(index, |piece| self.write(piece)) {
            (self.bytes, self.synced_bytes, self.hasher) = (bytes, synced_bytes, hasher);
            return Err(error);
        }
        Ok(bytes.max(DATA_OFFSET))
    }

    fn write_at_end(&mut self, bytes: &[u8]) -> io::Result<()> {
        if let Some(failure) = &self.failure {
            return Err(io::Error::other(failure.clone()));
        }
        let written = self.handle.directory.begin_change().and_then(|_guard| {
            let file = match &self.file {
                Some(file) => file,
                None => self.file.insert(fs::create(&self.handle.path)?),
            };
            file.write_all_at(bytes, self.bytes)
        });
        match written {
            Ok(()) => {}
            Err(error) if is_disk_full_error(&error) => {
                return Err(with_path(&self.handle.path, &error));
            }
            Err(error) => return Err(self.fail(&error)),
        }
        self.hasher.update(bytes);
        self.bytes += bytes.len() as u64;
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        let synced = self.file.as_ref().map_or(Ok(()), File::sync_data);
        synced.map_err(|error| self.fail(&error))?;
        self.synced_bytes = self.bytes;
        Ok(())
    }

    fn fail(&mut self, error: &io::Error) -> io::Error {
        let failure = with_path(&self.handle.path, error).to_string();
        io::Error::other(self.failure.insert(failure).clone())
    }
}
