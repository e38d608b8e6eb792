//! A simulated disk for power loss tests. Synced data always survives a power loss, and unsynced
//! data may or may not.
//!
//! **Design.** An in-memory file system, mounted through `/dev/fuse`, keeps two images: the state
//! visible to processes and the durable state. Only fsync, fdatasync and writes with `O_SYNC` or
//! `O_DSYNC` make data durable. `sync_file_range`, kernel writeback of mapped pages, closing a file
//! and the passage of time do not, because none of them guarantees durability. A test calls
//! [`Disk::cut_power`] to freeze the disk, kills the processes that use it, and calls
//! [`Disk::restore_power`] to remount the data that survives a given [`Loss`].
//!
//! | Module | Purpose |
//! |---|---|
//! | `contents` | File data in both images |
//! | `rules` | Power loss modes and directory durability semantics |
//! | `image` | Inodes and directory entries in both images |
//! | `requests` | FUSE request handlers |
//! | `trigger` | Cutting the power at a chosen step |
//!
//! **Known limitations.** Linux only, and requires root and `/dev/fuse`. A page written several
//! times since its last sync is either lost or keeps its latest contents, never an intermediate
//! version. The disk never fills up. Hard links, symbolic links and extended attributes are not
//! supported.

mod contents;
mod image;
mod requests;
pub mod rules;
pub mod trigger;

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use fuser::{BackgroundSession, Config, MountOption};
use rand::rngs::StdRng;

use self::image::{Image, ROOT};
use self::requests::{Power, SharedDisk};
use self::rules::{DirectorySemantics, Loss};
use self::trigger::Trigger;
use crate::volume::run;

/// A disk that can simulate power loss. It is unmounted on drop.
#[derive(Debug)]
pub struct Disk {
    path: PathBuf,
    shared: SharedDisk,
    session: Option<BackgroundSession>,
    /// The image as of the last power loss. Shares pages with the live image.
    crash_image: Option<Image>,
}

impl Disk {
    /// Creates the directory `path` and mounts an empty disk there.
    ///
    /// # Errors
    /// The mount fails. The error lists the prerequisites.
    pub fn mount(path: &Path, semantics: DirectorySemantics) -> Result<Self> {
        std::fs::create_dir_all(path).with_context(|| format!("create {}", path.display()))?;
        let shared = SharedDisk::new(Image::new(semantics));
        let mut disk = Self { path: path.to_owned(), shared, session: None, crash_image: None };
        disk.attach()?;
        Ok(disk)
    }

    /// Returns the mount point.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Cuts the power. Subsequent requests block and have no effect. The caller should then kill
    /// the processes that use the disk, without waiting for them to exit.
    pub fn cut_power(&self) {
        self.shared.set_power(Power::Failing);
    }

    /// Arranges for the power to be cut, as by [`Disk::cut_power`], just before the step that
    /// `trigger` selects. `None` cancels the previous trigger.
    pub fn set_trigger(&self, trigger: Option<Trigger>) {
        self.shared.set_trigger(trigger);
    }

    /// Returns the step at which the last trigger cut the power, such as `fsync values-00000007`.
    /// Each step is returned once.
    pub fn take_interrupted_step(&self) -> Option<String> {
        self.shared.take_interrupted_step()
    }

    /// Fails all blocked requests so that the killed processes can exit.
    pub fn fail_blocked_requests(&self) {
        self.shared.set_power(Power::Off);
    }

    /// Restores power and remounts the data that survives `loss`. No process may still be using the
    /// disk.
    ///
    /// # Errors
    /// The disk is still in use, or cannot be remounted.
    pub fn restore_power(&mut self, loss: Loss, random: &mut StdRng) -> Result<()> {
        self.fail_blocked_requests();
        self.detach()?;
        let crash_image = self.shared.update_image(|image| {
            image.lose_power(loss, random);
            image.clone()
        });
        self.crash_image = Some(crash_image);
        self.attach()
    }

    /// Makes the next fsync of a file named `name` fail with EIO. As on Linux, the unsynced data
    /// remains readable but is marked clean and is never written.
    pub fn fail_next_sync(&self, name: &str) {
        self.shared.fail_next_sync(name);
    }

    /// Cancels a pending [`Disk::fail_next_sync`]. Returns whether the failure had already been
    /// triggered.
    pub fn clear_sync_failure(&self) -> bool {
        self.shared.clear_sync_failure()
    }

    /// Adds `delay` to every subsequent fsync. All other requests to the disk wait during the
    /// delay.
    pub fn set_sync_delay(&self, delay: Duration) {
        self.shared.set_sync_delay(delay);
    }

    /// Returns the number of requests that have been held up by a sync delay or a power cut.
    pub fn delayed_requests(&self) -> u64 {
        self.shared.delayed_requests()
    }

    /// Resumes serving requests after [`Disk::cut_power`], as if the disk had only stalled.
    pub fn resume(&self) {
        self.shared.set_power(Power::On);
    }

    /// Copies the state that survived the last power loss to a real directory for inspection.
    ///
    /// # Errors
    /// Writing to `directory` fails.
    pub fn save_crash_image(&self, directory: &Path) -> io::Result<()> {
        self.crash_image.as_ref().map_or(Ok(()), |image| image.copy_to(ROOT, directory))
    }

    fn attach(&mut self) -> Result<()> {
        self.shared.set_power(Power::On);
        let mut config = Config::default();
        config.mount_options = vec![MountOption::FSName("hearth-power-loss".to_owned())];
        let session = fuser::spawn_mount(self.shared.clone(), &self.path, &config);
        self.session = Some(session.with_context(|| {
            format!(
                "{}: cannot mount the simulated power-loss disk. Run as root and make sure that \
                 /dev/fuse exists (load the fuse kernel module)",
                self.path.display()
            )
        })?);
        Ok(())
    }

    fn detach(&mut self) -> Result<()> {
        let Some(session) = self.session.take() else { return Ok(()) };
        // fuser 0.19 only detaches the mount, and reports EBUSY while an open file or another mount
        // namespace keeps the connection alive. A forced unmount aborts the connection.
        run("umount", ["-f".as_ref(), "-l".as_ref(), "-c".as_ref(), self.path.as_os_str()])?;
        session.umount_and_join().with_context(|| format!("unmount {}", self.path.display()))
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Unblock any pending requests.
        self.fail_blocked_requests();
        if let Err(error) = self.detach() {
            eprintln!("{error:#}");
        }
    }
}
