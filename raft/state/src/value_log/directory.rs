//! The directory that holds the value files, and the state that all of them share.

use std::fs::File;
use std::hash::Hash;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::{fmt, io};

use bytes::Bytes;
use hearthdb_io::fs::{self, remove_if_exists};
use hearthdb_io::sys::free_disk_bytes;
use hearthdb_io::threads::blocking::BlockingPool;
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{DefaultHashBuilder, OptionsBuilder, Weighter};
use rustix::process::{Resource, getrlimit};
use tokio::sync::Notify;

use crate::value_log::replicas::Replicas;

const FILE_PREFIX: &str = "values-";
/// Maximum number of concurrent reads of values.
const READS_MAX: usize = 16;
/// A value must fit in one shard. With four, the smallest allowed cache holds the largest value.
const CACHE_SHARDS: usize = 4;
/// Memory that a cached value needs in addition to its bytes.
const CACHE_ENTRY_OVERHEAD_BYTES: u64 = 128;
/// Assumed size of a cached value. It only sizes the cache's record of evicted keys.
const CACHE_ENTRY_TYPICAL_BYTES: u64 = 4096;
/// The summaries of deletions may take the size of the cache divided by this, in addition to it.
const SUMMARY_CACHE_DIVISOR: u64 = 4;

/// The number of a file and the address of a value in it.
pub(super) type CacheKey = (u64, u64);

/// The location of the value files, their read cache and their health.
pub struct ValueDirectory {
    path: PathBuf,
    next_number: AtomicU64,
    /// Verified values that were read from files.
    pub(super) cache: Cache<CacheKey, Bytes, ValueWeighter>,
    /// The summaries of the deletions in each file. Values would displace them from a shared cache.
    pub(super) summaries: Cache<u64, Bytes, ValueWeighter>,
    /// Recently read files, by number. Opening one may block.
    pub(super) open_files: Cache<u64, Arc<File>>,
    /// Held while a region of a file is read ahead.
    pub(super) region_load: Mutex<()>,
    pub counters: ValueCounters,
    /// The threads on which async tasks read values.
    pub reads: BlockingPool,
    pub replicas: Replicas,
    /// Notified when a file becomes suspect.
    pub suspicion: Notify,
    /// The obsolete files that could not be removed.
    pending_removals: Mutex<Vec<PathBuf>>,
    /// Read-locked during every change to the directory.
    is_closed: RwLock<bool>,
}

/// Counts since the metrics were last read.
#[derive(Debug, Default)]
pub struct ValueCounters {
    pub cache_hits: AtomicU64,
    pub cache_misses: AtomicU64,
    pub collected_bytes: AtomicU64,
    pub scrubbed_bytes: AtomicU64,
    #[cfg(test)]
    pub(super) deletion_blocks: AtomicU64,
}

#[derive(Clone)]
pub(super) struct ValueWeighter;

impl<K> Weighter<K, Bytes> for ValueWeighter {
    fn weight(&self, _: &K, value: &Bytes) -> u64 {
        value.len() as u64 + CACHE_ENTRY_OVERHEAD_BYTES
    }
}

fn new_cache<K: Eq + Hash>(
    bytes: u64,
    shards: usize,
) -> io::Result<Cache<K, Bytes, ValueWeighter>> {
    let entries = usize::try_from(bytes / CACHE_ENTRY_TYPICAL_BYTES);
    let options = OptionsBuilder::new()
        .shards(shards)
        .weight_capacity(bytes)
        .estimated_items_capacity(entries.unwrap_or(usize::MAX).max(1))
        .build()
        .map_err(io::Error::other)?;
    let hasher = DefaultHashBuilder::default();
    Ok(Cache::with_options(options, ValueWeighter, hasher, DefaultLifecycle::default()))
}

/// Returns the number of value files that stay open between reads, in a process with this soft limit.
/// A read of any other file needs a blocking thread, even if the value is in the page cache.
pub fn open_value_files_max(descriptor_limit: usize) -> usize {
    (descriptor_limit / 64).clamp(32, 4096)
}

/// Returns the name of the value file with this number.
pub fn file_name(number: u64) -> String {
    format!("{FILE_PREFIX}{number:08}")
}

/// Parses the number of a value file from its name.
pub fn parse_file_number(name: &str) -> Option<u64> {
    name.strip_prefix(FILE_PREFIX)?.parse().ok()
}

impl ValueDirectory {
    /// Uses the existing directory `path`, with a cache of at most `cache_bytes`.
    ///
    /// # Errors
    /// Fails if the directory cannot be listed.
    pub fn new(path: &Path, cache_bytes: u64) -> io::Result<Arc<Self>> {
        let mut last_number = 0;
        for entry in fs::read_dir(path)? {
            let number = entry?.file_name().to_str().and_then(parse_file_number);
            last_number = last_number.max(number.unwrap_or(0));
        }
        let descriptor_limit = getrlimit(Resource::Nofile).current;
        let descriptor_limit =
            descriptor_limit.and_then(|it| it.try_into().ok()).unwrap_or(usize::MAX);
        Ok(Arc::new(Self {
            path: path.to_owned(),
            next_number: AtomicU64::new(last_number + 1),
            cache: new_cache(cache_bytes, CACHE_SHARDS)?,
            summaries: new_cache(cache_bytes / SUMMARY_CACHE_DIVISOR, 1)?,
            open_files: Cache::new(open_value_files_max(descriptor_limit)),
            region_load: Mutex::default(),
            counters: ValueCounters::default(),
            reads: BlockingPool::new(READS_MAX),
            replicas: Replicas::default(),
            suspicion: Notify::new(),
            pending_removals: Mutex::default(),
            is_closed: RwLock::new(false),
        }))
    }

    /// Returns an unused file number.
    pub fn allocate(&self) -> u64 {
        self.next_number.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns the path of the directory, which also holds the rest of the checkpoint.
    pub fn root(&self) -> &Path {
        &self.path
    }

    /// Returns the path of the file with this number.
    pub fn path(&self, number: u64) -> PathBuf {
        self.path.join(file_name(number))
    }

    /// Fails with `StorageFull` if fewer than `bytes` are free. Blocks on disk I/O.
    pub fn check_space(&self, bytes: u64) -> io::Result<()> {
        match free_disk_bytes(&self.path) {
            Ok(free) if free < bytes => Err(io::Error::new(
                io::ErrorKind::StorageFull,
                format!("{bytes} bytes are needed, but only {free} are free"),
            )),
            // If the free space is unknown, the write itself shows whether it fits.
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Returns the memory that the cache uses, in bytes.
    pub fn cache_bytes(&self) -> u64 {
        self.cache.weight()
    }

    /// Removes an obsolete file or directory, whose name must never be used again. If that fails,
    /// [`ValueDirectory::retry_removals`] tries again. Blocks on disk I/O.
    pub fn remove(&self, path: PathBuf) {
        if let Err(error) = self.try_remove(&path) {
            let name = path.display();
            tracing::warn!(%error, path = %name, "failed to remove an obsolete file; will retry");
            self.pending_removals.lock().push(path);
        }
    }

    fn try_remove(&self, path: &Path) -> io::Result<()> {
        // The next startup removes whatever is left behind.
        let Ok(_guard) = self.begin_change() else {
            return Ok(());
        };
        remove_if_exists(path)
    }

    /// Returns whether [`ValueDirectory::retry_removals`] has anything to do.
    pub fn has_pending_removals(&self) -> bool {
        !self.pending_removals.lock().is_empty()
    }

    /// Repeats the removals that have failed. Blocks on disk I/O.
    pub fn retry_removals(&self) {
        let mut paths = std::mem::take(&mut *self.pending_removals.lock());
        paths.retain(|path| self.try_remove(path).is_err());
        self.pending_removals.lock().append(&mut paths);
    }

    /// Makes the names of new files durable.
    pub(super) fn sync(&self) -> io::Result<()> {
        fs::open(&self.path)?.sync_all()
    }

    /// Returns a guard that delays [`ValueDirectory::close`]. Fails if the directory is closed.
    pub(super) fn begin_change(&self) -> io::Result<RwLockReadGuard<'_, bool>> {
        match self.is_closed.read() {
            is_closed if *is_closed => Err(io::Error::other("the store is closed")),
            guard => Ok(guard),
        }
    }

    /// Waits for changes in progress and rejects all further ones. Reads still work.
    pub fn close(&self) {
        *self.is_closed.write() = true;
    }
}

impl fmt::Debug for ValueDirectory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ValueDirectory({})", self.path.display())
    }
}
