//! Process control and measurements for Linux, with glibc or musl.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use procfs::net::TcpState;
use procfs::process::{MountInfo, Process};
use rustix::process::{
    Pid, Resource, Rlimit, Signal, getpid, getppid, prlimit, set_parent_process_death_signal,
};

pub(crate) use super::memory::flip_memory;

/// Returns 127.x.y.z, where x.y.z is the process ID (22 bits) with the highest bit set to avoid
/// 127.0.0.1.
pub(crate) fn loopback() -> Ipv4Addr {
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    Ipv4Addr::new(127, high | 0x80, middle, low)
}

/// Spawns a child that is killed when the calling *thread* exits, for whatever reason.
#[allow(unsafe_code, reason = "the parent-death signal can only be set between fork and exec")]
pub(crate) fn spawn_supervised(command: &mut Command) -> io::Result<Child> {
    let parent = getpid();
    let prepare = move || {
        set_parent_process_death_signal(Some(Signal::KILL))?;
        // The kernel sends no signal if the parent exited before the call above.
        if getppid() == Some(parent) { Ok(()) } else { Err(io::ErrorKind::NotFound.into()) }
    };
    // SAFETY: `prepare` is async-signal-safe: it makes two system calls and neither allocates nor
    // locks.
    unsafe { command.pre_exec(prepare) }.spawn()
}

/// Makes the writes of a running process fail beyond the file offset `bytes`.
///
/// # Errors
/// Fails if the process has exited.
pub fn limit_file_size(pid: Pid, bytes: u64) -> Result<()> {
    let limit = Rlimit { current: Some(bytes), maximum: Some(bytes) };
    prlimit(Some(pid), Resource::Fsize, limit).map(drop).context("set RLIMIT_FSIZE")
}

/// Restricts the calling thread to CPU time that no other thread needs.
///
/// # Errors
/// Fails if the kernel rejects `SCHED_IDLE`.
pub fn set_idle_priority() -> Result<()> {
    let priority: libc::c_int = 0;
    #[allow(unsafe_code, reason = "musl's wrapper always fails with ENOSYS")]
    // SAFETY: the kernel only reads its `sched_param`, which consists of one `int`.
    let result = unsafe {
        libc::syscall(libc::SYS_sched_setscheduler, 0, libc::SCHED_IDLE, &raw const priority)
    };
    ensure!(result == 0, "cannot set SCHED_IDLE: {}", io::Error::last_os_error());
    Ok(())
}

/// Returns whether every thread of the process is stopped. A `SCHED_IDLE` thread is exempt: on a busy
/// machine it can wait many seconds for the CPU, and it then stops before it runs any more code.
pub(crate) fn is_stopped(pid: Pid) -> Result<bool> {
    // A thread can exit during the scan.
    let threads = Process::new(pid.as_raw_pid())?.tasks()?;
    Ok(threads
        .filter_map(|thread| thread.ok()?.stat().ok())
        .all(|stat| stat.state == 'T' || stat.policy == Some(libc::SCHED_IDLE.cast_unsigned())))
}

pub(crate) fn resident_peak_bytes(pid: Pid) -> Result<u64> {
    let status = Process::new(pid.as_raw_pid())?.status()?;
    Ok(status.vmhwm.context("no VmHWM in the process status")? * 1024)
}

pub(crate) fn anonymous_bytes(pid: Pid) -> Result<u64> {
    let status = Process::new(pid.as_raw_pid())?.status()?;
    Ok(status.rssanon.context("no RssAnon in the process status")? * 1024)
}

/// Returns the user and system CPU time of `process`, which is a process ID or `self`.
/// The process's CPU clock counts nanoseconds, whereas `/proc` counts ticks of 10 ms.
#[allow(unsafe_code, reason = "rustix cannot read the CPU clock of another process")]
pub fn cpu_time(process: &str) -> Result<Duration> {
    let pid = if process == "self" { 0 } else { process.parse()? };
    // SAFETY: a `timespec` consists of integers.
    let (mut clock, mut time) = (0, unsafe { std::mem::zeroed::<libc::timespec>() });
    // SAFETY: each call only writes to the variable that it is given.
    let is_read = unsafe {
        libc::clock_getcpuclockid(pid, &raw mut clock) == 0
            && libc::clock_gettime(clock, &raw mut time) == 0
    };
    ensure!(is_read, "cannot read the CPU clock of process {process}");
    Ok(Duration::new(time.tv_sec.try_into()?, time.tv_nsec.try_into()?))
}

/// Counts the connections to the IPv4 `address` with data that the server has not read.
///
/// # Errors
/// `/proc/net/tcp` cannot be read or parsed.
pub fn count_unread_connections(address: SocketAddr) -> Result<usize> {
    Ok(procfs::net::tcp()?
        .iter()
        .filter(|socket| socket.local_address == address && socket.state == TcpState::Established)
        .filter(|socket| socket.rx_queue > 0)
        .count())
}

/// Returns the type and device of the file system that contains the canonical `path`.
pub(crate) fn describe_file_system(path: &Path) -> Result<String> {
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").context("read the mounts")?;
    Ok(file_system(&mounts, path).unwrap_or_else(|| "an unknown file system".to_owned()))
}

/// Finds the type and device of the file system that contains `path` in the text of
/// `/proc/self/mountinfo`.
fn file_system(mounts: &str, path: &Path) -> Option<String> {
    // `Process::mountinfo` would fail on any mount with an empty source. Take the longest match,
    // and the last among equals, because a mount hides earlier mounts at the same point.
    let mount = mounts
        .lines()
        .filter_map(|line| MountInfo::from_line(line).ok())
        .filter(|mount| path.starts_with(&mount.mount_point))
        .max_by_key(|mount| mount.mount_point.as_os_str().len())?;
    let device = mount.mount_source.as_deref().unwrap_or("none");
    Some(format!("{} ({device})", mount.fs_type))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selects_longest_matching_mount_point() {
        let mounts = "\
22 1 254:0 / / rw,relatime shared:1 - ext4 /dev/vda rw
23 22 0:5 / /tmp rw - tmpfs tmpfs rw
24 22 0:6 / /tmpfile rw - xfs /dev/vdb rw
";
        for (path, expected) in [
            ("/home/x", "ext4 (/dev/vda)"),
            ("/tmp/x", "tmpfs (tmpfs)"),
            ("/tmpfile/x", "xfs (/dev/vdb)"),
        ] {
            assert_eq!(file_system(mounts, Path::new(path)).as_deref(), Some(expected), "{path}");
        }
    }
}
