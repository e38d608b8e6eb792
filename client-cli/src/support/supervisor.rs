//! The process between `hearth lock` and its command.
//!
//! ```text
//! hearth lock            renews the session; in the caller's process group
//! └─ lock-supervisor     enforces the deadlines; in a session of its own
//!    └─ command          in the caller's process group, so job control works as with flock
//! ```
//!
//! `hearth` sends new deadlines after each renewal. The supervisor stops the command and its
//! descendants when a deadline passes or the socket closes, so safety does not depend on `hearth`
//! being alive or scheduled. It reports only after the last descendant has exited. If the
//! supervisor dies, `hearth` kills the descendants.

use std::ffi::OsString;
use std::io::{self, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};
use std::time::Duration;

use rustix::io::Errno;
use rustix::process::{Pid, Signal, WaitOptions, getpgid, getpgrp, wait, waitpid};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::UnixStream;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;

use crate::sys::process::{
    ADOPTS_ORPHANS, Descendants, inherited_socket, monotonic_time, reexecute, send_signal,
    set_name, spawn_and_detach,
};
use crate::sys::signals::Received;

/// The process name. It omits "hearth" so that `pkill -9 hearth` leaves the supervisor to clean up.
const PROCESS_NAME: &str = "lock-supervisor";
/// The first argument of a supervisor process.
const SUPERVISE_FLAG: &str = "--supervise";
/// Minimum interval between rounds of SIGKILL. A process can fork during a round.
const KILL_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum interval between checks of the deadlines and, where necessary, scans for descendants.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(500);

/// When to stop the command, as readings of the monotonic clock. Delayed delivery cannot extend
/// them.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Deadlines {
    pub(crate) terminate: Duration,
    pub(crate) kill: Duration,
}

/// The first message to the supervisor.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Job {
    pub(crate) program: OsString,
    pub(crate) arguments: Vec<OsString>,
    pub(crate) deadlines: Deadlines,
    /// Maximum time between SIGTERM and SIGKILL.
    pub(crate) grace: Duration,
}

/// A subsequent message to the supervisor.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Replaces the deadlines. Does not cancel a termination that has already started.
    Deadlines(Deadlines),
    /// Forwards a signal.
    Signal { number: i32, from_keyboard: bool },
    /// Kills all descendants after the grace period.
    StartGrace,
}

/// The supervisor's only message. Sent after all descendants have exited.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Report {
    /// The command ended with this raw wait status while the lock was held.
    Exited(i32),
    /// The command was stopped, or never started, because a deadline passed.
    Expired,
    /// The command could not be executed.
    NotStarted { not_found: bool, reason: String },
}

/// A socket that carries JSON lines.
struct Channel(Lines<BufReader<UnixStream>>);

impl Channel {
    fn new(socket: std::os::unix::net::UnixStream) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        Ok(Self(BufReader::new(UnixStream::from_std(socket)?).lines()))
    }

    /// Sends a message. Succeeds even if the peer has exited, because `receive` reports that.
    async fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        let line = serde_json::to_string(message)? + "\n";
        match self.0.get_mut().write_all(line.as_bytes()).await {
            Err(error) if is_disconnect(&error) => Ok(()),
            result => result,
        }
    }

    /// Returns `None` if the peer has exited. Cancel safe.
    async fn receive<T: DeserializeOwned>(&mut self) -> io::Result<Option<T>> {
        match self.0.next_line().await {
            Err(error) if is_disconnect(&error) => Ok(None),
            line => Ok(line?.map(|line| serde_json::from_str(&line)).transpose()?),
        }
    }
}

fn is_disconnect(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, NotConnected};
    matches!(error.kind(), BrokenPipe | ConnectionReset | NotConnected)
}

/// The parent's handle to a supervisor. Dropping it stops the command.
pub(crate) struct Supervisor {
    pid: Pid,
    channel: Channel,
    descendants: Descendants,
}

impl Supervisor {
    /// Starts a supervisor that runs `job` with additional environment variables.
    pub(crate) async fn start(job: &Job, environment: Vec<(&str, String)>) -> io::Result<Self> {
        let descendants = Descendants::track()?;
        let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
        let (mut channel, descriptor) = (Channel::new(ours)?, theirs.as_raw_fd().to_string());
        let child = reexecute(theirs)?
            .arg0(PROCESS_NAME)
            .args([SUPERVISE_FLAG, &descriptor])
            .envs(environment)
            .spawn()?;
        channel.send(job).await?;
        Ok(Self { pid: Pid::from_child(&child), channel, descendants })
    }

    pub(crate) async fn send(&mut self, request: Request) -> io::Result<()> {
        // A stopped supervisor would enforce no deadline.
        send_signal(self.pid, Signal::CONT)?;
        self.channel.send(&request).await
    }

    /// Waits for the report. Returns `None` if the supervisor died. Cancel safe.
    pub(crate) async fn wait_for_report(&mut self) -> io::Result<Option<Report>> {
        self.channel.receive().await
    }

    /// Reaps the supervisor, and kills the descendants if it died without a report.
    pub(crate) async fn finish(mut self, report: Option<&Report>) -> io::Result<()> {
        send_signal(self.pid, Signal::KILL)?;
        waitpid(Some(self.pid), WaitOptions::empty())?;
        if report.is_some() { Ok(()) } else { kill_all(&mut self.descendants).await }
    }
}

/// Runs the supervisor if this process was started as one. `main` must call this before it parses
/// arguments.
pub async fn run_if_requested() -> Option<ExitCode> {
    let mut arguments = std::env::args_os().skip(1);
    arguments.next().filter(|first| first == SUPERVISE_FLAG)?;
    let descriptor = arguments.next()?.to_str()?.parse().ok()?;
    let Err(error) = run(descriptor).await else {
        return Some(ExitCode::SUCCESS);
    };
    // If stderr is closed, there is nowhere to report the error.
    let _ = writeln!(io::stderr(), "hearth: {PROCESS_NAME} failed: {error}");
    Some(ExitCode::FAILURE)
}

async fn run(descriptor: RawFd) -> io::Result<()> {
    set_name(PROCESS_NAME)?;
    let mut channel = Channel::new(inherited_socket(descriptor)?)?;
    let Some(job) = channel.receive().await? else {
        return Ok(());
    };
    let mut descendants = Descendants::track()?;
    match supervise(job, &mut channel, &mut descendants).await {
        Ok(report) => channel.send(&report).await,
        Err(error) => kill_all(&mut descendants).await.and(Err(error)),
    }
}

/// Runs the job until its last process has exited.
async fn supervise(
    job: Job,
    channel: &mut Channel,
    descendants: &mut Descendants,
) -> io::Result<Report> {
    let Job { program, arguments, mut deadlines, grace } = job;
    let mut child_exited = signal(SignalKind::child())?;
    if monotonic_time() >= deadlines.terminate {
        return Ok(Report::Expired);
    }
    let (mut command, group) = (Command::new(program), getpgrp());
    command.args(arguments);
    let mut tree = match spawn_and_detach(command) {
        Ok(command) => ProcessTree { descendants, command, group, terminated_group: None },
        Err(error) => {
            let not_found = error.kind() == io::ErrorKind::NotFound;
            return Ok(Report::NotStarted { not_found, reason: error.to_string() });
        }
    };
    let (mut report, mut connected, mut grace_deadline) = (None, true, Duration::MAX);
    let (mut terminate_at, mut signalled, mut terminated, mut had_leftovers) =
        (Duration::MAX, false, false, false);
    loop {
        let (mut status, now) = (None, monotonic_time());
        let has_children =
            reap(|pid, raw| status = status.or((pid == tree.command).then_some(raw)))?;
        let has_orphans = !ADOPTS_ORPHANS && !tree.descendants.scan()?.is_empty();
        if let Some(status) = status.filter(|_| report.is_none()) {
            report = Some(Report::Exited(status));
            // A descendant may still be flushing the command's output, as in
            // `command > >(gzip >file)`.
            terminate_at = now + grace;
        }
        let has_descendants = has_children || has_orphans;
        if !terminated
            && (!connected
                || signalled && report.is_some()
                || now >= terminate_at.min(deadlines.terminate))
        {
            (terminated, had_leftovers) = (true, has_descendants && now >= terminate_at);
            report.get_or_insert(Report::Expired);
            grace_deadline = grace_deadline.min(now + grace);
            tree.terminate()?;
        }
        if let Some(report) = report.take_if(|_| !has_descendants) {
            if had_leftovers {
                // Printed last, because a write to stderr may block. A write error cannot be
                // reported.
                let _ = writeln!(
                    io::stderr(),
                    "hearth: stopped processes that outlived the command by {grace:?}; wait for \
                     them or raise --grace"
                );
            }
            return Ok(report);
        }
        let kill_at = grace_deadline.min(deadlines.kill);
        let pause = if now >= kill_at {
            tree.signal(Signal::KILL, |_| true)?;
            (now - kill_at).max(KILL_INTERVAL)
        } else {
            let next = if terminated {
                kill_at
            } else {
                kill_at.min(terminate_at).min(deadlines.terminate)
            };
            next.saturating_sub(monotonic_time())
        };
        tokio::select! {
            biased;
            request = channel.receive(), if connected => match request? {
                Some(Request::Deadlines(new)) => deadlines = new,
                Some(Request::Signal { number, from_keyboard }) => {
                    let signal = Signal::from_named_raw(number).ok_or(io::ErrorKind::InvalidData)?;
                    signalled |=
                        [Signal::TERM, Signal::INT, Signal::HUP, Signal::QUIT].contains(&signal);
                    tree.forward(Received { signal, from_keyboard })?;
                }
                Some(Request::StartGrace) => {
                    grace_deadline = grace_deadline.min(monotonic_time() + grace);
                }
                None => connected = false,
            },
            // Without adoption, each scan runs `ps`, whose exit would trigger the next scan.
            _ = child_exited.recv(), if ADOPTS_ORPHANS => {}
            () = sleep(pause.min(POLL_INTERVAL_MAX)) => {}
        }
    }
}

/// The command and its descendants.
struct ProcessTree<'a> {
    descendants: &'a mut Descendants,
    command: Pid,
    /// The process group in which the command started. It also contains unrelated processes.
    group: Pid,
    /// The group that was forwarded a SIGTERM. A second one would interrupt its cleanup.
    terminated_group: Option<Pid>,
}

impl ProcessTree<'_> {
    fn signal(&mut self, signal: Signal, selected: impl Fn(Pid) -> bool) -> io::Result<()> {
        for pid in self.descendants.scan()?.into_iter().filter(|pid| selected(*pid)) {
            send_signal(pid, signal)?;
            if signal == Signal::TERM {
                // A stopped process cannot handle the signal.
                send_signal(pid, Signal::CONT)?;
            }
        }
        Ok(())
    }

    fn terminate(&mut self) -> io::Result<()> {
        let skipped = self.terminated_group;
        self.signal(Signal::TERM, |pid| skipped.is_none_or(|group| getpgid(Some(pid)) != Ok(group)))
    }

    /// Like `timeout`, sends termination signals to the command's process group: a shell does not
    /// pass them on.
    fn forward(&mut self, Received { signal, from_keyboard }: Received) -> io::Result<()> {
        let command = self.command;
        let group = getpgid(Some(command)).unwrap_or(self.group);
        if from_keyboard && group == self.group {
            return Ok(());
        }
        if signal == Signal::TERM {
            self.terminated_group = Some(group);
        }
        let to_group = [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM].contains(&signal);
        self.signal(signal, |pid| pid == command || to_group && getpgid(Some(pid)) == Ok(group))
    }
}

/// Passes the raw wait status of each exited child to `exited`. Returns whether any child remains.
fn reap(mut exited: impl FnMut(Pid, i32)) -> io::Result<bool> {
    loop {
        match wait(WaitOptions::NOHANG) {
            Ok(Some((pid, status))) => exited(pid, status.as_raw()),
            Ok(None) => return Ok(true),
            Err(Errno::CHILD) => return Ok(false),
            Err(error) => return Err(error.into()),
        }
    }
}

async fn kill_all(descendants: &mut Descendants) -> io::Result<()> {
    let mut pause = KILL_INTERVAL;
    loop {
        reap(|_, _| {})?;
        let remaining = descendants.scan()?;
        if remaining.is_empty() {
            return Ok(());
        }
        remaining.into_iter().try_for_each(|pid| send_signal(pid, Signal::KILL))?;
        sleep(pause).await;
        pause = POLL_INTERVAL_MAX.min(pause * 2);
    }
}
