//! FUSE request handlers, backed by the disk image.

use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use fuser::{
    Errno, FallocateFlags, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation,
    INodeNo, LockOwner, Mode, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate, ReplyData,
    ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyStatfs, ReplyWrite, Request,
    SecurityContext, SetAttr, WriteFlags,
};

use super::image::{FsError, Image, Inode, InodeKind, InodeNumber, SyncMode};
use super::trigger::Trigger;

/// TTL of the kernel's entry and attribute caches. It can be long because all changes go through
/// the kernel.
const CACHE_TTL: Duration = Duration::from_secs(3600);
/// The block size for space accounting.
const BLOCK_BYTES: u32 = 4096;
/// The capacity reported by `statfs`.
const DISK_BYTES: u64 = 64 << 30;
/// Maximum file size. Even a sparse file needs memory for its page table.
const FILE_BYTES_MAX: u64 = 16 << 30;

// fallocate(2) modes in the FUSE protocol. fuser and libc define them only for Linux.
const FALLOC_FL_KEEP_SIZE: i32 = 0x01;
const FALLOC_FL_PUNCH_HOLE: i32 = 0x02;
const FALLOC_FL_ZERO_RANGE: i32 = 0x10;

/// The power state, which determines whether requests are served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Power {
    On,
    /// Requests block. A real power loss produces no I/O errors, so a live process must not see
    /// any.
    Failing,
    /// Requests fail.
    Off,
}

#[derive(Debug)]
struct State {
    image: Image,
    power: Power,
    /// Name of the file whose next fsync should fail.
    failing_sync_file: Option<String>,
    /// Delay added to every fsync.
    sync_delay: Duration,
    /// Number of requests that waited for a sync delay or for power.
    delayed_requests: u64,
    trigger: Option<Trigger>,
    /// The step at which the trigger cut the power.
    interrupted_step: Option<String>,
}

/// The disk state, shared between the FUSE thread and the test that controls the power.
#[derive(Clone, Debug)]
pub(super) struct SharedDisk(Arc<(Mutex<State>, Condvar)>);

impl SharedDisk {
    pub(super) fn new(image: Image) -> Self {
        let state = State {
            image,
            power: Power::On,
            failing_sync_file: None,
            sync_delay: Duration::ZERO,
            delayed_requests: 0,
            trigger: None,
            interrupted_step: None,
        };
        Self(Arc::new((Mutex::new(state), Condvar::new())))
    }

    pub(super) fn set_power(&self, power: Power) {
        self.lock().power = power;
        self.0.1.notify_all();
    }

    pub(super) fn update_image<T>(&self, change: impl FnOnce(&mut Image) -> T) -> T {
        change(&mut self.lock().image)
    }

    pub(super) fn fail_next_sync(&self, name: &str) {
        self.lock().failing_sync_file = Some(name.to_owned());
    }

    pub(super) fn clear_sync_failure(&self) -> bool {
        self.lock().failing_sync_file.take().is_none()
    }

    pub(super) fn set_sync_delay(&self, delay: Duration) {
        self.lock().sync_delay = delay;
    }

    pub(super) fn delayed_requests(&self) -> u64 {
        self.lock().delayed_requests
    }

    pub(super) fn set_trigger(&self, trigger: Option<Trigger>) {
        self.lock().trigger = trigger;
    }

    pub(super) fn take_interrupted_step(&self) -> Option<String> {
        self.lock().interrupted_step.take()
    }

    /// Reports a step on the file named by `file` to the trigger, which may cut the power.
    fn begin_step(&self, request: &Request, action: &str, file: impl FnOnce(&Image) -> OsString) {
        let state = &mut *self.lock();
        let Some(trigger) = &mut state.trigger else {
            return;
        };
        // The request identifies the calling thread, not its process.
        let thread = std::fs::read_to_string(format!("/proc/{}/comm", request.pid()));
        let file = file(&state.image).to_string_lossy().into_owned();
        if trigger.count(&thread.unwrap_or_default(), &file) {
            state.power = Power::Failing;
            state.trigger = None;
            state.interrupted_step = Some(format!("{action} {file}"));
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Locks the state to serve a request. Blocks while the power is failing.
    fn lock_powered(&self) -> Result<MutexGuard<'_, State>, Errno> {
        let mut state = self.lock();
        state.delayed_requests += u64::from(state.power == Power::Failing);
        let state = self.0.1.wait_while(state, |state| state.power == Power::Failing);
        let state = state.unwrap_or_else(PoisonError::into_inner);
        if state.power == Power::On { Ok(state) } else { Err(Errno::EIO) }
    }

    fn with_image<T>(
        &self,
        operation: impl FnOnce(&mut Image) -> Result<T, FsError>,
    ) -> Result<T, Errno> {
        Ok(operation(&mut self.lock_powered()?.image)?)
    }

    fn entry_attributes(
        &self,
        operation: impl FnOnce(&mut Image) -> Result<InodeNumber, FsError>,
    ) -> Result<FileAttr, Errno> {
        self.with_image(|image| {
            let number = operation(image)?;
            Ok(attributes(number, image.inode(number)?))
        })
    }
}

impl From<FsError> for Errno {
    fn from(error: FsError) -> Self {
        match error {
            FsError::NotFound => Errno::ENOENT,
            FsError::Exists => Errno::EEXIST,
            FsError::NotDirectory => Errno::ENOTDIR,
            FsError::IsDirectory => Errno::EISDIR,
            FsError::NotEmpty => Errno::ENOTEMPTY,
        }
    }
}

fn attributes(number: InodeNumber, inode: &Inode) -> FileAttr {
    let (kind, size, allocated, nlink) = match &inode.kind {
        InodeKind::File(contents) => {
            (FileType::RegularFile, contents.len(), contents.allocated_bytes(), 1)
        }
        InodeKind::Directory { .. } => {
            (FileType::Directory, BLOCK_BYTES.into(), BLOCK_BYTES.into(), 2)
        }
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

fn reply_empty(result: Result<(), Errno>, reply: ReplyEmpty) {
    match result {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(error),
    }
}

fn reply_entry(result: Result<FileAttr, Errno>, reply: ReplyEntry) {
    match result {
        Ok(attributes) => reply.entry(&CACHE_TTL, &attributes, Generation(0)),
        Err(error) => reply.error(error),
    }
}

impl Filesystem for SharedDisk {
    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        reply_entry(self.entry_attributes(|image| image.lookup(parent.0, name)), reply);
    }

    fn getattr(&self, _: &Request, number: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        match self.entry_attributes(|_| Ok(number.0)) {
            Ok(attributes) => reply.attr(&CACHE_TTL, &attributes),
            Err(error) => reply.error(error),
        }
    }

    fn setattr(
        &self,
        _: &Request,
        number: INodeNo,
        SetAttr { mode, size, .. }: SetAttr,
        _: Option<FileHandle>,
        _: bool,
        reply: ReplyAttr,
    ) {
        if size.is_some_and(|size| size > FILE_BYTES_MAX) {
            return reply.error(Errno::EFBIG);
        }
        let changed = self.entry_attributes(|image| {
            if let Some(mode) = mode {
                image.inode_mut(number.0)?.permissions = mode.bits();
            }
            if let Some(size) = size {
                image.modify_file(number.0, |contents| {
                    contents.resize(size);
                    true
                })?;
            }
            Ok(number.0)
        });
        match changed {
            Ok(attributes) => reply.attr(&CACHE_TTL, &attributes),
            Err(error) => reply.error(error),
        }
    }

    fn mkdir(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        reply_entry(
            self.entry_attributes(|image| {
                image.create_directory(parent.0, name, (mode - umask).bits())
            }),
            reply,
        );
    }

    fn symlink(
        &self,
        _: &Request,
        _: INodeNo,
        _: &OsStr,
        _: &Path,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        reply.error(Errno::EPERM);
    }

    fn unlink(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.begin_step(request, "unlink", |_| name.to_owned());
        reply_empty(self.with_image(|image| image.remove(parent.0, name)), reply);
    }

    fn rmdir(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        reply_empty(self.with_image(|image| image.remove(parent.0, name)), reply);
    }

    fn rename(
        &self,
        request: &Request,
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
        self.begin_step(request, "rename", |_| name.to_owned());
        reply_empty(
            self.with_image(|image| image.rename((parent.0, name), (new_parent.0, new_name))),
            reply,
        );
    }

    fn create(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        _: OpenFlags,
        _: bool,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let created = self.entry_attributes(|image| {
            let number = image.create_file(parent.0, name, (mode - umask).bits())?;
            image.open(number)?;
            Ok(number)
        });
        match created {
            Ok(attributes) => {
                reply.created(
                    &CACHE_TTL,
                    &attributes,
                    Generation(0),
                    FileHandle(0),
                    FopenFlags::FOPEN_KEEP_CACHE,
                );
            }
            Err(error) => reply.error(error),
        }
    }

    fn open(&self, _: &Request, number: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        match self.with_image(|image| image.open(number.0)) {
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
        reply_empty(
            self.with_image(|image| {
                image.close(number.0);
                Ok(())
            }),
            reply,
        );
    }

    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        // Closing a file does not make it durable.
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
        match self.with_image(|image| Ok(image.file(number.0)?.read(offset, size as usize))) {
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
        let written = self.with_image(|image| {
            image.modify_file(number.0, |contents| {
                let allocated = contents.write(offset, data);
                // `O_SYNC` includes this bit.
                if flags.0 & libc::O_DSYNC != 0 {
                    contents.sync_range(offset, data.len());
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
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let end = offset.saturating_add(length);
        if end > FILE_BYTES_MAX {
            return reply.error(Errno::EFBIG);
        }
        let keep_len = mode.bits() & FALLOC_FL_KEEP_SIZE != 0;
        let zeroes_range = match mode.bits() & !FALLOC_FL_KEEP_SIZE {
            0 => false,
            FALLOC_FL_PUNCH_HOLE | FALLOC_FL_ZERO_RANGE => true,
            _ => return reply.error(Errno::EOPNOTSUPP),
        };
        let allocated = self.with_image(|image| {
            image.modify_file(number.0, |contents| {
                if zeroes_range {
                    contents.zero_range(offset, length);
                }
                if !keep_len && end > contents.len() {
                    contents.resize(end);
                }
                true
            })
        });
        reply_empty(allocated, reply);
    }

    fn fsync(
        &self,
        request: &Request,
        number: INodeNo,
        _: FileHandle,
        data_only: bool,
        reply: ReplyEmpty,
    ) {
        self.begin_step(request, "fsync", |image| image.name(number.0).to_owned());
        let delay = {
            let mut state = self.lock();
            state.delayed_requests += u64::from(!state.sync_delay.is_zero());
            state.sync_delay
        };
        // All other requests also wait during the delay, as if the device queue were full.
        std::thread::sleep(delay);
        let synced = self.lock_powered().and_then(|mut state| {
            let State { image, failing_sync_file: failing, .. } = &mut *state;
            if failing.as_deref().is_some_and(|name| image.name(number.0) == name) {
                *failing = None;
                image.fail_sync(number.0)?;
                return Err(Errno::EIO);
            }
            Ok(image.sync_file(number.0, if data_only { SyncMode::Data } else { SyncMode::All })?)
        });
        reply_empty(synced, reply);
    }

    fn readdir(
        &self,
        _: &Request,
        number: INodeNo,
        _: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        let listed = self.with_image(|image| {
            // The kernel resumes after the offset of the last entry. Using inode numbers as offsets
            // ensures that concurrent removals do not cause other entries to be skipped.
            let mut entries: Vec<_> = image.entries(number.0)?.iter().collect();
            entries.sort_unstable_by_key(|(_, number)| **number);
            for (name, number) in entries.into_iter().filter(|(_, number)| **number > offset) {
                let kind = match image.inode(*number)?.kind {
                    InodeKind::File(_) => FileType::RegularFile,
                    InodeKind::Directory { .. } => FileType::Directory,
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

    fn fsyncdir(
        &self,
        request: &Request,
        number: INodeNo,
        _: FileHandle,
        _: bool,
        reply: ReplyEmpty,
    ) {
        self.begin_step(request, "fsync", |image| image.name(number.0).to_owned());
        reply_empty(self.with_image(|image| image.sync_directory(number.0)), reply);
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        let blocks = DISK_BYTES / u64::from(BLOCK_BYTES);
        let files = 1 << 20;
        reply.statfs(blocks, blocks, blocks, files, files, BLOCK_BYTES, 255, BLOCK_BYTES);
    }
}
