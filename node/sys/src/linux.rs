//! Linux 5.3 or later, with glibc or musl.

use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::Command;

use procfs::process::MountInfo;
use rustix::io::Errno;
use rustix::process::{
    Pid, PidfdFlags, Resource, Rlimit, Signal, WaitOptions, child_subreaper, getpid, getppid,
    getrlimit, pidfd_open, prlimit, set_parent_process_death_signal,
};

/// Number of file descriptors that each [`exit_notifier`] keeps open.
pub const EXIT_NOTIFIER_FDS: usize = 1;

/// Files included in a diagnostic report. None contains the arguments or the environment of a
/// process.
pub const DIAGNOSTIC_FILES: &[&str] = &[
    "/proc/version",
    "/etc/os-release",
    "/proc/uptime",
    "/proc/loadavg",
    "/proc/meminfo",
    "/proc/pressure/cpu",
    "/proc/pressure/memory",
    "/proc/pressure/io",
    "/proc/diskstats",
    "/proc/self/status",
    "/proc/self/limits",
    "/proc/self/io",
    "/proc/self/cgroup",
    "/sys/fs/cgroup/cpu.max",
    "/sys/fs/cgroup/cpu.stat",
    "/sys/fs/cgroup/memory.max",
    "/sys/fs/cgroup/memory.current",
    "/sys/fs/cgroup/memory.events",
    "/proc/sys/net/core/somaxconn",
    "/sys/kernel/mm/transparent_hugepage/enabled",
];

/// Returns the highest soft limit on file descriptors that this process may set; `None` means
/// unlimited.
pub fn descriptor_limit_max() -> Option<u64> {
    getrlimit(Resource::Nofile).maximum
}

/// Returns the lowest memory limit of this process's cgroup and its ancestors, in bytes.
pub(super) fn cgroup_memory_limit_bytes() -> Option<u64> {
    find_cgroup_memory_limit(|path| std::fs::read_to_string(path).ok())
}

/// Finds the limit in cgroups of version 1 and 2. `read` returns the contents of a file.
fn find_cgroup_memory_limit(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let cgroups = read("/proc/self/cgroup".as_ref())?;
    let mounts = read("/proc/self/mountinfo".as_ref())?;
    let mut limits = Vec::new();
    for mount in mounts.lines().filter_map(|line| MountInfo::from_line(line).ok()) {
        let (controller, files): (_, &[_]) = match mount.fs_type.as_str() {
            // Above `memory.high`, the kernel throttles the process instead of killing it.
            "cgroup2" => ("", &["memory.max", "memory.high"]),
            "cgroup" if mount.super_options.contains_key("memory") => {
                ("memory", &["memory.limit_in_bytes"])
            }
            _ => continue,
        };
        let own = cgroups.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
            controllers.split(',').any(|name| name == controller).then_some(Path::new(path))
        });
        // A container may mount only its own part of the hierarchy.
        let own = own.and_then(|own| own.strip_prefix(&mount.root).ok());
        for cgroup in own.into_iter().flat_map(Path::ancestors) {
            let directory = mount.mount_point.join(cgroup);
            let values = files.iter().filter_map(|file| read(&directory.join(file)));
            // Version 2 writes `max` if there is no limit.
            limits.extend(values.filter_map(|value| value.trim().parse::<u64>().ok()));
        }
    }
    limits.into_iter().min()
}

/// Turns off transparent huge pages for this process and its children, with any allocator. The kernel would
/// otherwise fill each 2 MiB again in which one page has survived.
pub fn disable_huge_pages() -> io::Result<()> {
    let [on, unused]: [libc::c_ulong; 2] = [1, 0];
    #[allow(unsafe_code, reason = "the safe wrapper needs another feature of rustix")]
    // SAFETY: the call takes no pointers.
    let result = unsafe { libc::prctl(libc::PR_SET_THP_DISABLE, on, unused, unused, unused) };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Sets close-on-exec on every open file descriptor except the standard streams.
pub fn mark_close_on_exec() -> io::Result<()> {
    let (first, last) = (libc::STDERR_FILENO + 1, libc::c_uint::MAX);
    #[allow(unsafe_code, reason = "musl and glibc before 2.34 have no wrapper")]
    // SAFETY: with this flag the call closes no descriptor.
    let result =
        unsafe { libc::syscall(libc::SYS_close_range, first, last, libc::CLOSE_RANGE_CLOEXEC) };
    // The flag needs Linux 5.11, and older seccomp profiles reject the call.
    if result == 0 { Ok(()) } else { super::mark_listed_close_on_exec() }
}

/// Lowers the priority of the calling thread. `SCHED_IDLE` is unsuitable: on a busy machine, such a
/// thread keeps a killed process and its ports alive for seconds; see
/// `tests/findings/idle-thread-delays-exit.sh`.
pub fn lower_thread_priority(niceness: i32) -> io::Result<()> {
    Ok(rustix::process::nice(niceness).map(drop)?)
}

/// Leaves `command` unchanged: a `pre_exec` hook would replace `posix_spawn` with the much slower
/// `fork`. [`limit_after_spawn`] applies the limits instead.
pub fn limit_before_spawn(_command: &mut Command, _limits: &[(Resource, u64)]) {}

/// Applies resource limits to a child that has just started.
pub fn limit_after_spawn(child: Pid, limits: &[(Resource, u64)]) -> io::Result<()> {
    for &(resource, limit) in limits {
        match prlimit(Some(child), resource, Rlimit { current: Some(limit), maximum: Some(limit) })
        {
            // The inherited hard limit is lower, and stays in force.
            Ok(_) | Err(Errno::PERM) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Makes the processes of `group` the first that the kernel kills when memory runs out. Their later
/// children inherit that. Reads the list of all processes, so it blocks.
pub fn mark_group_for_oom_kill(group: Pid) -> io::Result<()> {
    for entry in std::fs::read_dir("/proc")? {
        let entry = entry?;
        let id = entry.file_name().to_str().and_then(|name| name.parse().ok());
        // rustix panics for a kernel thread, whose group is 0.
        #[allow(unsafe_code, reason = "the safe wrapper cannot return every group")]
        // SAFETY: the call takes no pointers.
        let is_member = id.is_some_and(|id| unsafe { libc::getpgid(id) } == group.as_raw_pid());
        if is_member && let Err(error) = std::fs::write(entry.path().join("oom_score_adj"), "1000")
        {
            // The process may have exited, or changed its user.
            let is_expected = Errno::from_io_error(&error)
                .is_some_and(|errno| [Errno::NOENT, Errno::SRCH, Errno::ACCESS].contains(&errno));
            if !is_expected {
                return Err(error);
            }
        }
    }
    Ok(())
}

/// Returns a file descriptor that becomes readable when `child` exits. Does not reap the child.
pub fn exit_notifier(child: Pid) -> io::Result<OwnedFd> {
    Ok(pidfd_open(child, PidfdFlags::empty())?)
}

/// Spawns a child that receives SIGTERM when the calling *thread* exits, for whatever reason.
#[allow(unsafe_code, reason = "the parent-death signal can only be set between fork and exec")]
pub fn spawn_supervised(
    command: &mut tokio::process::Command,
) -> io::Result<tokio::process::Child> {
    let parent = getpid();
    let prepare = move || {
        set_parent_process_death_signal(Some(Signal::TERM))?;
        // The kernel sends no signal if the parent exited before the call above.
        if getppid() == Some(parent) { Ok(()) } else { Err(Errno::SRCH.into()) }
    };
    // SAFETY: `prepare` is async-signal-safe: it makes two system calls and neither allocates nor
    // locks.
    unsafe { command.pre_exec(prepare) }.spawn()
}

/// Returns the `wait` options that reap only the calling thread's children without blocking, or
/// `None` if this process never inherits orphans.
pub fn orphan_wait_options() -> Option<WaitOptions> {
    let inherits =
        std::process::id() == 1 || child_subreaper().is_ok_and(|setting| setting.is_some());
    inherits.then(|| {
        WaitOptions::NOHANG | WaitOptions::from_bits_retain(libc::__WNOTHREAD.cast_unsigned())
    })
}

/// Returns the mount point, type and options of the file system that contains the canonical `path`.
pub fn describe_mount(path: &Path) -> io::Result<String> {
    let mounts = std::fs::read_to_string("/proc/self/mountinfo")?;
    Ok(find_mount(&mounts, path).ok_or(io::ErrorKind::NotFound)?)
}

/// Describes the mount that contains `path`. The mount source and its options are omitted, because
/// they may contain a password.
fn find_mount(mounts: &str, path: &Path) -> Option<String> {
    // `Process::mountinfo` would fail on any mount with an empty source. Pick the longest match,
    // and the last among equals: a later mount hides an earlier one.
    let mount = mounts
        .lines()
        .filter_map(|line| MountInfo::from_line(line).ok())
        .filter(|mount| path.starts_with(&mount.mount_point))
        .max_by_key(|mount| mount.mount_point.as_os_str().len())?;
    let mut options: Vec<_> = mount.mount_options.into_keys().collect();
    options.sort_by_key(|option| (option != "rw" && option != "ro", option.clone()));
    let point = mount.mount_point.display();
    Some(format!("{point}, {}, {}", mount.fs_type, options.join(",")))
}

/// Returns whether the process exists and is not a zombie.
pub fn is_running(pid: Pid) -> bool {
    procfs::process::Process::new(pid.as_raw_pid()).is_ok_and(|process| process.is_alive())
}

/// Returns the address of the Unix socket `name` in the abstract namespace.
pub fn abstract_socket_address(name: &[u8]) -> io::Result<std::os::unix::net::SocketAddr> {
    use std::os::linux::net::SocketAddrExt;
    std::os::unix::net::SocketAddr::from_abstract_name(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_lowest_memory_limit_in_both_cgroup_versions() {
        const V2: &str = "30 22 0:26 / /cg rw - cgroup2 cgroup2 rw\n";
        const V1: &str = "31 22 0:27 / /cg/cpu rw - cgroup cgroup rw,cpu\n\
            32 22 0:28 /docker/a /cg/memory rw - cgroup cgroup rw,memory\n";
        let limit = |mounts: &str, cgroups: &str, files: &[(&str, &str)]| {
            let proc = [("/proc/self/mountinfo", mounts), ("/proc/self/cgroup", cgroups)];
            find_cgroup_memory_limit(|path| {
                let file = proc.iter().chain(files).find(|(name, _)| path == Path::new(name));
                file.map(|(_, contents)| format!("{contents}\n"))
            })
        };
        let nested = [
            ("/cg/a/b/memory.max", "max"),
            ("/cg/a/memory.max", "500"),
            ("/cg/a/c/memory.high", "400"),
        ];
        assert_eq!(limit(V2, "0::/a/b", &nested), Some(500));
        assert_eq!(limit(V2, "0::/a/c", &nested), Some(400));
        assert_eq!(limit(V2, "0::/other", &nested), None);
        assert_eq!(limit(V2, "0::/", &[("/cg/memory.max", "300")]), Some(300));
        let container = [
            ("/cg/memory/memory.limit_in_bytes", "200"),
            ("/cg/memory/x/memory.limit_in_bytes", "9223372036854771712"),
        ];
        let cgroups = "5:cpu:/\n4:memory:/docker/a/x\n0::/";
        assert_eq!(limit(V1, cgroups, &container), Some(200));
        assert_eq!(limit("", cgroups, &container), None);
    }

    #[test]
    fn finds_mount_and_omits_its_source() {
        let mounts = "22 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw\n\
            30 22 0:50 / /data rw,noatime - cifs //server/share rw,password=s3cret\n\
            31 22 0:51 / /database rw - tmpfs tmpfs rw\n";
        assert_eq!(
            find_mount(mounts, Path::new("/data/n1")),
            Some("/data, cifs, rw,noatime".to_owned())
        );
        assert_eq!(
            find_mount(mounts, Path::new("/var/lib")),
            Some("/, ext4, rw,relatime".to_owned())
        );
    }
}
