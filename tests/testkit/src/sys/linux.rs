//! Process control and measurements for Linux, with glibc or musl.

use std::io;
use std::net::Ipv4Addr;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use procfs::process::Process;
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

/// Returns whether every thread of the process is stopped.
pub(crate) fn is_stopped(pid: Pid) -> Result<bool> {
    // A thread can exit during the scan.
    let threads = Process::new(pid.as_raw_pid())?.tasks()?;
    Ok(threads.filter_map(|thread| thread.ok()?.stat().ok()).all(|stat| stat.state == 'T'))
}

pub(crate) fn resident_peak_bytes(pid: Pid) -> Result<u64> {
    let status = Process::new(pid.as_raw_pid())?.status()?;
    Ok(status.vmhwm.context("no VmHWM in the process status")? * 1024)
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
