//! The kernel's requests, answered from the image.

use std::ffi::OsStr;
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use fuser::{
    BsdFileFlags, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo,
    LockOwner, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyEmpty,
    ReplyEntry, ReplyOpen, ReplyStatfs, ReplyWrite, Request, TimeOrNow, WriteFlags,
};

use super::image::{Image, Inode, Kind, Number, Refused, Sync};

/// How long the kernel may keep what it was told: nobody else changes anything.
const KEEP: Duration = Duration::from_secs(3600);
/// The unit in which room is counted.
const BLOCK_BYTES: u32 = 4096;
/// The room that `statfs` tells of.
const DISK_BYTES: u64 = 64 << 30;
/// A longer file is refused: one that is sparse takes memory for its list of pages.
const FILE_BYTES_MAX: u64 = 16 << 30;

// fallocate(2) modes in the FUSE protocol. The libc crate defines them only for Linux.
const FALLOC_FL_KEEP_SIZE: i32 = 0x01;
const FALLOC_FL_PUNCH_HOLE: i32 = 0x02;
const FALLOC_FL_ZERO_RANGE: i32 = 0x10;

/// Whether requests are answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Power {
    On,
    /// They wait: a process must not see an error, which a power loss does not give, as long as it lives.
    Failing,
    /// They fail.
    Off,
}

#[derive(Debug)]
struct State {
    image: Image,
    power: Power,
    /// Name of a file whose next fsync is to fail.
    failing: Option<String>,
    /// How long every fsync takes.
    sync_delay: Duration,
    /// Requests that waited, for that or for power.
    delayed: u64,
}

/// The image, shared by the thread that answers the kernel and by who cuts the power.
#[derive(Clone, Debug)]
pub(super) struct Shared(Arc<(Mutex<State>, Condvar)>);

impl Shared {
    pub(super) fn new(image: Image) -> Self {
        let state = State { image, power: Power::On, failing: None, sync_delay: Duration::ZERO, delayed: 0 };
        Self(Arc::new((Mutex::new(state), Condvar::new())))
    }

    pub(super) fn set_power(&self, power: Power) {
        self.lock().power = power;
        self.0.1.notify_all();
    }

    pub(super) fn change<T>(&self, change: impl FnOnce(&mut Image) -> T) -> T {
        change(&mut self.lock().image)
    }

    pub(super) fn fail_next_sync(&self, name: &str) {
        self.lock().failing = Some(name.to_owned());
    }

    pub(super) fn fail_no_sync(&self) -> bool {
        self.lock().failing.take().is_none()
    }

    pub(super) fn set_sync_delay(&self, delay: Duration) {
        self.lock().sync_delay = delay;
    }

    pub(super) fn delayed(&self) -> u64 {
        self.lock().delayed
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The state, for a request. Waits while the power fails.
    fn powered(&self) -> Result<MutexGuard<'_, State>, Errno> {
        let mut state = self.lock();
        state.delayed += u64::from(state.power == Power::Failing);
        let state = self.0.1.wait_while(state, |state| state.power == Power::Failing);
        let state = state.unwrap_or_else(PoisonError::into_inner);
        if state.power == Power::On { Ok(state) } else { Err(Errno::EIO) }
    }

    fn with<T>(&self, ask: impl FnOnce(&mut Image) -> Result<T, Refused>) -> Result<T, Errno> {
        Ok(ask(&mut self.powered()?.image)?)
    }

    fn entry(&self, ask: impl FnOnce(&mut Image) -> Result<Number, Refused>) -> Result<FileAttr, Errno> {
        self.with(|image| {
            let number = ask(image)?;
            Ok(attributes(number, image.inode(number)?))
        })
    }
}

impl From<Refused> for Errno {
    fn from(refused: Refused) -> Self {
        match refused {
            Refused::Missing => Errno::ENOENT,
            Refused::Exists => Errno::EEXIST,
            Refused::NotDirectory => Errno::ENOTDIR,
            Refused::IsDirectory => Errno::EISDIR,
            Refused::NotEmpty => Errno::ENOTEMPTY,
        }
    }
}

fn attributes(number: Number, inode: &Inode) -> FileAttr {
    let (kind, size, allocated, nlink) = match &inode.kind {
        Kind::File(contents) => (FileType::RegularFile, contents.len(), contents.allocated_bytes(), 1),
        Kind::Directory { .. } => (FileType::Directory, BLOCK_BYTES.into(), BLOCK_BYTES.into(), 2),
    };
    FileAttr {
        ino: INodeNo(number),
        size,
        blocks: allocated / 512,
        atime: inode.modified,
        mtime: inode.modified,
        ctime: inode.modified,
        crtime: inode.modified,
        kind,
        perm: inode.permissions,
        nlink,
        uid: rustix::process::getuid().as_raw(),
        gid: rustix::process::getgid().as_raw(),
        rdev: 0,
        blksize: BLOCK_BYTES,
        flags: 0,
    }
}

fn permissions(mode: u32, umask: u32) -> u16 {
    u16::try_from(mode & !umask & 0o7777).unwrap_or(0)
}

fn empty(result: Result<(), Errno>, reply: ReplyEmpty) {
    match result {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(error),
    }
}

fn entry(result: Result<FileAttr, Errno>, reply: ReplyEntry) {
    match result {
        Ok(attributes) => reply.entry(&KEEP, &attributes, Generation(0)),
        Err(error) => reply.error(error),
    }
}

impl Filesystem for Shared {
    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        entry(self.entry(|image| image.lookup(parent.0, name)), reply);
    }

    fn getattr(&self, _: &Request, number: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        match self.entry(|_| Ok(number.0)) {
            Ok(attributes) => reply.attr(&KEEP, &attributes),
            Err(error) => reply.error(error),
        }
    }

    fn setattr(
        &self,
        _: &Request,
        number: INodeNo,
        mode: Option<u32>,
        _: Option<u32>,
        _: Option<u32>,
        size: Option<u64>,
        _: Option<TimeOrNow>,
        _: Option<TimeOrNow>,
        _: Option<SystemTime>,
        _: Option<FileHandle>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<BsdFileFlags>,
        _: bool,
        reply: ReplyAttr,
    ) {
        if size.is_some_and(|size| size > FILE_BYTES_MAX) {
            return reply.error(Errno::EFBIG);
        }
        let changed = self.entry(|image| {
            if let Some(mode) = mode {
                image.inode_mut(number.0)?.permissions = permissions(mode, 0);
            }
            if let Some(size) = size {
                image.change_file(number.0, |contents| {
                    contents.resize(size);
                    true
                })?;
            }
            Ok(number.0)
        });
        match changed {
            Ok(attributes) => reply.attr(&KEEP, &attributes),
            Err(error) => reply.error(error),
        }
    }

    fn mkdir(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        _: Owner,
        reply: ReplyEntry,
    ) {
        entry(self.entry(|image| image.create_directory(parent.0, name, permissions(mode, umask))), reply);
    }

    fn symlink(&self, _: &Request, _: INodeNo, _: &OsStr, _: &Path, _: Owner, reply: ReplyEntry) {
        reply.error(Errno::EPERM);
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        empty(self.with(|image| image.remove(parent.0, name)), reply);
    }

    fn rmdir(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        empty(self.with(|image| image.remove(parent.0, name)), reply);
    }

    fn rename(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        if !flags.is_empty() {
            return reply.error(Errno::EINVAL);
        }
        empty(self.with(|image| image.rename((parent.0, name), (new_parent.0, new_name))), reply);
    }

    fn create(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        _: i32,
        _: bool,
        _: Owner,
        reply: ReplyCreate,
    ) {
        let created = self.entry(|image| {
            let number = image.create_file(parent.0, name, permissions(mode, umask))?;
            image.open(number)?;
            Ok(number)
        });
        match created {
            Ok(attributes) => {
                reply.created(&KEEP, &attributes, Generation(0), FileHandle(0), FopenFlags::FOPEN_KEEP_CACHE);
            }
            Err(error) => reply.error(error),
        }
    }

    fn open(&self, _: &Request, number: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        match self.with(|image| image.open(number.0)) {
            Ok(()) => reply.opened(FileHandle(0), FopenFlags::FOPEN_KEEP_CACHE),
            Err(error) => reply.error(error),
        }
    }

    fn release(
        &self,
        _: &Request,
        number: INodeNo,
        _: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        empty(
            self.with(|image| {
                image.close(number.0);
                Ok(())
            }),
            reply,
        );
    }

    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        // Closing makes nothing durable.
        reply.ok();
    }

    fn read(
        &self,
        _: &Request,
        number: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        match self.with(|image| Ok(image.file(number.0)?.read(offset, size as usize))) {
            Ok(bytes) => reply.data(&bytes),
            Err(error) => reply.error(error),
        }
    }

    fn write(
        &self,
        _: &Request,
        number: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        flags: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        if offset.saturating_add(data.len() as u64) > FILE_BYTES_MAX {
            return reply.error(Errno::EFBIG);
        }
        let written = self.with(|image| {
            image.change_file(number.0, |contents| {
                let allocated = contents.write(offset, data);
                // `O_SYNC` has this bit too.
                if flags.0 & libc::O_DSYNC != 0 {
                    contents.sync_written(offset, data.len());
                }
                allocated
            })
        });
        match written {
            Ok(()) => reply.written(u32::try_from(data.len()).unwrap_or(u32::MAX)),
            Err(error) => reply.error(error),
        }
    }

    fn fallocate(
        &self,
        _: &Request,
        number: INodeNo,
        _: FileHandle,
        offset: u64,
        length: u64,
        mode: i32,
        reply: ReplyEmpty,
    ) {
        let end = offset.saturating_add(length);
        if end > FILE_BYTES_MAX {
            return reply.error(Errno::EFBIG);
        }
        let keep_len = mode & FALLOC_FL_KEEP_SIZE != 0;
        let clears = match mode & !FALLOC_FL_KEEP_SIZE {
            0 => false,
            FALLOC_FL_PUNCH_HOLE | FALLOC_FL_ZERO_RANGE => true,
            _ => return reply.error(Errno::EOPNOTSUPP),
        };
        let allocated = self.with(|image| {
            image.change_file(number.0, |contents| {
                if clears {
                    contents.clear(offset, length);
                }
                if !keep_len && end > contents.len() {
                    contents.resize(end);
                }
                true
            })
        });
        empty(allocated, reply);
    }

    fn fsync(&self, _: &Request, number: INodeNo, _: FileHandle, data_only: bool, reply: ReplyEmpty) {
        let delay = {
            let mut state = self.lock();
            state.delayed += u64::from(!state.sync_delay.is_zero());
            state.sync_delay
        };
        // Whoever asks for anything else meanwhile waits as well, as behind a queue that is full.
        std::thread::sleep(delay);
        let synced = self.powered().and_then(|mut state| {
            let State { image, failing, .. } = &mut *state;
            if failing.as_deref().is_some_and(|name| image.is_named(number.0, name.as_ref())) {
                *failing = None;
                image.fail_sync(number.0)?;
                return Err(Errno::EIO);
            }
            Ok(image.sync_file(number.0, if data_only { Sync::Data } else { Sync::All })?)
        });
        empty(synced, reply);
    }

    fn readdir(&self, _: &Request, number: INodeNo, _: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        let listed = self.with(|image| {
            // The kernel goes on behind the offset that the last entry had: its inode's number, so that what is
            // removed meanwhile makes nothing else be left out.
            let mut entries: Vec<_> = image.entries(number.0)?.iter().collect();
            entries.sort_unstable_by_key(|(_, number)| **number);
            for (name, number) in entries.into_iter().filter(|(_, number)| **number > offset) {
                let kind = match image.inode(*number)?.kind {
                    Kind::File(_) => FileType::RegularFile,
                    Kind::Directory { .. } => FileType::Directory,
                };
                if reply.add(INodeNo(*number), *number, kind, name) {
                    break;
                }
            }
            Ok(())
        });
        match listed {
            Ok(()) => reply.ok(),
            Err(error) => reply.error(error),
        }
    }

    fn fsyncdir(&self, _: &Request, number: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        empty(self.with(|image| image.sync_directory(number.0)), reply);
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        let blocks = DISK_BYTES / u64::from(BLOCK_BYTES);
        let files = 1 << 20;
        reply.statfs(blocks, blocks, blocks, files, files, BLOCK_BYTES, 255, BLOCK_BYTES);
    }
}
