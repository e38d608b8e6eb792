//! System calls and kernel files that differ between Linux and macOS.
//!
//! `linux` and `macos` provide the same items. `posix` holds the fallbacks that need no macOS API,
//! so that their tests also run on Linux. `docs/reference/limits.md#platforms` lists the differences that
//! users can observe.

#[cfg(target_os = "linux")]
mod linux;
#[cfg(target_os = "macos")]
mod macos;
#[cfg(any(target_os = "macos", test))]
mod posix;

use std::io;

#[cfg(target_os = "linux")]
pub use self::linux::*;
#[cfg(target_os = "macos")]
pub use self::macos::*;

/// Permanently switches all threads of a root process to another user and group.
pub fn switch_user(uid: u32, gid: u32) -> io::Result<()> {
    #[allow(unsafe_code, reason = "rustix changes only the calling thread")]
    // SAFETY: the group list is empty, so the null pointer is not read.
    let failed = unsafe {
        libc::setgroups(0, std::ptr::null()) != 0
            || libc::setgid(gid) != 0
            || libc::setuid(uid) != 0
    };
    if failed { Err(io::Error::last_os_error()) } else { Ok(()) }
}

/// Returns the memory that this process may use in bytes: the machine's, or its cgroup's limit if
/// that is lower. `None` if neither is known.
pub fn memory_limit_bytes() -> Option<u64> {
    #[allow(unsafe_code, reason = "there is no safe wrapper for both platforms")]
    // SAFETY: the calls take no pointers.
    let sizes =
        unsafe { [libc::_SC_PHYS_PAGES, libc::_SC_PAGESIZE].map(|name| libc::sysconf(name)) };
    let [pages, page_bytes] = sizes.map(|size| u64::try_from(size).ok());
    let machine = pages.zip(page_bytes).map(|(pages, bytes)| pages * bytes);
    machine.into_iter().chain(cgroup_memory_limit_bytes()).min()
}

/// Returns whether Rust's global allocator is glibc's `malloc`. It observes an allocation, so it also
/// notices an allocator in `LD_PRELOAD`.
pub fn uses_glibc_allocator() -> bool {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    {
        /// glibc gives every block of over 32 MiB its own mapping, whose pages are not touched here.
        const PROBE_BYTES: usize = 64 << 20;
        #[allow(unsafe_code, reason = "there is no safe wrapper")]
        // SAFETY: the call takes no pointers.
        let mapped_bytes = || unsafe { libc::mallinfo() }.hblkhd;
        let before = mapped_bytes();
        let mut probe = Vec::<u8>::new();
        let is_allocated = probe.try_reserve_exact(PROBE_BYTES).is_ok();
        std::hint::black_box(&probe);
        let growth = usize::try_from(mapped_bytes().wrapping_sub(before));
        is_allocated && growth.is_ok_and(|bytes| bytes > PROBE_BYTES / 2)
    }
    #[cfg(not(all(target_os = "linux", target_env = "gnu")))]
    false
}

/// Sets close-on-exec on every file descriptor listed in `/dev/fd`, except the standard streams.
fn mark_listed_close_on_exec() -> io::Result<()> {
    for entry in std::fs::read_dir("/dev/fd")? {
        let fd: libc::c_int =
            entry?.file_name().to_string_lossy().parse().map_err(io::Error::other)?;
        #[allow(
            unsafe_code,
            reason = "the safe wrapper needs a descriptor that is known to stay open"
        )]
        // SAFETY: the call takes no pointers, and the flag has no effect within this process.
        if fd > libc::STDERR_FILENO
            && unsafe { libc::fcntl(fd, libc::F_SETFD, libc::FD_CLOEXEC) } == -1
        {
            let error = io::Error::last_os_error();
            // Another thread may have closed the descriptor since it was listed.
            if error.raw_os_error() != Some(libc::EBADF) {
                return Err(error);
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use rustix::io::{FdFlags, fcntl_getfd};

    #[test]
    fn the_default_allocator_is_recognized() {
        assert_eq!(super::uses_glibc_allocator(), cfg!(target_env = "gnu"));
    }

    #[test]
    fn listed_descriptors_become_close_on_exec() {
        let inheritable = rustix::io::dup(std::fs::File::open("/").unwrap()).unwrap();
        super::mark_listed_close_on_exec().unwrap();
        assert_eq!(fcntl_getfd(inheritable), Ok(FdFlags::CLOEXEC));
        assert_eq!(fcntl_getfd(std::io::stderr()), Ok(FdFlags::empty()));
    }
}
