//! Portable replacements for Linux's pidfd, `prlimit` and parent-death signal.

use std::io::{self, Write};
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use rustix::io::{Errno, retry_on_intr};
use rustix::process::{Pid, Resource, Rlimit, WaitId, WaitIdOptions, setrlimit, waitid};

/// Returns a file descriptor that becomes readable when `child` exits. Does not reap the child.
pub fn exit_notifier(child: Pid) -> io::Result<OwnedFd> {
    let (reader, mut writer) = io::pipe()?;
    thread::Builder::new().name("child-exit".to_owned()).spawn(move || {
        let wait = || waitid(WaitId::Pid(child), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT);
        // macOS also reports stopped children. An error recurs when the owner reaps the child.
        while matches!(retry_on_intr(wait), Ok(Some(status)) if status.stopped()) {
            thread::sleep(Duration::from_millis(10));
        }
        // Closing the pipe is not enough: a concurrently forked child may hold a copy of this
        // end.
        if let Err(error) = writer.write_all(&[0]) {
            tracing::debug!(%error, "the exit of a child process is no longer awaited");
        }
    })?;
    Ok(reader.into())
}

/// Makes the child apply `limits` to itself between `fork` and `exec`.
pub(super) fn limit_before_exec(command: &mut Command, limits: Vec<(Resource, u64)>) {
    let apply = move || {
        for &(resource, limit) in &limits {
            match setrlimit(resource, Rlimit { current: Some(limit), maximum: Some(limit) }) {
                // The inherited hard limit is lower, and stays in force.
                Ok(()) | Err(Errno::PERM) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    };
    #[allow(unsafe_code, reason = "the limits must apply only to the child")]
    // SAFETY: `apply` is async-signal-safe: it only makes system calls and neither allocates nor
    // locks.
    unsafe {
        command.pre_exec(apply);
    }
}

/// Starts a detached shell that sends SIGTERM to `child` within a second after `parent` exits. The
/// shell exits when either process is gone.
pub(super) fn start_watchdog(parent: u32, child: u32) -> io::Result<()> {
    let script = format!(
        "while kill -0 {child}; do kill -0 {parent} || {{ kill {child}; exit; }}; /bin/sleep 1; \
         done &"
    );
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", &script]).process_group(0);
    let status = shell.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).status()?;
    if status.success() {
        Ok(())
    } else {
        Err(io::Error::other(format!("cannot start a watchdog: {status}")))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::Child;

    use rustix::event::{PollFd, PollFlags, Timespec, poll};

    use super::*;

    /// Starts a process that exits with status 7 when its input is closed.
    fn blocked_child() -> Child {
        Command::new("/bin/sh")
            .args(["-c", "read line; exit 7"])
            .stdin(Stdio::piped())
            .spawn()
            .unwrap()
    }

    fn exits_within(child: &Child, timeout_ms: u64) -> bool {
        let notifier = exit_notifier(Pid::from_child(child)).unwrap();
        let timeout = Timespec::try_from(Duration::from_millis(timeout_ms)).unwrap();
        retry_on_intr(|| poll(&mut [PollFd::new(&notifier, PollFlags::IN)], Some(&timeout)))
            .unwrap()
            == 1
    }

    #[test]
    fn an_exit_is_reported_without_reaping_the_child() {
        let mut child = blocked_child();
        assert!(!exits_within(&child, 50));
        drop(child.stdin.take());
        assert!(exits_within(&child, 30_000));
        assert!(exits_within(&child, 30_000), "a zombie has also exited");
        assert_eq!(child.wait().unwrap().code(), Some(7));
    }

    #[test]
    fn limits_apply_from_the_start() {
        let mut shell = Command::new("/bin/sh");
        limit_before_exec(shell.args(["-c", "ulimit -n"]), vec![(Resource::Nofile, 77)]);
        assert_eq!(shell.output().unwrap().stdout, b"77\n");
    }

    #[test]
    fn the_watchdog_terminates_the_child_of_a_killed_parent() {
        let (mut parent, mut child) = (blocked_child(), blocked_child());
        start_watchdog(parent.id(), child.id()).unwrap();
        assert!(!exits_within(&child, 50));
        parent.kill().unwrap();
        parent.wait().unwrap();
        assert!(exits_within(&child, 30_000));
        assert_eq!(child.wait().unwrap().signal(), Some(libc::SIGTERM));
    }
}
