//! A disk that loses its power on command, and then has only what was synced, and more or less of the rest.
//!
//! **Idea.** A file system in memory, mounted over `/dev/fuse`, keeps two images of everything: what the
//! processes on it see, and what is durable. Only fsync, fdatasync and writes with `O_SYNC` or `O_DSYNC` copy from
//! the one to the other. `sync_file_range`, the kernel's own writing of mapped pages, closing a file and time do not:
//! none of them promises anything. [`Disk::cut`] stops the time on it, its processes are killed, and
//! [`Disk::restore`] mounts what a [`Loss`] leaves.
//!
//! | file | |
//! |---|---|
//! | `contents` | the bytes of a file in both images |
//! | `rules` | what a power loss leaves, and what makes names durable |
//! | `image` | inodes and names in both images, as the rules have it |
//! | `requests` | what the kernel asks, answered from the image |
//!
//! **Known shortcomings.** Linux only; needs root and `/dev/fuse`. A page that was written several times since it was
//! synced is lost or kept with its last bytes, never with those between. The disk is never full. There are no hard
//! links, symbolic links or extended attributes.

mod contents;
mod image;
mod requests;
pub mod rules;

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use fuser::{BackgroundSession, Config, MountOption};
use rand::rngs::StdRng;

use self::image::{Image, ROOT};
use self::requests::{Power, Shared};
use self::rules::{Loss, Names};

/// Such a disk, mounted while this lives.
#[derive(Debug)]
pub struct Disk {
    path: PathBuf,
    shared: Shared,
    session: Option<BackgroundSession>,
    /// What the last power loss left. Shares its pages with the image that is in use.
    left: Option<Image>,
}

impl Disk {
    /// Mounts an empty one at `path`, which is created.
    ///
    /// # Errors
    /// When it cannot be mounted; says what that needs.
    pub fn mount(path: &Path, names: Names) -> Result<Self> {
        std::fs::create_dir_all(path).with_context(|| format!("create {}", path.display()))?;
        let shared = Shared::new(Image::new(names));
        let mut disk = Self { path: path.to_owned(), shared, session: None, left: None };
        disk.attach()?;
        Ok(disk)
    }

    /// Where it is mounted.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Cuts the power: nothing that is asked from now on is answered or has any effect. Who uses the disk is to be
    /// killed next, without waiting for its end.
    pub fn cut(&self) {
        self.shared.set_power(Power::Failing);
    }

    /// Lets the killed processes go, which wait for answers: each gets an error.
    pub fn release(&self) {
        self.shared.set_power(Power::Off);
    }

    /// Brings the power back when nobody uses the disk any more, with what `loss` leaves.
    ///
    /// # Errors
    /// When the disk is still in use, or cannot be mounted again.
    pub fn restore(&mut self, loss: Loss, random: &mut StdRng) -> Result<()> {
        self.release();
        self.detach()?;
        let left = self.shared.change(|image| {
            image.lose_power(loss, random);
            image.clone()
        });
        self.left = Some(left);
        self.attach()
    }

    /// Has the next fsync of a file of this name fail with EIO. As Linux does it, what was to be synced is readable
    /// on, counts as clean, and is never written.
    pub fn fail_next_sync(&self, name: &str) {
        self.shared.fail_next_sync(name);
    }

    /// No fsync is to fail any more. Answers whether that which was to has failed.
    pub fn fail_no_sync(&self) -> bool {
        self.shared.fail_no_sync()
    }

    /// From now on every fsync takes `delay` longer, and everything else on this disk waits for it.
    pub fn set_sync_delay(&self, delay: Duration) {
        self.shared.set_sync_delay(delay);
    }

    /// How many requests waited so far, because of a delay or because the disk did not answer.
    #[must_use]
    pub fn delayed(&self) -> u64 {
        self.shared.delayed()
    }

    /// Has the disk answer again after [`Disk::cut`], as if it had only been busy.
    pub fn resume(&self) {
        self.shared.set_power(Power::On);
    }

    /// Writes what the last power loss left into a real directory, for a look at it.
    ///
    /// # Errors
    /// What the file system there says.
    pub fn save(&self, directory: &Path) -> io::Result<()> {
        self.left.as_ref().map_or(Ok(()), |image| image.save(ROOT, directory))
    }

    fn attach(&mut self) -> Result<()> {
        self.shared.set_power(Power::On);
        let mut config = Config::default();
        config.mount_options = vec![MountOption::FSName("hearth-power-loss".to_owned())];
        let session = fuser::spawn_mount(self.shared.clone(), &self.path, &config);
        self.session = Some(session.with_context(|| {
            format!("{}: a disk that can lose power could not be mounted; that needs root and /dev/fuse (the kernel's module fuse)", self.path.display())
        })?);
        Ok(())
    }

    fn detach(&mut self) -> Result<()> {
        let ended = self.session.take().map_or(Ok(()), BackgroundSession::umount_and_join);
        ended.with_context(|| format!("unmount {}", self.path.display()))
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Nobody is to wait for an answer.
        self.release();
        if let Err(error) = self.detach() {
            eprintln!("{error:#}");
        }
    }
}
