//! macOS, which is supported for development.

use std::io;
use std::path::Path;
use std::process::Command;

use rustix::process::{Pid, Resource, Rlimit, WaitOptions, getrlimit};

use super::posix;
pub use super::posix::exit_notifier;

/// Number of file descriptors that each [`exit_notifier`] keeps open.
pub const EXIT_NOTIFIER_FDS: usize = 2;

/// Files included in a diagnostic report.
pub const DIAGNOSTIC_FILES: &[&str] = &["/System/Library/CoreServices/SystemVersion.plist"];

/// Returns the highest soft limit on file descriptors that this process can rely on.
///
/// The hard limit is usually unlimited, but setrlimit(2) only guarantees values up to `OPEN_MAX`.
pub fn descriptor_limit_max() -> Option<u64> {
    /// From `<sys/syslimits.h>`.
    const OPEN_MAX: u64 = 10_240;
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    Some(maximum.map_or(OPEN_MAX, |hard| hard.min(OPEN_MAX)))
}

/// Returns `None`, because macOS has no cgroups.
pub(super) fn cgroup_memory_limit_bytes() -> Option<u64> {
    None
}

/// Sets close-on-exec on every open file descriptor except the standard streams.
pub fn mark_close_on_exec() -> io::Result<()> {
    super::mark_listed_close_on_exec()
}

/// Moves the calling thread to the utility class. `nice` would slow down the whole process.
pub fn lower_thread_priority(niceness: i32) -> io::Result<()> {
    // Priorities within a class range from 0 down to `QOS_MIN_RELATIVE_PRIORITY`.
    let relative = -niceness.clamp(0, 15);
    #[allow(unsafe_code, reason = "there is no safe wrapper")]
    // SAFETY: the call takes no pointers.
    match unsafe {
        libc::pthread_set_qos_class_self_np(libc::qos_class_t::QOS_CLASS_UTILITY, relative)
    } {
        0 => Ok(()),
        errno => Err(io::Error::from_raw_os_error(errno)),
    }
}

/// Makes the child apply resource limits to itself, because macOS has no `prlimit`.
///
/// `RLIMIT_DATA` is omitted: macOS rejects a value below the address space that is already mapped.
pub fn limit_before_spawn(command: &mut Command, limits: &[(Resource, u64)]) {
    let supported = limits.iter().copied().filter(|(resource, _)| *resource != Resource::Data);
    posix::limit_before_exec(command, supported.collect());
}

/// Has no effect: [`limit_before_spawn`] has already applied the limits.
pub fn limit_after_spawn(_child: Pid, _limits: &[(Resource, u64)]) -> io::Result<()> {
    Ok(())
}

/// Has no effect, because macOS has no `oom_score_adj`.
pub fn mark_group_for_oom_kill(_group: Pid) -> io::Result<()> {
    Ok(())
}

/// Spawns a child that receives SIGTERM when this process exits, for whatever reason.
pub fn spawn_supervised(
    command: &mut tokio::process::Command,
) -> io::Result<tokio::process::Child> {
    let child = command.kill_on_drop(true).spawn()?;
    if let Some(id) = child.id() {
        posix::start_watchdog(std::process::id(), id)?;
    }
    Ok(child)
}

/// Does nothing: macOS has no transparent huge pages.
pub fn disable_huge_pages() -> io::Result<()> {
    Ok(())
}

/// Returns `None`: launchd inherits all orphans.
pub fn orphan_wait_options() -> Option<WaitOptions> {
    None
}

/// Returns the mount point, type and flags of the file system that contains `path`.
pub fn describe_mount(path: &Path) -> io::Result<String> {
    let text = |name: &[libc::c_char]| {
        let bytes: Vec<u8> =
            name.iter().map(|c| c.cast_unsigned()).take_while(|byte| *byte != 0).collect();
        String::from_utf8_lossy(&bytes).into_owned()
    };
    let mount = rustix::fs::statfs(path)?;
    Ok(format!("{}, {}, {:#x}", text(&mount.f_mntonname), text(&mount.f_fstypename), mount.f_flags))
}

/// Returns whether the process exists and is not a zombie.
pub fn is_running(pid: Pid) -> bool {
    let ps = Command::new("/bin/ps")
        .args(["-o", "state=", "-p", &pid.as_raw_pid().to_string()])
        .output();
    ps.is_ok_and(|ps| ps.stdout.trim_ascii().first().is_some_and(|state| *state != b'Z'))
}

/// Fails, because only Linux has abstract sockets.
pub fn abstract_socket_address(_name: &[u8]) -> io::Result<std::os::unix::net::SocketAddr> {
    Err(io::ErrorKind::Unsupported.into())
}
