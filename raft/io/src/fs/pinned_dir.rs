//! Ties a path to the directory that it led to when the directory was locked.
//!
//! A mount, a rename or a changed symbolic link can put another directory at the path at any time.
//! Two mechanisms keep a node out of it:
//!
//! - Operations start from an open descriptor, through `/proc/self/fd`. Unlike `openat`, that also
//!   works for sled, which takes only a path.
//! - Before each change, the path and a few entries must still lead to the files that are held open.
//!   Otherwise the directory is *displaced*, for good, and the node must stop.
//!
//! Without `/proc`, as on macOS, only the second applies, so an operation that has passed its check
//! at the moment of the swap can reach the other directory.
//!
//! The table of pinned directories is global, like the namespace that it overrides, so no holder of
//! a path can bypass it.

use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::RwLock;

use crate::fs::shortage::ShortageRetry;

/// The most recently pinned directory at each path.
static ROOTS: RwLock<Vec<(PathBuf, Weak<Root>)>> = RwLock::new(Vec::new());

/// A file or directory that is held open, so that its inode number cannot be reused.
#[derive(Debug)]
struct Pin {
    _file: File,
    id: (u64, u64),
    /// A path that leads through the descriptor, if the system has one.
    path: PathBuf,
}

impl Pin {
    fn open(path: &Path) -> io::Result<Self> {
        let file = File::open(path)?;
        let id = file_id(&file.metadata()?);
        let link = PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()));
        let has_link = fs::metadata(&link).is_ok_and(|found| file_id(&found) == id);
        Ok(Self { _file: file, id, path: if has_link { link } else { path.to_owned() } })
    }

    fn open_entry(&self, name: &str) -> io::Result<Option<Arc<Self>>> {
        match Self::open(&self.path.join(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            opened => Ok(Some(Arc::new(opened?))),
        }
    }
}

fn file_id(metadata: &Metadata) -> (u64, u64) {
    (metadata.dev(), metadata.ino())
}

/// The name of a pinned entry, and its pin if it exists.
type Entry = (&'static str, Option<Arc<Pin>>);

#[derive(Debug)]
struct Root {
    /// The path as it was configured.
    path: PathBuf,
    /// The same path, unaffected by a change of the working directory.
    absolute_path: PathBuf,
    pin: Arc<Pin>,
    /// Write-locked while this process creates, renames or removes one of them.
    entries: RwLock<Vec<Entry>>,
    /// The reason why the directory counts as displaced.
    displacement: OnceLock<String>,
    /// Whether the [`PinnedDir`] still exists.
    is_owned: AtomicBool,
    retry: ShortageRetry,
}

impl Root {
    fn check(&self, entries: &[Entry]) -> io::Result<()> {
        use io::ErrorKind::{NotADirectory, NotFound, PermissionDenied, StaleNetworkFileHandle};

        let entries = entries.iter().map(|(name, pin)| (*name, pin.as_ref()));
        for (name, pin) in std::iter::once(("", Some(&self.pin))).chain(entries) {
            let found = match fs::metadata(self.absolute_path.join(name)).map_err(|it| it.kind()) {
                Ok(metadata) => Some(file_id(&metadata)),
                Err(NotFound | NotADirectory | PermissionDenied | StaleNetworkFileHandle) => None,
                // A failing disk says nothing about the path, and the operation reports it.
                Err(_) => continue,
            };
            if found != pin.map(|pin| pin.id) {
                let path = self.path.join(name);
                self.displacement.get_or_init(|| {
                    format!("{} was mounted over, moved, deleted or replaced", path.display())
                });
            }
        }
        let Some(reason) = self.displacement.get() else { return Ok(()) };
        let message = format!(
            "data_dir {} is no longer the directory that this node locked: {reason}. Put the right \
             directory in place, and then restart the node",
            self.path.display()
        );
        Err(io::Error::new(StaleNetworkFileHandle, message))
    }

    /// Returns the path that leads to `path` from the nearest pin above it, and that pin.
    fn resolve(&self, entries: &[Entry], path: &Path) -> (PathBuf, Arc<Pin>) {
        let Ok(relative) = path.strip_prefix(&self.path) else {
            return (path.to_owned(), Arc::clone(&self.pin));
        };
        let within_entry = entries.iter().find_map(|(name, pin)| {
            let rest = relative.strip_prefix(name).ok().filter(|it| !it.as_os_str().is_empty());
            rest.zip(pin.as_ref())
        });
        let (rest, pin) = within_entry.unwrap_or((relative, &self.pin));
        (pin.path.join(rest), Arc::clone(pin))
    }
}

/// A directory to which [`crate::fs`] confines the operations on its path.
#[derive(Debug)]
pub struct PinnedDir(Arc<Root>);

impl PinnedDir {
    /// Pins the directory `path` and the entries with these `names`, which need not exist. `lock`
    /// gets a path to the directory, and must exclude other processes.
    ///
    /// # Errors
    /// Returns `WouldBlock` if this process has pinned `path`, and any error of `lock` or the disk.
    pub fn new<T>(
        path: &Path,
        names: &[&'static str],
        mut lock: impl FnMut(&Path) -> io::Result<T>,
    ) -> io::Result<(Self, T)> {
        if DirGuard::for_reading(path).0.is_some_and(|root| root.path == path) {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        let absolute_path = std::path::absolute(path)?;
        let retry = ShortageRetry::new();
        let pin = retry.run(|| Pin::open(&absolute_path))?;
        let locked = retry.run(|| lock(&pin.path))?;
        let entries = names.iter().map(|name| Ok((*name, retry.run(|| pin.open_entry(name))?)));
        let root = Arc::new(Root {
            path: path.to_owned(),
            absolute_path,
            entries: RwLock::new(entries.collect::<io::Result<_>>()?),
            pin: Arc::new(pin),
            displacement: OnceLock::new(),
            is_owned: AtomicBool::new(true),
            retry,
        });
        let mut roots = ROOTS.write();
        roots.retain(|(other, root)| other != path && root.strong_count() > 0);
        roots.push((path.to_owned(), Arc::downgrade(&root)));
        Ok((Self(root), locked))
    }

    /// Makes operations fail instead of waiting for a file descriptor.
    pub fn stop_waiting(&self) {
        self.0.retry.cancel();
    }

    pub fn guard(&self) -> DirGuard {
        DirGuard(Some(Arc::clone(&self.0)))
    }
}

impl Drop for PinnedDir {
    fn drop(&mut self) {
        self.stop_waiting();
        self.0.is_owned.store(false, Ordering::Relaxed);
    }
}

/// Keeps changes confined to a [`PinnedDir`] even after that is dropped. A writer that can outlive
/// the store holds one. It has no effect for a path outside the pinned directories.
#[derive(Debug, Clone)]
pub struct DirGuard(Option<Arc<Root>>);

impl DirGuard {
    /// Returns a guard for the pinned directory that contains `path`.
    pub fn new(path: &Path) -> Self {
        let roots = ROOTS.read();
        let above = roots.iter().filter(|(root, _)| path.starts_with(root));
        let above = above.filter_map(|(_, root)| root.upgrade());
        Self(above.max_by_key(|root| root.path.as_os_str().len()))
    }

    /// Ignores a directory without an owner, so that the next start inspects what is at the path.
    pub(super) fn for_reading(path: &Path) -> Self {
        Self(Self::new(path).0.filter(|root| root.is_owned.load(Ordering::Relaxed)))
    }

    /// Fails if the directory is displaced. Blocks on disk I/O.
    pub fn check(&self) -> io::Result<()> {
        self.0.as_ref().map_or(Ok(()), |root| root.check(&root.entries.read()))
    }

    /// Makes the directory count as displaced for `reason`, and returns the resulting error.
    pub fn displace(&self, reason: String) -> io::Result<()> {
        if let Some(root) = &self.0 {
            root.displacement.get_or_init(|| reason);
        }
        self.check()
    }

    pub(super) fn inspect<T>(
        &self,
        path: &Path,
        mut operation: impl FnMut(&Path) -> io::Result<T>,
    ) -> io::Result<T> {
        let Some(root) = &self.0 else { return ShortageRetry::new().run(|| operation(path)) };
        let (path, _pin) = root.resolve(&root.entries.read(), path);
        // A file that was deleted together with the directory must not count as damage.
        root.retry.run(|| operation(&path).or_else(|error| self.check().and(Err(error))))
    }

    pub(super) fn change<T, const N: usize>(
        &self,
        paths: [&Path; N],
        mut operation: impl FnMut([&Path; N]) -> io::Result<T>,
    ) -> io::Result<T> {
        let Some(root) = &self.0 else { return ShortageRetry::new().run(|| operation(paths)) };
        let mut run = |entries: &[Entry]| {
            root.check(entries)?;
            let resolved = paths.map(|path| root.resolve(entries, path));
            operation(resolved.each_ref().map(|(path, _pin)| &**path))
        };
        let is_changed = |name: &str| paths.contains(&&*root.path.join(name));
        if !root.entries.read().iter().any(|(name, _)| is_changed(name)) {
            return root.retry.run(|| run(&root.entries.read()));
        }
        let mut entries = root.entries.write();
        let output = root.retry.run(|| run(&entries))?;
        for (name, pin) in entries.iter_mut().filter(|(name, _)| is_changed(name)) {
            // An entry that existed before and still does keeps its pin, whatever it is now.
            let found = root.retry.run(|| root.pin.open_entry(name))?;
            *pin = found.map(|found| pin.take().unwrap_or(found));
        }
        Ok(output)
    }
}
