//! A running program. It is started in its own process group, killed as a group and always reaped.

use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{
    Pid, Resource, Signal, WaitId, WaitIdOptions, getpriority_process, kill_process_group,
    setpriority_pgrp, waitid,
};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::net::unix::pipe;

use crate::local_program::config::LocalProgramConfig;
use crate::local_program::error::LocalProgramError;
use crate::local_program::error_output::ErrorOutput;
use crate::local_program::pipes::Pipes;

/// Maximum time that dropping a [`ProcessGroup`] blocks for the killed program to exit. SIGKILL
/// takes effect in microseconds unless the process is stuck in the kernel, which must not hang the
/// node.
const DROP_WAIT: Timespec = Timespec { tv_sec: 1, tv_nsec: 0 };

/// The process group of a spawned program.
///
/// Invariants:
/// - Until `reaped` is set, the program is a child of this process, possibly a zombie. Its PID,
///   which is also the group ID, therefore cannot be reused, and a kill always reaches the right
///   group.
/// - The group is always killed and the program reaped, at the latest on drop.
struct ProcessGroup {
    /// The PID of the program, which is also its group ID.
    id: Pid,
    /// Becomes readable when the program exits, even if other processes hold its output open.
    /// `None` if the kernel provided no such descriptor.
    exit_fd: Option<Arc<OwnedFd>>,
    /// True once the exit status has been collected.
    reaped: bool,
}

/// A newly spawned program that is not yet registered with the runtime.
pub(super) struct SpawnedProcess {
    group: ProcessGroup,
    stderr: OwnedFd,
    /// Standard input and standard output, if the run has input.
    pipes: Option<(OwnedFd, OwnedFd)>,
}

impl SpawnedProcess {
    /// Starts the program, with `niceness` added to that of this process.
    ///
    /// Blocks until the new process has called `exec`, about 0.1 ms. The standard library uses
    /// `posix_spawn` unless an unsupported option is requested (a pre-exec closure, another user,
    /// another root). glibc's `posix_spawn` shares memory with the child like `vfork`, so unlike
    /// `fork` its cost does not grow with the size of this process. It supports setting the group,
    /// directory, environment and descriptors. All descriptors of this process are close-on-exec,
    /// including those created here.
    ///
    /// `posix_spawn` cannot set resource limits, so on Linux the parent sets them just after the
    /// `exec`. A process forked within those microseconds would keep the node's limits. An
    /// intermediate launcher would close that gap, but would cost as much as the program itself.
    ///
    /// # Errors
    /// Returns [`LocalProgramError::ExitStatusLost`] if the program was started, and kills it. Any
    /// other error means that it never started.
    pub(super) fn start(
        config: &LocalProgramConfig,
        niceness: i32,
        has_input: bool,
    ) -> Result<Self, LocalProgramError> {
        let process = Self::spawn(config, has_input)
            .map_err(|error| LocalProgramError::from_spawn_error(config, error))?;
        if niceness > 0
            && let Err(error) = getpriority_process(None)
                .and_then(|own| setpriority_pgrp(Some(process.group.id), own + niceness))
        {
            // The program may have exited, or changed its user.
            tracing::debug!(%error, "cannot lower the priority of the local program");
        }
        process.prepare(config).map_err(LocalProgramError::ExitStatusLost)
    }

    fn spawn(config: &LocalProgramConfig, has_input: bool) -> io::Result<Self> {
        let (stderr, stderr_writer) = io::pipe()?;
        let data_stream = if has_input { Stdio::piped } else { Stdio::null };
        let mut command = Command::new(&config.program);
        command
            .args(&config.args)
            .env_clear()
            .envs(config.env.iter().map(|(name, value)| (name, value)))
            .current_dir(&config.working_dir)
            .process_group(0)
            .stdin(data_stream())
            .stdout(data_stream())
            .stderr(stderr_writer);
        hearthdb_sys::limit_before_spawn(&mut command, &limits(config));
        let child = command.spawn()?;
        // Dropping the command closes this process's copy of the write end.
        Ok(Self {
            group: ProcessGroup { id: Pid::from_child(&child), exit_fd: None, reaped: false },
            stderr: stderr.into(),
            pipes: child.stdin.map(OwnedFd::from).zip(child.stdout.map(OwnedFd::from)),
        })
    }

    /// Sets the program's resource limits and opens its exit notifier.
    fn prepare(mut self, config: &LocalProgramConfig) -> io::Result<Self> {
        hearthdb_sys::limit_after_spawn(self.group.id, &limits(config))?;
        self.group.exit_fd = Some(Arc::new(hearthdb_sys::exit_notifier(self.group.id)?));
        Ok(self)
    }

    /// Registers the program and its pipes with the runtime.
    ///
    /// Must be called within a Tokio runtime.
    pub(super) fn register(self) -> io::Result<(Process, ErrorOutput, Option<Pipes>)> {
        let Self { group, stderr, pipes } = self;
        let exit_fd = group
            .exit_fd
            .clone()
            .ok_or_else(|| io::Error::other("the process has no exit notifier"))?;
        let errors = ErrorOutput::new(pipe::Receiver::from_owned_fd(stderr)?);
        let pipes = match pipes {
            Some((stdin, stdout)) => Some(Pipes {
                stdin: pipe::Sender::from_owned_fd(stdin)?,
                stdout: pipe::Receiver::from_owned_fd(stdout)?,
            }),
            None => None,
        };
        Ok((Process { exited: register_exit_fd(exit_fd)?, group }, errors, pipes))
    }
}

/// A running program. See [`ProcessGroup`] for the invariants.
pub(super) struct Process {
    /// Readable when the program has exited.
    exited: AsyncFd<Arc<OwnedFd>>,
    group: ProcessGroup,
}

impl Process {
    /// Returns the PID of the program, which is also its group ID.
    pub(super) fn id(&self) -> Pid {
        self.group.id
    }

    /// Waits until the program has exited. It remains a zombie until [`Process::reap`]. Cancel
    /// safe.
    pub(super) async fn wait_for_exit(&self) -> io::Result<()> {
        // Readiness is never cleared, because exiting is final.
        self.exited.readable().await.map(|_| ())
    }

    /// Sends `signal` to every process of the group.
    pub(super) fn signal(&self, signal: Signal) {
        self.group.signal(signal);
    }

    /// Waits until the program has exited, kills the rest of its group, and collects its status.
    pub(super) async fn reap(mut self) -> io::Result<ProcessExit> {
        self.wait_for_exit().await?;
        self.signal(Signal::KILL);
        self.group.collect_status()
    }
}

impl ProcessGroup {
    fn signal(&self, signal: Signal) {
        assert!(!self.reaped, "the PID may have been reused");
        // This can only fail if the group is already empty.
        let _ = kill_process_group(self.id, signal);
    }

    /// Collects the status of the program, which has exited.
    fn collect_status(&mut self) -> io::Result<ProcessExit> {
        // An error means that something else reaped the program. The PID may be reused in either
        // case.
        self.reaped = true;
        try_wait(self.id)?
            .ok_or_else(|| io::Error::other("the program exited but has no exit status"))
    }
}

/// The status and resource usage of a program that has terminated.
#[derive(Debug)]
pub(super) struct ProcessExit {
    /// The wait status.
    pub(super) status: ExitStatus,
    /// CPU time used by the program and by the children it waited for.
    pub(super) cpu_time: Duration,
}

/// Reaps a child if it has exited. Neither the standard library nor rustix reports a child's
/// resource usage.
fn try_wait(id: Pid) -> io::Result<Option<ProcessExit>> {
    let mut status = 0;
    let mut usage = std::mem::MaybeUninit::<libc::rusage>::zeroed();
    #[allow(unsafe_code, reason = "there is no safe wrapper")]
    // SAFETY: both pointers refer to locals that outlive the call.
    let reaped =
        unsafe { libc::wait4(id.as_raw_pid(), &raw mut status, libc::WNOHANG, usage.as_mut_ptr()) };
    match reaped {
        0 => return Ok(None),
        -1 => return Err(io::Error::last_os_error()),
        _ => {}
    }
    #[allow(unsafe_code, reason = "the kernel has initialized the struct")]
    // SAFETY: the struct was zeroed, which is a valid value, and the kernel has since filled it in.
    let usage = unsafe { usage.assume_init() };
    let time = |time: libc::timeval| {
        let seconds = Duration::from_secs(u64::try_from(time.tv_sec).unwrap_or_default());
        seconds + Duration::from_micros(u64::try_from(time.tv_usec).unwrap_or_default())
    };
    let cpu_time = time(usage.ru_utime) + time(usage.ru_stime);
    Ok(Some(ProcessExit { status: ExitStatus::from_raw(status), cpu_time }))
}

/// Returns the resource limits of the program. Its children inherit them.
fn limits(config: &LocalProgramConfig) -> [(Resource, u64); 4] {
    [
        (Resource::Data, config.memory_bytes_max),
        (Resource::Nofile, config.files_max),
        (Resource::Fsize, config.file_bytes_max),
        (Resource::Core, 0),
    ]
}

impl Drop for ProcessGroup {
    /// The program is still running here only if it could not be registered, the runtime is
    /// shutting down, or the runtime's driver has failed.
    fn drop(&mut self) {
        if self.reaped {
            return;
        }
        self.signal(Signal::KILL);
        let _ = match &self.exit_fd {
            Some(exit_fd) => {
                poll(&mut [PollFd::new(exit_fd, PollFlags::IN)], Some(&DROP_WAIT)).map(drop)
            }
            None => waitid(WaitId::Pid(self.id), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT)
                .map(drop),
        };
        let _ = self.collect_status();
    }
}

fn register_exit_fd(exit_fd: Arc<OwnedFd>) -> io::Result<AsyncFd<Arc<OwnedFd>>> {
    #[allow(unsafe_code, reason = "the safe constructors are deprecated")]
    // SAFETY: an OwnedFd stays open and refers to the same descriptor for as long as the AsyncFd
    // shares it, and nothing replaces the AsyncFd's inner value.
    let registered = unsafe { AsyncFd::register_with_interest(exit_fd, Interest::READABLE) };
    registered.map_err(io::Error::from)
}
