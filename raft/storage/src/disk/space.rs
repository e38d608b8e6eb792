//! Free space on the disk that holds the data directory.
//!
//! If no quorum has `storage.disk_free_min`, the leader rejects writes that would grow the data
//! set. Reads and deletes continue, and writes resume automatically once space is available.
//! Meanwhile, deletes, votes and checkpoints use the remaining space. An overwrite also consumes
//! log and checkpoint space before it frees any, so below half of the limit every put is rejected.
//!
//! Another process may fill the disk completely. A *ballast* file is kept while space is available
//! and deleted when there is none. That frees space for pending writes and for startup, because
//! opening the log and the state writes a little. Once that space is used up too, writers block and
//! resume automatically when space becomes available.

use std::fs::{File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use hearthdb_io::fs;
use hearthdb_io::sys::{free_disk_bytes, is_disk_full_error};
use hearthdb_io::threads::blocking::blocking;

/// Size of the ballast, which covers the most that a startup writes: the log marker, the first
/// votes and two sled segments.
pub const BALLAST_BYTES: u64 = 16 << 20;

/// A file that reserves space for essential writes on a full disk.
#[derive(Debug, Clone)]
pub struct Ballast(PathBuf);

impl Ballast {
    /// Returns the ballast of `data_dir`.
    pub fn new(data_dir: &Path) -> Self {
        Self(data_dir.join("ballast"))
    }

    /// Deletes the ballast to free its space. Returns whether it existed.
    ///
    /// # Errors
    /// Fails if the file cannot be deleted.
    pub fn release(&self) -> io::Result<bool> {
        match fs::remove_file(&self.0) {
            Ok(()) => {
                tracing::warn!("the disk is full; released the ballast file");
                Ok(true)
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Calls `write`. If the disk is full, releases the ballast and calls it once more, so `write`
    /// must be restartable.
    ///
    /// # Errors
    /// Returns the error from `write` or from deleting the ballast.
    pub fn retry_if_full<T>(&self, mut write: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        match write() {
            Err(error) if is_disk_full_error(&error) && self.release()? => write(),
            result => result,
        }
    }

    /// Allocates the ballast's blocks without writing them. Also extends a ballast that a power
    /// loss left incomplete.
    fn reserve(&self) -> io::Result<()> {
        if std::fs::metadata(&self.0).is_ok_and(|found| found.len() == BALLAST_BYTES) {
            return Ok(());
        }
        let file: File =
            fs::open_with(&self.0, OpenOptions::new().write(true).create(true).truncate(false))?;
        rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, BALLAST_BYTES)?;
        Ok(())
    }
}

/// The free space of a disk. A disk that allows more kinds of writes is greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskSpace {
    pub free_bytes: u64,
    /// The node's `storage.disk_free_min`.
    pub free_min: u64,
}

impl DiskSpace {
    /// Returns whether free space is so low that the data set must not grow.
    pub fn is_low(self) -> bool {
        self.free_bytes < self.free_min
    }

    /// Returns whether free space is so low that all puts must be rejected, even those that shrink
    /// a value.
    pub fn is_critical(self) -> bool {
        self.free_bytes < self.free_min / 2
    }
}

impl Ord for DiskSpace {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        let rank = |it: &Self| (!it.is_critical(), !it.is_low(), it.free_bytes, it.free_min);
        rank(self).cmp(&rank(other))
    }
}

impl PartialOrd for DiskSpace {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

/// Interval between checks of the free space.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Monitors the free space and maintains the ballast. See the module documentation.
pub struct DiskMonitor {
    dir: PathBuf,
    _guard: fs::DirGuard,
    ballast: Ballast,
    free_min: u64,
    free_bytes: AtomicU64,
}

impl DiskMonitor {
    /// Checks the free space for `dir`, and releases the ballast if there is too little to start.
    ///
    /// # Errors
    /// Fails if the free space cannot be read or the ballast cannot be deleted.
    pub fn new(dir: &Path, free_min: u64) -> io::Result<Arc<Self>> {
        let ballast = Ballast::new(dir);
        let disk = Self {
            dir: dir.to_owned(),
            _guard: fs::DirGuard::new(dir),
            ballast,
            free_min,
            free_bytes: AtomicU64::new(0),
        };
        disk.refresh()?;
        if disk.free_bytes() < BALLAST_BYTES && disk.ballast.release()? {
            disk.refresh()?;
        }
        Ok(Arc::new(disk))
    }

    /// Returns the number of bytes available to an unprivileged process, as of the last check.
    pub fn free_bytes(&self) -> u64 {
        self.free_bytes.load(Ordering::Relaxed)
    }

    /// Returns the free space as of the last check, with the configured minimum.
    pub fn space(&self) -> DiskSpace {
        DiskSpace { free_bytes: self.free_bytes(), free_min: self.free_min }
    }

    /// See [`DiskSpace::is_low`].
    pub fn is_low(&self) -> bool {
        self.space().is_low()
    }

    /// Checks the free space periodically until the future is dropped. A hung disk blocks only this
    /// task.
    pub async fn run(self: Arc<Self>) {
        let mut tick = tokio::time::interval(POLL_INTERVAL);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tick.tick().await;
            let was_low = self.is_low();
            let disk = Arc::clone(&self);
            match blocking(move || disk.refresh()).await {
                Ok(Ok(())) => {}
                Ok(Err(error)) => tracing::warn!(%error, "failed to check free disk space"),
                Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                // The runtime is shutting down.
                Err(_) => return,
            }
            let (free_bytes, free_min) = (self.free_bytes(), self.free_min);
            match (was_low, self.is_low()) {
                (false, true) => {
                    tracing::error!(
                        free_bytes,
                        free_min,
                        "the disk is nearly full; writes that grow the data set need a quorum \
                         of other nodes"
                    )
                }
                (true, false) => tracing::info!(
                    free_bytes,
                    free_min,
                    "free disk space is above the minimum again"
                ),
                _ => {}
            }
        }
    }

    fn refresh(&self) -> io::Result<()> {
        let free = free_disk_bytes(&self.dir)?;
        self.free_bytes.store(free, Ordering::Relaxed);
        // Best effort: without the ballast, only the next start on a full disk is at risk.
        if free >= self.free_min.saturating_add(2 * BALLAST_BYTES)
            && let Err(error) = self.ballast.reserve()
        {
            tracing::debug!(%error, "failed to allocate the ballast file");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use tempfile::TempDir;

    use super::*;

    #[test]
    fn keeps_ballast_while_space_is_available() {
        let dir = TempDir::new().unwrap();
        let ballast = dir.path().join("ballast");
        let healthy = DiskMonitor::new(dir.path(), 0).unwrap();
        assert!(!healthy.is_low() && healthy.free_bytes() > 0);
        assert_eq!(fs::metadata(&ballast).unwrap().len(), BALLAST_BYTES);
        let low = DiskMonitor::new(dir.path(), u64::MAX).unwrap();
        assert!(low.is_low() && low.space().is_critical());
        let half = DiskMonitor::new(dir.path(), low.free_bytes() / 2 * 3).unwrap();
        assert!(half.is_low() && !half.space().is_critical());
        assert!(ballast.exists(), "the ballast is released only if startup would fail otherwise");
    }

    #[test]
    fn full_disk_releases_ballast_and_retries_once() {
        let dir = TempDir::new().unwrap();
        let ballast = Ballast::new(dir.path());
        let mut calls = 0;
        let mut full = || {
            calls += 1;
            Err::<(), _>(io::Error::from(io::ErrorKind::StorageFull))
        };
        assert!(ballast.retry_if_full(&mut full).is_err());
        ballast.reserve().unwrap();
        // Simulate a ballast that a power loss left incomplete.
        OpenOptions::new().write(true).open(&ballast.0).unwrap().set_len(7).unwrap();
        ballast.reserve().unwrap();
        assert_eq!(fs::metadata(&ballast.0).unwrap().len(), BALLAST_BYTES);
        assert!(ballast.retry_if_full(&mut full).is_err());
        assert_eq!(calls, 3);
        assert!(!ballast.0.exists());
    }
}
