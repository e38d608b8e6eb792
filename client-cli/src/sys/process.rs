//! Finding, starting and signalling processes.

use std::collections::HashMap;
use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, FromRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

#[cfg(target_os = "linux")]
use procfs::process::{Process, all_processes};
use rustix::io::{Errno, FdFlags, fcntl_setfd};
use rustix::process::{Pid, Signal, getpid, kill_process, setsid};
use rustix::time::{ClockId, clock_gettime};

use super::signals::ignore_forwarded;

/// Finds the child of process `parent` whose command line contains `arguments` consecutively.
#[cfg(target_os = "linux")]
pub(crate) fn find_child(parent: u32, arguments: &[&str]) -> io::Result<Option<Pid>> {
    let children =
        parents()?.into_iter().filter(|(_, actual)| actual.as_raw_pid().unsigned_abs() == parent);
    // A process can exit during the scan.
    let has_arguments = |pid: &Pid| {
        Process::new(pid.as_raw_pid())
            .and_then(|process| process.cmdline())
            .is_ok_and(|line| line.windows(arguments.len()).any(|window| window == arguments))
    };
    Ok(children.map(|(pid, _)| pid).find(has_arguments))
}

/// Finds the child of process `parent` whose command line contains `arguments` consecutively.
#[cfg(not(target_os = "linux"))]
pub(crate) fn find_child(parent: u32, arguments: &[&str]) -> io::Result<Option<Pid>> {
    let mut ps = Command::new("/bin/ps");
    let output = ps.args(["-Aww", "-o", "pid=", "-o", "ppid=", "-o", "args="]).output()?;
    if !output.status.success() {
        return Err(io::Error::other(format!(
            "cannot list processes: ps failed with {}",
            output.status
        )));
    }
    Ok(String::from_utf8_lossy(&output.stdout).lines().find_map(|line| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let [pid, actual_parent, command @ ..] = &words[..] else {
            return None;
        };
        let matches = actual_parent.parse() == Ok(parent)
            && command.windows(arguments.len()).any(|window| window == arguments);
        Pid::from_raw(pid.parse().ok()?).filter(|_| matches)
    }))
}

/// Returns every process and its parent, including zombies, which can still have running threads.
#[cfg(target_os = "linux")]
fn parents() -> io::Result<Vec<(Pid, Pid)>> {
    if Process::myself().map_err(io::Error::other)?.pid != getpid().as_raw_pid() {
        return Err(io::Error::other("/proc belongs to another PID namespace; mount a new /proc"));
    }
    // A process can exit during the scan.
    let processes = all_processes().map_err(io::Error::other)?;
    Ok(processes
        .filter_map(|process| process.ok()?.stat().ok())
        .filter_map(|stat| Some((Pid::from_raw(stat.pid)?, Pid::from_raw(stat.ppid.max(0))?)))
        .collect())
}

/// Returns every process and its parent.
#[cfg(not(target_os = "linux"))]
fn parents() -> io::Result<Vec<(Pid, Pid)>> {
    let mut ps = Command::new("/bin/ps");
    let ps = ps
        .args(["-A", "-o", "pid=", "-o", "ppid="])
        .stdout(std::process::Stdio::piped())
        .spawn()?;
    let ps_pid = Pid::from_child(&ps);
    let output = ps.wait_with_output()?;
    if !output.status.success() {
        return Err(io::Error::other(format!(
            "cannot list processes: ps failed with {}",
            output.status
        )));
    }
    let parse = |line: &str| {
        let mut pids = line.split_whitespace().map(parse_pid);
        Some((pids.next()??, pids.next()??))
    };
    Ok(String::from_utf8_lossy(&output.stdout)
        .lines()
        .filter_map(parse)
        .filter(|(pid, _)| *pid != ps_pid)
        .collect())
}

#[cfg(not(target_os = "linux"))]
fn parse_pid(text: &str) -> Option<Pid> {
    Pid::from_raw(text.parse().ok()?)
}

/// Whether orphaned descendants become children of this process. If not, only regular scans keep
/// track of them.
pub(crate) const ADOPTS_ORPHANS: bool = cfg!(target_os = "linux");

/// The descendants of this process, whatever their process group or session.
pub(crate) struct Descendants {
    /// Children that existed before tracking began, as after `logger & exec hearth`.
    unrelated: Vec<Pid>,
    /// The result of the last scan, unless orphans are adopted.
    known: Vec<Pid>,
}

impl Descendants {
    /// Tracks the processes that are started from now on.
    pub(crate) fn track() -> io::Result<Self> {
        #[cfg(target_os = "linux")]
        rustix::process::set_child_subreaper(Some(getpid()))?;
        let unrelated = Self { unrelated: Vec::new(), known: Vec::new() }.scan()?;
        Ok(Self { unrelated, known: Vec::new() })
    }

    /// Returns the current descendants, parents first.
    pub(crate) fn scan(&mut self) -> io::Result<Vec<Pid>> {
        let root = getpid();
        let mut children: HashMap<Pid, Vec<Pid>> = HashMap::new();
        for (pid, parent) in parents()?.into_iter().filter(|(pid, _)| !self.unrelated.contains(pid))
        {
            children
                .entry(if self.known.contains(&pid) { root } else { parent })
                .or_default()
                .push(pid);
        }
        let mut found = children.remove(&root).unwrap_or_default();
        let mut next = 0;
        while let Some(pid) = found.get(next).copied() {
            found.extend(children.remove(&pid).unwrap_or_default());
            next += 1;
        }
        if !ADOPTS_ORPHANS {
            self.known.clone_from(&found);
        }
        Ok(found)
    }
}

/// Sends a signal. A process that has exited or belongs to another user is skipped: callers wait
/// for it instead.
pub(crate) fn send_signal(pid: Pid, signal: Signal) -> io::Result<()> {
    match kill_process(pid, signal) {
        Ok(()) | Err(Errno::SRCH | Errno::PERM) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Returns a command that runs this executable and inherits `socket` under its current descriptor
/// number.
#[allow(unsafe_code, reason = "only the child may inherit the descriptor")]
pub(crate) fn reexecute(socket: UnixStream) -> io::Result<Command> {
    // The link still works after an upgrade has replaced the file.
    let path =
        if cfg!(target_os = "linux") { "/proc/self/exe".into() } else { std::env::current_exe()? };
    let mut command = Command::new(path);
    // SAFETY: the closure makes one async-signal-safe system call.
    unsafe { command.pre_exec(move || Ok(fcntl_setfd(&socket, FdFlags::empty())?)) };
    Ok(command)
}

/// Sets the name that `ps` shows on Linux, which is "exe" after [`reexecute`].
#[allow(unsafe_code, reason = "prctl has no safe wrapper")]
pub(crate) fn set_name(name: &str) -> io::Result<()> {
    #[cfg_attr(
        not(target_os = "linux"),
        allow(unused_variables, reason = "other systems show argv[0]")
    )]
    let name = std::ffi::CString::new(name)?;
    // SAFETY: `name` is NUL-terminated and outlives the call.
    #[cfg(target_os = "linux")]
    if unsafe { libc::prctl(libc::PR_SET_NAME, name.as_ptr()) } != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}

/// Takes ownership of the socket passed by [`reexecute`]. Must be called at most once.
#[allow(unsafe_code, reason = "an inherited descriptor is only known by its number")]
pub(crate) fn inherited_socket(descriptor: RawFd) -> io::Result<UnixStream> {
    // SAFETY: `fcntl` rejects a descriptor that is not open, and nothing else owns an inherited
    // one.
    unsafe {
        if libc::fcntl(descriptor, libc::F_SETFD, libc::FD_CLOEXEC) != 0 {
            return Err(io::Error::last_os_error());
        }
        Ok(UnixStream::from_raw_fd(descriptor))
    }
}

/// Starts `command` in the current process group and moves this process to a new session, out of
/// reach of the terminal and of signals to the group. The command executes only after that move. On
/// Linux, it is killed when the calling thread exits.
#[allow(unsafe_code, reason = "the child has to wait between fork and exec")]
pub(crate) fn spawn_and_detach(mut command: Command) -> io::Result<Pid> {
    let (mut parent_end, mut child_end) = UnixStream::pair()?;
    let parent_descriptor = parent_end.as_raw_fd();
    // SAFETY: the closure only makes async-signal-safe system calls. It closes the child's unused
    // copy of `parent_end`, so that the read fails if the parent dies.
    unsafe {
        command.pre_exec(move || {
            libc::close(parent_descriptor);
            #[cfg(target_os = "linux")]
            rustix::process::set_parent_process_death_signal(Some(Signal::KILL))?;
            child_end.write_all(&[0])?;
            child_end.read_exact(&mut [0])
        })
    };
    // `spawn` blocks until the child has executed the command.
    let detach = std::thread::Builder::new().spawn(move || {
        parent_end.read_exact(&mut [0])?;
        ignore_forwarded()?;
        setsid()?;
        parent_end.write_all(&[0])
    })?;
    let pid = Pid::from_child(&command.spawn()?);
    detach.join().map_err(|_| io::Error::other("the thread that calls setsid panicked"))??;
    Ok(pid)
}

/// Reads the monotonic clock. Unlike an `Instant`, the reading can be sent to another process.
pub(crate) fn monotonic_time() -> Duration {
    let now = clock_gettime(ClockId::Monotonic);
    Duration::from_secs(now.tv_sec.unsigned_abs())
        + Duration::from_nanos(now.tv_nsec.unsigned_abs())
}
