//! Intercepts the file system calls of a child process with `seccomp_unotify(2)`.
//!
//! The kernel suspends each call until a thread of this process lets it continue or supplies an
//! error. Unlike `LD_PRELOAD`, this also sees the calls that bypass libc. It needs Linux 5.8 or
//! later, but no privileges.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::{Errno, retry_on_intr};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};

use self::Operand::{At, Descriptor, Name};

/// How the first arguments of a system call identify its file.
#[derive(Clone, Copy)]
enum Operand {
    Descriptor,
    Name,
    /// A directory descriptor and a name.
    At,
}

/// The libc crate lacks these numbers on arm64.
#[cfg(target_arch = "aarch64")]
const RENAMEAT_AND_SYNC_FILE_RANGE: [libc::c_long; 2] = [38, 84];
#[cfg(not(target_arch = "aarch64"))]
const RENAMEAT_AND_SYNC_FILE_RANGE: [libc::c_long; 2] =
    [libc::SYS_renameat, libc::SYS_sync_file_range];

/// The system calls that reach the disk, each with the name of its operation. `close` is missing
/// because it releases the descriptor even if it fails, which seccomp cannot imitate.
const SYSTEM_CALLS: &[(libc::c_long, &str, Operand)] = &[
    (libc::SYS_read, "read", Descriptor),
    (libc::SYS_readv, "read", Descriptor),
    (libc::SYS_pread64, "read", Descriptor),
    (libc::SYS_preadv, "read", Descriptor),
    (libc::SYS_preadv2, "read", Descriptor),
    (libc::SYS_write, "write", Descriptor),
    (libc::SYS_writev, "write", Descriptor),
    (libc::SYS_pwrite64, "write", Descriptor),
    (libc::SYS_pwritev, "write", Descriptor),
    (libc::SYS_pwritev2, "write", Descriptor),
    (libc::SYS_sendfile, "write", Descriptor),
    (libc::SYS_copy_file_range, "copy", Descriptor),
    (libc::SYS_fsync, "sync", Descriptor),
    (libc::SYS_fdatasync, "sync", Descriptor),
    (libc::SYS_syncfs, "sync", Descriptor),
    (RENAMEAT_AND_SYNC_FILE_RANGE[1], "sync", Descriptor),
    (libc::SYS_fallocate, "allocate", Descriptor),
    (libc::SYS_ftruncate, "truncate", Descriptor),
    (libc::SYS_truncate, "truncate", Name),
    (libc::SYS_fstat, "stat", Descriptor),
    (libc::SYS_newfstatat, "stat", At),
    (libc::SYS_statx, "stat", At),
    (libc::SYS_faccessat, "stat", At),
    (libc::SYS_faccessat2, "stat", At),
    (libc::SYS_fstatfs, "statfs", Descriptor),
    (libc::SYS_statfs, "statfs", Name),
    (libc::SYS_getdents64, "list", Descriptor),
    (libc::SYS_flock, "lock", Descriptor),
    (libc::SYS_openat, "open", At),
    (libc::SYS_mkdirat, "mkdir", At),
    (libc::SYS_unlinkat, "remove", At),
    (RENAMEAT_AND_SYNC_FILE_RANGE[0], "rename", At),
    (libc::SYS_renameat2, "rename", At),
    (libc::SYS_linkat, "link", At),
    (libc::SYS_readlinkat, "readlink", At),
    (libc::SYS_fchmod, "chmod", Descriptor),
    (libc::SYS_fchmodat, "chmod", At),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_open, "open", Name),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_stat, "stat", Name),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_lstat, "stat", Name),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_access, "stat", Name),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_mkdir, "mkdir", Name),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_rmdir, "remove", Name),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_unlink, "remove", Name),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_rename, "rename", Name),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_link, "link", Name),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_readlink, "readlink", Name),
    #[cfg(target_arch = "x86_64")]
    (libc::SYS_chmod, "chmod", Name),
];

/// A suspended system call.
pub(super) struct Request(libc::seccomp_notif);

impl Request {
    /// Returns the operation, such as `write`, and the absolute path of its file. Returns `None`
    /// if the arguments are invalid or the caller has been killed.
    pub(super) fn decode(&self) -> Option<(&'static str, PathBuf)> {
        let (number, arguments) = (libc::c_long::from(self.0.data.nr), self.0.data.args);
        let (_, operation, operand) = SYSTEM_CALLS.iter().find(|call| call.0 == number)?;
        #[allow(clippy::cast_possible_truncation, reason = "a descriptor is an int")]
        let descriptor = arguments[0] as libc::c_int;
        let (path, flags) = match operand {
            Descriptor => (self.resolve(descriptor)?, 0),
            Name => (self.read_path(libc::AT_FDCWD, arguments[0])?, arguments[1]),
            At => (self.read_path(descriptor, arguments[1])?, arguments[2]),
        };
        let creates = *operation == "open" && flags & libc::O_CREAT as u64 != 0;
        Some((if creates { "create" } else { operation }, path))
    }

    /// Returns the name of the calling thread.
    pub(super) fn thread_name(&self) -> Option<String> {
        let name = fs::read_to_string(self.proc_path("comm")).ok()?;
        Some(name.trim_end().to_owned())
    }

    fn proc_path(&self, name: &str) -> String {
        format!("/proc/{}/{name}", self.0.pid)
    }

    fn resolve(&self, descriptor: libc::c_int) -> Option<PathBuf> {
        let link = match descriptor {
            libc::AT_FDCWD => self.proc_path("cwd"),
            _ => self.proc_path(&format!("fd/{descriptor}")),
        };
        fs::read_link(link).ok()
    }

    fn read_path(&self, directory: libc::c_int, address: u64) -> Option<PathBuf> {
        let mut bytes = [0; libc::PATH_MAX as usize];
        let memory = File::open(self.proc_path("mem")).ok()?;
        // The read ends early at an unmapped page.
        memory.read_at(&mut bytes, address).ok()?;
        let name = OsStr::from_bytes(bytes.split(|byte| *byte == 0).next()?);
        // A node reaches its files through the descriptors of its directories.
        if let Ok(rest) = Path::new(name).strip_prefix("/proc/self/fd") {
            let mut rest = rest.iter();
            let directory = self.resolve(rest.next()?.to_str()?.parse().ok()?)?;
            return Some(directory.iter().chain(rest).collect());
        }
        match Path::new(name).is_absolute() {
            true => Some(name.into()),
            false => Some(self.resolve(directory)?.join(name)),
        }
    }
}

/// Makes the process that `command` starts submit its file system calls to `decide`, which returns
/// the error for a call, or `None` to perform it.
pub(super) fn intercept(
    command: &mut Command,
    decide: impl FnMut(&Request) -> Option<Errno> + Send + 'static,
) -> io::Result<()> {
    let (parent, child) = UnixStream::pair()?;
    let mut filter = filter();
    #[allow(unsafe_code, reason = "the filter must apply to the child only")]
    // SAFETY: `install` only makes system calls. It neither allocates nor locks.
    unsafe {
        command.pre_exec(move || install(&mut filter, &child))
    };
    std::thread::Builder::new().spawn(move || {
        // Without a listener, the child's calls fail with ENOSYS, so the test fails too.
        if let Err(error) = serve(&parent, decide) {
            eprintln!("failed to intercept system calls: {error}");
        }
    })?;
    Ok(())
}

/// Returns a BPF program that selects [`SYSTEM_CALLS`].
#[allow(clippy::cast_possible_truncation, reason = "opcodes and system call numbers are small")]
fn filter() -> Vec<libc::sock_filter> {
    let instruction = |code: u32, k: u32, skip_if_false: u8| libc::sock_filter {
        code: code as u16,
        jt: 0,
        jf: skip_if_false,
        k,
    };
    let load_number = instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0);
    let tests = SYSTEM_CALLS.iter().flat_map(|call| {
        [
            instruction(libc::BPF_JMP | libc::BPF_JEQ, call.0 as u32, 1),
            instruction(libc::BPF_RET, libc::SECCOMP_RET_USER_NOTIF, 0),
        ]
    });
    let allow = instruction(libc::BPF_RET, libc::SECCOMP_RET_ALLOW, 0);
    std::iter::once(load_number).chain(tests).chain([allow]).collect()
}

/// Installs `filter` in the calling process, and sends its listener to `parent`.
#[allow(unsafe_code, reason = "seccomp has no safe wrapper")]
fn install(filter: &mut [libc::sock_filter], parent: &UnixStream) -> io::Result<()> {
    let program = libc::sock_fprog {
        len: u16::try_from(filter.len()).map_err(|_| Errno::INVAL)?,
        filter: filter.as_mut_ptr(),
    };
    let (yes, unused): (libc::c_ulong, libc::c_ulong) = (1, 0);
    // SAFETY: the kernel only reads `program`, and returns a new descriptor.
    let listener = unsafe {
        // If this fails, so does the next call, unless the process does not need it.
        libc::prctl(libc::PR_SET_NO_NEW_PRIVS, yes, unused, unused, unused);
        let result = libc::syscall(
            libc::SYS_seccomp,
            libc::SECCOMP_SET_MODE_FILTER,
            libc::SECCOMP_FILTER_FLAG_NEW_LISTENER,
            &raw const program,
        );
        match libc::c_int::try_from(result) {
            Ok(descriptor @ 0..) => OwnedFd::from_raw_fd(descriptor),
            _ => return Err(io::Error::last_os_error()),
        }
    };
    let descriptors = [listener.as_fd()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&descriptors));
    let data = [IoSlice::new(&[0])];
    sendmsg(parent, &data, &mut control, SendFlags::empty())?;
    Ok(())
}

/// Receives the listener from `child`, and responds to its requests until the process has exited.
#[allow(unsafe_code, reason = "seccomp has no safe wrapper")]
fn serve(child: &UnixStream, mut decide: impl FnMut(&Request) -> Option<Errno>) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    retry_on_intr(|| {
        let flags = RecvFlags::CMSG_CLOEXEC;
        recvmsg(child, &mut [IoSliceMut::new(&mut [0])], &mut control, flags)
    })?;
    let listener = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
        _ => None,
    });
    let listener = listener.ok_or_else(|| io::Error::other("the child installed no filter"))?;
    // A call is withdrawn if a signal interrupts or kills its caller.
    let is_done = |result| match (result, io::Error::last_os_error()) {
        (0, _) => Ok(true),
        (_, error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::EINTR)) => Ok(false),
        (_, error) => Err(error),
    };
    loop {
        let mut events = [PollFd::new(&listener, PollFlags::IN)];
        retry_on_intr(|| poll(&mut events, None))?;
        if events[0].revents().contains(PollFlags::HUP) {
            return Ok(());
        }
        let descriptor = listener.as_raw_fd();
        // SAFETY: the structure consists of integers, and the kernel requires them to be zero.
        let mut request = Request(unsafe { std::mem::zeroed() });
        let operation = libc::SECCOMP_IOCTL_NOTIF_RECV;
        // SAFETY: the operation writes one `seccomp_notif`.
        if !is_done(unsafe { libc::ioctl(descriptor, operation, &raw mut request.0) })? {
            continue;
        }
        let error = decide(&request);
        let response = libc::seccomp_notif_resp {
            id: request.0.id,
            val: 0,
            error: error.map_or(0, |error| -error.raw_os_error()),
            #[allow(clippy::cast_possible_truncation, reason = "the flag is 1")]
            flags: error.map_or(libc::SECCOMP_USER_NOTIF_FLAG_CONTINUE as u32, |_| 0),
        };
        let operation = libc::SECCOMP_IOCTL_NOTIF_SEND;
        // SAFETY: the operation reads one `seccomp_notif_resp`.
        is_done(unsafe { libc::ioctl(descriptor, operation, &raw const response) })?;
    }
}
