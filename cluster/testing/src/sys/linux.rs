//! Linux, with glibc or musl.

use std::io;
use std::net::Ipv4Addr;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use rustix::process::{
    Pid, Resource, Rlimit, Signal, getpid, getppid, prlimit, set_parent_process_death_signal,
};

pub(crate) use super::memory::flip_memory;

/// Clock ticks per second in `/proc`. Linux reports 100 to user space on every architecture.
const TICKS_PER_SECOND: u64 = 100;

/// Returns 127.x.y.z, where x.y.z is the process ID (22 bits) with the highest bit set to avoid
/// 127.0.0.1.
pub(crate) fn loopback() -> Ipv4Addr {
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    Ipv4Addr::new(127, high | 0x80, middle, low)
}

/// Spawns a child that is killed when the calling *thread* exits, for whatever reason.
#[allow(
    unsafe_code,
    reason = "the parent-death signal can only be set between fork and exec"
)]
pub(crate) fn spawn_supervised(command: &mut Command) -> io::Result<Child> {
    let parent = getpid();
    let prepare = move || {
        set_parent_process_death_signal(Some(Signal::KILL))?;
        // The kernel sends no signal if the parent exited before the call above.
        if getppid() == Some(parent) {
            Ok(())
        } else {
            Err(io::ErrorKind::NotFound.into())
        }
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
    let limit = Rlimit {
        current: Some(bytes),
        maximum: Some(bytes),
    };
    prlimit(Some(pid), Resource::Fsize, limit)
        .map(drop)
        .context("set RLIMIT_FSIZE")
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
        libc::syscall(
            libc::SYS_sched_setscheduler,
            0,
            libc::SCHED_IDLE,
            &raw const priority,
        )
    };
    ensure!(
        result == 0,
        "cannot set SCHED_IDLE: {}",
        io::Error::last_os_error()
    );
    Ok(())
}

/// Returns whether every thread of the process is stopped.
pub(crate) fn is_stopped(pid: Pid) -> Result<bool> {
    for thread in std::fs::read_dir(format!("/proc/{}/task", pid.as_raw_pid()))? {
        // A thread can exit during the scan.
        let Ok(stat) = std::fs::read_to_string(thread?.path().join("stat")) else {
            continue;
        };
        // The format is "pid (name) state ...", and the name can contain any character.
        if stat
            .rsplit_once(") ")
            .is_none_or(|(_, fields)| !fields.starts_with('T'))
        {
            return Ok(false);
        }
    }
    Ok(true)
}

pub(crate) fn resident_bytes(pid: Pid) -> Result<u64> {
    status_bytes(pid, "VmRSS:")
}

pub(crate) fn resident_peak_bytes(pid: Pid) -> Result<u64> {
    status_bytes(pid, "VmHWM:")
}

pub(crate) fn reset_resident_peak(pid: Pid) -> Result<()> {
    let path = format!("/proc/{}/clear_refs", pid.as_raw_pid());
    // The kernel's code for "reset the peak resident set size", see proc(5).
    std::fs::write(&path, "5").with_context(|| format!("write {path}"))
}

fn status_bytes(pid: Pid, field: &str) -> Result<u64> {
    let path = format!("/proc/{}/status", pid.as_raw_pid());
    let status = std::fs::read_to_string(&path).with_context(|| format!("read {path}"))?;
    let line = status.lines().find_map(|line| line.strip_prefix(field));
    Ok(proc_number(
        line.with_context(|| format!("no {field} in the process status"))?,
        0,
    )? * 1024)
}

/// Returns the user and system CPU time of `process`, which is a process ID or `self`.
pub(crate) fn cpu_time(process: &str) -> Result<Duration> {
    let path = format!("/proc/{process}/stat");
    let stat = std::fs::read_to_string(&path).with_context(|| format!("read {path}"))?;
    let ticks = ticks(&stat).with_context(|| format!("no CPU time in {path}"))?;
    Ok(Duration::from_millis(ticks * 1000 / TICKS_PER_SECOND))
}

/// Returns the CPU time that the whole machine has used since boot.
///
/// # Errors
/// `/proc/stat` cannot be read or parsed.
pub fn machine_cpu_time() -> Result<Duration> {
    let stat = std::fs::read_to_string("/proc/stat").context("read /proc/stat")?;
    let ticks = machine_ticks(&stat).context("no CPU time in /proc/stat")?;
    Ok(Duration::from_millis(ticks * 1000 / TICKS_PER_SECOND))
}

/// Sums user, nice, system and steal time. Interrupts are excluded, as they are in
/// `/proc/PID/stat`.
fn machine_ticks(stat: &str) -> Option<u64> {
    let fields: Vec<u64> = stat
        .lines()
        .next()?
        .strip_prefix("cpu ")?
        .split_whitespace()
        .map_while(|field| field.parse().ok())
        .collect();
    [0, 1, 2, 7]
        .iter()
        .try_fold(0_u64, |sum, index| sum.checked_add(*fields.get(*index)?))
}

/// Parses the sum of user and system time from `/proc/PID/stat`.
fn ticks(stat: &str) -> Result<u64> {
    // The second field is the command name in parentheses, which may itself contain spaces and
    // parentheses.
    let (_, fields) = stat.rsplit_once(')').context("no command name")?;
    Ok(proc_number(fields, 11)? + proc_number(fields, 12)?)
}

fn proc_number(text: &str, index: usize) -> Result<u64> {
    let field = text.split_whitespace().nth(index);
    field
        .and_then(|field| field.parse().ok())
        .with_context(|| format!("no number in field {index} of {text:?}"))
}

/// Returns the type and device of the file system that contains the canonical `path`.
pub(crate) fn describe_file_system(path: &Path) -> Result<String> {
    let mounts = std::fs::read_to_string("/proc/self/mountinfo").context("read the mounts")?;
    Ok(file_system(&mounts, path).unwrap_or_else(|| "an unknown file system".to_owned()))
}

/// Finds the type and device of the file system that contains `path` in the text of
/// `/proc/self/mountinfo`.
fn file_system(mounts: &str, path: &Path) -> Option<String> {
    let mounts = mounts.lines().filter_map(|line| {
        let (mount, kind) = line.split_once(" - ")?;
        let point = mount.split(' ').nth(4)?;
        let mut kind = kind.split(' ');
        Some((point, kind.next()?, kind.next()?))
    });
    // Take the longest match, and the last among equals, because a mount hides earlier mounts at
    // the same point.
    let holding = mounts
        .filter(|(point, ..)| path.starts_with(point))
        .max_by_key(|(point, ..)| point.len());
    holding.map(|(_, kind, device)| format!("{kind} ({device})"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machine_ticks_exclude_idle_and_interrupt_time() {
        let stat = "cpu  100 20 3 9999 88 7 6 4000 50 0\ncpu0 1 1 1 1 1 1 1 1 0 0\n";
        assert_eq!(machine_ticks(stat), Some(4123));
        assert_eq!(machine_ticks("cpu  1 2 3\n"), None);
        assert!(machine_cpu_time().unwrap() > Duration::ZERO);
    }

    #[test]
    fn parses_ticks_after_command_name() {
        let line = "4711 (a (b) c) S 1 4711 4711 0 -1 4194560 9 0 0 0 230 41 5 6 20 0 7 0 88 99";
        assert_eq!(ticks(line).unwrap(), 271);
        assert!(ticks("4711 (a) S 1 2 3").is_err());
        assert!(ticks("").is_err());
    }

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
            assert_eq!(
                file_system(mounts, Path::new(path)).as_deref(),
                Some(expected),
                "{path}"
            );
        }
    }
}
