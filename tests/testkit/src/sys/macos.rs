//! Process control and measurements for macOS, which has no `/proc`, no parent-death signal and
//! only one loopback address.

use std::io;
use std::mem::MaybeUninit;
use std::net::Ipv4Addr;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use rustix::process::Pid;

pub(crate) fn loopback() -> Ipv4Addr {
    Ipv4Addr::LOCALHOST
}

/// Spawns a child, and a detached shell that kills the child within a second after this process
/// exits.
pub(crate) fn spawn_supervised(command: &mut Command) -> io::Result<Child> {
    let mut child = command.spawn()?;
    let (parent, id) = (std::process::id(), child.id());
    let script =
        format!("while kill -0 {id}; do kill -0 {parent} || kill -9 {id}; /bin/sleep 1; done &");
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", &script]).process_group(0);
    match shell.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status() {
        Ok(status) if status.success() => Ok(child),
        failure => {
            child.kill()?;
            child.wait()?;
            Err(io::Error::other(format!("cannot start a watchdog: {failure:?}")))
        }
    }
}

/// Not available on macOS.
///
/// # Errors
/// Always fails.
pub fn limit_file_size(_pid: Pid, _bytes: u64) -> Result<()> {
    bail!("limiting a running process needs Linux (prlimit)")
}

pub(crate) fn flip_memory(_pid: i32, _pattern: &[u8]) -> Result<usize> {
    bail!("corrupting the memory of a process needs Linux (/proc/PID/mem)")
}

pub(crate) fn is_stopped(pid: Pid) -> Result<bool> {
    Ok(ps(pid, "state=")?.starts_with('T'))
}

pub(crate) fn resident_peak_bytes(pid: Pid) -> Result<u64> {
    Ok(resource_usage(pid)?.ri_lifetime_max_phys_footprint)
}

/// Returns the user and system CPU time of `process`, which is a process ID or `self`.
pub fn cpu_time(process: &str) -> Result<Duration> {
    let pid = match process {
        "self" => rustix::process::getpid(),
        id => Pid::from_raw(id.parse()?).with_context(|| format!("invalid process ID {id}"))?,
    };
    let time = ps(pid, "time=")?;
    let (minutes, seconds) =
        time.split_once(':').with_context(|| format!("invalid CPU time {time:?}"))?;
    Ok(Duration::from_mins(minutes.parse()?) + Duration::try_from_secs_f64(seconds.parse()?)?)
}

fn ps(pid: Pid, column: &str) -> Result<String> {
    let pid = pid.as_raw_pid().to_string();
    let output =
        Command::new("/bin/ps").args(["-o", column, "-p", &pid]).output().context("run ps")?;
    ensure!(output.status.success(), "ps did not find process {pid}");
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

#[allow(unsafe_code, reason = "there is no safe wrapper")]
fn resource_usage(pid: Pid) -> Result<libc::rusage_info_v4> {
    let mut usage = MaybeUninit::<libc::rusage_info_v4>::zeroed();
    // SAFETY: the buffer has the layout of the requested version and outlives the call.
    let result = unsafe {
        libc::proc_pid_rusage(pid.as_raw_pid(), libc::RUSAGE_INFO_V4, usage.as_mut_ptr().cast())
    };
    ensure!(
        result == 0,
        "cannot read the resource usage of {pid:?}: {}",
        io::Error::last_os_error()
    );
    // SAFETY: the structure consists of integers and was zeroed.
    Ok(unsafe { usage.assume_init() })
}
