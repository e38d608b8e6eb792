//! Small dedicated file systems for simulating full and hung disks.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

/// A mounted file system that is unmounted on drop. Mounting requires root.
#[derive(Debug)]
pub struct Volume {
    path: PathBuf,
}

impl Volume {
    /// Creates the directory `path` and mounts a tmpfs of `bytes` bytes there.
    ///
    /// # Errors
    /// `mount` fails. The error includes its output.
    pub fn mount_tmpfs(path: &Path, bytes: u64) -> Result<Self> {
        fs::create_dir_all(path)?;
        let size = format!("size={bytes}");
        run(
            "mount",
            [
                OsStr::new("-t"),
                "tmpfs".as_ref(),
                "-o".as_ref(),
                size.as_ref(),
                "hearth".as_ref(),
                path.as_ref(),
            ],
        )
        .context("cannot mount a tmpfs. Run as root")?;
        Ok(Self { path: path.to_owned() })
    }

    /// Creates the directory `path` and mounts an ext4 file system of `bytes` bytes there, backed
    /// by a loop device on an image file next to `path`. Unlike a tmpfs, it can be frozen.
    ///
    /// # Errors
    /// The file system cannot be created or mounted. The error includes the output of the failed
    /// command.
    pub fn mount_ext4(path: &Path, bytes: u64) -> Result<Self> {
        fs::create_dir_all(path)?;
        let image = path.with_extension("ext4");
        File::create(&image)?.set_len(bytes)?;
        run("mkfs.ext4", [OsStr::new("-q"), "-F".as_ref(), image.as_ref()])?;
        run("mount", [OsStr::new("-o"), "loop".as_ref(), image.as_ref(), path.as_ref()])
            .context("cannot mount the ext4 image. Run as root with loop devices available")?;
        Ok(Self { path: path.to_owned() })
    }

    /// Freezes the file system, so that every write and fsync blocks until the guard is dropped or
    /// `timeout` elapses. The timeout applies even if this process dies. Returns immediately,
    /// shortly before the freeze takes effect.
    ///
    /// # Errors
    /// The helper shell cannot be started.
    pub fn freeze(&self, timeout: Duration) -> Result<FreezeGuard> {
        let script =
            "mountpoint -q \"$0\" && fsfreeze -f \"$0\" && sleep \"$1\"; fsfreeze -u \"$0\"";
        let mut command = Command::new("setsid");
        command.args(["sh", "-c", script]).arg(&self.path).arg(timeout.as_secs().to_string());
        let child =
            command.stdin(Stdio::null()).stderr(Stdio::null()).spawn().context("setsid sh")?;
        Ok(FreezeGuard { path: self.path.clone(), child })
    }

    /// Returns the mount point.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the free space in bytes.
    ///
    /// # Errors
    /// `statvfs` fails.
    pub fn free_bytes(&self) -> Result<u64> {
        let stat = rustix::fs::statvfs(&self.path)?;
        Ok(stat.f_bavail * stat.f_frsize)
    }

    /// Grows a filler file until about `remaining_bytes` bytes are free. With 0, fills the file
    /// system completely.
    ///
    /// # Errors
    /// Any I/O error other than a full disk.
    pub fn fill_leaving(&self, remaining_bytes: u64) -> Result<()> {
        let mut file = File::options().create(true).append(true).open(self.filler_path())?;
        let block = [7; 64 * 1024];
        loop {
            let free = self.free_bytes()?;
            if free <= remaining_bytes {
                return Ok(());
            }
            let bytes =
                usize::try_from(free - remaining_bytes).unwrap_or(usize::MAX).min(block.len());
            match file.write(&block[..bytes]) {
                Err(error) if error.kind() == std::io::ErrorKind::StorageFull => return Ok(()),
                other => drop(other?),
            }
        }
    }

    /// Resizes a tmpfs so that about `remaining_bytes` bytes are free. A filler grows and shrinks
    /// gradually, whereas this shows a node no free space but the old and the new.
    ///
    /// # Errors
    /// `statvfs` or `mount` fails.
    pub fn resize_leaving(&self, remaining_bytes: u64) -> Result<()> {
        let stat = rustix::fs::statvfs(&self.path)?;
        let used_bytes = (stat.f_blocks - stat.f_bfree) * stat.f_frsize;
        let options = format!("remount,size={}", used_bytes + remaining_bytes);
        run("mount", [OsStr::new("-o"), options.as_ref(), self.path.as_ref()])
    }

    /// Frees the space used by [`Volume::fill_leaving`].
    ///
    /// # Errors
    /// The filler file cannot be removed.
    pub fn remove_filler(&self) -> Result<()> {
        Ok(fs::remove_file(self.filler_path())?)
    }

    fn filler_path(&self) -> PathBuf {
        self.path.join("filler")
    }
}

/// A guard that thaws a frozen file system on drop.
#[derive(Debug)]
pub struct FreezeGuard {
    path: PathBuf,
    child: Child,
}

impl FreezeGuard {
    /// Returns whether the timeout has elapsed and the file system has thawed.
    ///
    /// # Errors
    /// The status of the helper shell cannot be queried.
    pub fn has_expired(&mut self) -> Result<bool> {
        Ok(self.child.try_wait().context("query the status of the fsfreeze shell")?.is_some())
    }
}

impl Drop for FreezeGuard {
    fn drop(&mut self) {
        // Leave the shell running. If it has not frozen the file system yet, it will still thaw it
        // afterwards.
        if let Err(error) = run("fsfreeze", [OsStr::new("-u"), self.path.as_ref()]) {
            eprintln!("{}: {error:#}", self.path.display());
        }
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        // Unmount lazily, because a process may still be exiting.
        if let Err(error) = run("umount", [OsStr::new("-l"), self.path.as_ref()]) {
            eprintln!("{}: {error:#}", self.path.display());
        }
    }
}

pub(crate) fn run<const N: usize>(program: &str, arguments: [&OsStr; N]) -> Result<()> {
    let output =
        Command::new(program).args(arguments).output().with_context(|| program.to_owned())?;
    ensure!(
        output.status.success(),
        "{program}: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(())
}
