//! System calls that differ between Linux and macOS.
//!
//! Durability needs no code here, provided that every flush uses [`std::fs::File::sync_all`] or
//! [`std::fs::File::sync_data`]. On macOS both call `fcntl(F_FULLFSYNC)`, whereas a plain `fsync`
//! leaves the data in the drive's cache; `clippy.toml` therefore forbids the direct calls. sled's
//! own flush is not relied on: a checkpoint syncs each of sled's files before the manifest refers
//! to it.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::OnceLock;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use socket2::{SockRef, Socket};

#[cfg(not(any(target_os = "linux", target_os = "macos")))]
compile_error!("Hearth supports only Linux and macOS");

/// Returns the number of bytes that an unprivileged process can write to the disk that holds `path`.
pub fn free_disk_bytes(path: &Path) -> io::Result<u64> {
    let disk = rustix::fs::statvfs(path)?;
    Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// Fills `buffer` from `offset` on if the data is in the page cache, and otherwise returns false.
/// It always does so on macOS, and on file systems without `RWF_NOWAIT`, such as FUSE.
#[cfg_attr(target_os = "macos", allow(unused_variables, reason = "macOS has no such call"))]
pub fn try_read_at(file: &File, buffer: &mut [u8], offset: u64) -> bool {
    #[cfg(target_os = "linux")]
    {
        let (bytes, flags) = (buffer.len(), rustix::io::ReadWriteFlags::NOWAIT);
        rustix::io::preadv2(file, &mut [io::IoSliceMut::new(buffer)], offset, flags) == Ok(bytes)
    }
    #[cfg(target_os = "macos")]
    false
}

/// Starts reading `bytes` of `file` into the page cache. This is only a hint, which macOS ignores.
#[cfg_attr(target_os = "macos", allow(unused_variables, reason = "macOS has no such call"))]
pub fn read_ahead(file: &File, offset: u64, bytes: u64) {
    #[cfg(target_os = "linux")]
    if let Err(error) =
        rustix::fs::fadvise(file, offset, bytes.try_into().ok(), rustix::fs::Advice::WillNeed)
    {
        tracing::debug!(%error, "failed to read ahead");
    }
}

/// Starts writing the dirty pages of `file` to disk, and frees those that are already written. This
/// is only a hint: it makes nothing durable, and leaves write errors for the next sync to report.
#[cfg(target_os = "linux")]
pub fn write_behind(file: &File) {
    if let Err(error) = rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed) {
        tracing::debug!(%error, "failed to start writeback");
    }
}

/// Does nothing, because macOS has no such call.
#[cfg(target_os = "macos")]
pub fn write_behind(_: &File) {}

/// Returns the monotonic time since boot, including the time spent suspended.
pub fn time_since_boot() -> Duration {
    #[cfg(target_os = "linux")]
    let clock = ClockId::Boottime;
    // Unlike on Linux, this clock advances while the system sleeps.
    #[cfg(target_os = "macos")]
    let clock = ClockId::Monotonic;
    // The value is never negative.
    clock_gettime(clock).try_into().unwrap_or_default()
}

/// Returns a number that identifies the current boot of the kernel, or `None` if there is none, as
/// on macOS.
#[allow(clippy::disallowed_methods, reason = "the file is not in the data directory")]
pub fn boot_id() -> Option<u64> {
    // Kept, because a later read may find no free file descriptor.
    static BOOT_ID: OnceLock<u64> = OnceLock::new();
    BOOT_ID.get().copied().or_else(|| {
        let id = std::fs::read("/proc/sys/kernel/random/boot_id").ok()?;
        Some(*BOOT_ID.get_or_init(|| xxhash_rust::xxh3::xxh3_64(&id)))
    })
}

/// Returns the resident memory of this process that the kernel cannot reclaim, in bytes. `None` if it is
/// not known, as on macOS.
#[allow(clippy::disallowed_methods, reason = "the file is not in the data directory")]
pub fn anonymous_memory_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let (_, rest) = status.split_once("RssAnon:")?;
    Some(rest.split_whitespace().next()?.parse::<u64>().ok()? << 10)
}

/// Gives the calling thread about a tenth of a fully loaded CPU. Niceness is per thread on Linux.
#[cfg(target_os = "linux")]
pub(crate) fn lower_thread_priority() -> io::Result<()> {
    rustix::process::nice(10)?;
    Ok(())
}

/// Moves the calling thread to the utility class. `nice` would slow down the whole process.
#[cfg(target_os = "macos")]
pub(crate) fn lower_thread_priority() -> io::Result<()> {
    #[allow(unsafe_code, reason = "there is no safe wrapper")]
    // SAFETY: the call takes no pointers.
    match unsafe { libc::pthread_set_qos_class_self_np(libc::qos_class_t::QOS_CLASS_UTILITY, 0) } {
        0 => Ok(()),
        errno => Err(io::Error::from_raw_os_error(errno)),
    }
}

/// Makes writes wait while the kernel has `bytes` that it has not sent yet. Data in flight does not count,
/// so this does not limit the throughput.
#[cfg(target_os = "linux")]
pub fn limit_unsent_bytes(socket: &impl AsFd, bytes: u32) -> io::Result<()> {
    SockRef::from(socket).set_tcp_notsent_lowat(bytes)
}

/// Limits the send buffer to four times `bytes`, because it also has the data in flight.
#[cfg(target_os = "macos")]
pub fn limit_unsent_bytes(socket: &impl AsFd, bytes: u32) -> io::Result<()> {
    SockRef::from(socket).set_send_buffer_size(4 * bytes as usize)
}

/// Drops the connection when sent data stays unacknowledged for `timeout`.
#[cfg(target_os = "linux")]
pub fn set_unacknowledged_timeout(socket: &Socket, timeout: Duration) -> io::Result<()> {
    socket.set_tcp_user_timeout(Some(timeout))
}

/// Drops the connection when retransmissions stay unacknowledged for `timeout`, in whole seconds.
#[cfg(target_os = "macos")]
pub fn set_unacknowledged_timeout(socket: &Socket, timeout: Duration) -> io::Result<()> {
    use std::os::fd::AsRawFd;

    /// From `<netinet/tcp.h>`; the libc crate does not define it.
    const TCP_RXT_CONNDROPTIME: libc::c_int = 0x80;
    let seconds = libc::c_int::try_from(timeout.as_secs()).map_err(io::Error::other)?;
    let (value, length) = ((&raw const seconds).cast(), libc::c_int::BITS / 8);
    #[allow(unsafe_code, reason = "there is no safe wrapper")]
    // SAFETY: `value` points to `length` bytes that outlive the call.
    let result = unsafe {
        libc::setsockopt(socket.as_raw_fd(), libc::IPPROTO_TCP, TCP_RXT_CONNDROPTIME, value, length)
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Returns whether an error indicates that the disk or quota is full.
pub fn is_disk_full_error(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Returns whether an error indicates that the device failed to return the data.
pub fn is_media_error(error: &io::Error) -> bool {
    error.raw_os_error() == Some(rustix::io::Errno::IO.raw_os_error())
}
