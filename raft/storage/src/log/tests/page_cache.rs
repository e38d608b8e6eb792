//! Verifies with cachestat(2), available since Linux 6.5, that the log leaves no dirty pages
//! behind.
//!
//! tmpfs and overlayfs do not report dirty pages, so each test mounts its own ext4 file system.

use std::os::unix::fs::FileExt;
use std::process::Command;

use super::*;

/// An ext4 file system on a loop device, which is unmounted on drop.
struct Volume(PathBuf);

impl Volume {
    fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        drop(Command::new("umount").arg("-l").arg(&self.0).status());
    }
}

/// Mounts an ext4 file system in `parent` and checks that it reports dirty pages.
fn mount(parent: &TempDir) -> Volume {
    let script =
        "mkdir disk && truncate -s 256M image && mkfs.ext4 -qF image && mount -o loop image disk";
    let mounted = Command::new("sh").args(["-c", script]).current_dir(parent).status();
    assert!(mounted.unwrap().success(), "cannot mount an ext4 image. Run as root");
    let volume = Volume(parent.path().join("disk"));
    let probe = volume.path().join("probe");
    fs::write(&probe, [1; 5000]).unwrap();
    assert_ne!(unwritten_pages(&probe).expect("cachestat needs Linux 6.5 or later"), 0);
    File::open(&probe).unwrap().sync_data().unwrap();
    assert_eq!(unwritten_pages(&probe).unwrap(), 0);
    volume
}

/// A killed process can leave unsynced writes in the page cache. The next startup reads them, and
/// openraft treats them as durable.
#[tokio::test]
#[ignore = "needs root: mounts an ext4 file system on a loop device"]
async fn startup_syncs_dirty_pages_left_by_killed_process() {
    let parent = TempDir::new().unwrap();
    let dir = mount(&parent);
    let mut log = open_default(dir.path()).unwrap();
    append(&mut log, entries(0..50, 1000)).await;
    drop(log);
    let files = || wal_files(dir.path()).into_iter();
    let unwritten = || files().map(|path| unwritten_pages(&path)).sum::<io::Result<u64>>();
    assert_eq!(unwritten().unwrap(), 0, "after an append");
    // Rewrite the same bytes, as if this had been the process's last action before it was killed.
    for path in files() {
        let bytes = fs::read(&path).unwrap();
        let file = File::options().write(true).open(&path).unwrap();
        file.write_all_at(&bytes, 0).unwrap();
    }
    let before = unwritten().unwrap();
    assert_ne!(before, 0, "rewriting the files must dirty their pages");
    let log = open_default(dir.path()).unwrap();
    assert_eq!(unwritten().unwrap(), 0, "of {before} pages");
    drop(log);
}

/// Data that is reported durable has left no dirty pages.
#[tokio::test]
#[ignore = "needs root: mounts an ext4 file system on a loop device"]
async fn data_reported_durable_is_on_disk() {
    let parent = TempDir::new().unwrap();
    let dir = mount(&parent);
    let options = LogOptions { segment_bytes: 64 << 10, ..LogOptions::default() };
    let mut log = open_log(dir.path(), &options).unwrap();
    // Check only the newest segment. Full segments are truncated, which only affects bytes after
    // their last frame.
    let unwritten = || unwritten_pages(wal_files(dir.path()).last().unwrap()).unwrap();
    for index in 0..200 {
        append(&mut log, [entry(index, 1000)]).await;
        assert_eq!(unwritten(), 0, "after entry {index}");
    }
    log.save_vote(&Vote::new(1, 2)).await.unwrap();
    assert_eq!(unwritten(), 0, "after a vote");
    log.truncate_after(Some(log_id(2))).await.unwrap();
    assert_eq!(unwritten(), 0, "after a truncation");
}

/// Returns the number of dirty or in-writeback pages of a file, using cachestat(2).
fn unwritten_pages(path: &Path) -> io::Result<u64> {
    use std::os::fd::AsRawFd;
    /// The syscall number, which is the same on every architecture.
    const CACHESTAT: libc::c_long = 451;
    let file = File::open(path)?;
    // Offset and length. A length of 0 means the rest of the file.
    let range = [0u64; 2];
    // Cached, dirty, in writeback, evicted, recently evicted.
    let mut counts = [0u64; 5];
    #[allow(unsafe_code, reason = "there is no safe wrapper")]
    // SAFETY: both arrays have the layout that the kernel reads and writes, and outlive the call.
    let result = unsafe {
        libc::syscall(CACHESTAT, file.as_raw_fd(), range.as_ptr(), counts.as_mut_ptr(), 0)
    };
    if result == 0 { Ok(counts[1] + counts[2]) } else { Err(io::Error::last_os_error()) }
}
