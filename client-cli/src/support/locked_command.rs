//! Runs a command while holding a lock, for `hearth lock` and `hearth elect`.

use std::ffi::{OsStr, OsString};
use std::future::pending;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::pin::pin;
use std::process::ExitStatus;
use std::time::Duration;

use hearth_client::client::Client;
use hearth_client::error::{Code, Error};
use hearth_client::limits::SESSION_NAME_BYTES_MAX;
use hearth_client::locks::{AcquiredLock, LockRequest};
use hearth_client::sessions::{NewSession, Session, default_grace_period};
use hearth_client::unstable::backoff_delay;
use hearth_client::watch::ElectionUpdate;
use rustix::process::Signal;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::duration;
use super::failure::{EXIT_LOCK_UNAVAILABLE, Failure};
use super::next_command::next_command;
use super::output::Output;
use super::supervisor::{Deadlines, Job, Report, Request, Supervisor};
use crate::sys::process::monotonic_time;
use crate::sys::signals::{Received, Signals, raise_default};

/// Shell conventions for exit codes.
const EXIT_SIGNAL_BASE: i32 = 128;
const EXIT_NOT_FOUND: u8 = 127;
const EXIT_NOT_EXECUTABLE: u8 = 126;

const DEFAULT_GRACE_MAX: Duration = Duration::from_secs(10);
/// Minimum time between SIGKILL and the earliest expiry of the session.
const KILL_MARGIN_MIN: Duration = Duration::from_millis(200);
/// Grace period after another client has released the lock, when the next holder may already have
/// acquired it.
const RELEASED_GRACE: Duration = Duration::from_millis(100);
/// Delay before a queued waiter starts its command, so that a previous holder whose lock was
/// released by another client can stop first.
const HANDOVER_DELAY: Duration = Duration::from_millis(250);
/// Maximum interval between reads that verify that the lock is still held.
const VERIFY_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// Time in the queue before a progress message is printed.
const PROGRESS_DELAY: Duration = Duration::from_secs(1);
/// Maximum time spent closing the session after an abandoned wait or a lost lock.
const ABANDON_TIMEOUT: Duration = Duration::from_secs(3);

/// The options shared by `hearth lock` and `hearth elect`.
#[derive(Debug, clap::Args)]
pub(crate) struct LockOptions {
    /// Session TTL: how long the lock stays held if this machine fails, from 1s to 1d
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "10s",
        value_parser = parse_ttl,
        requires = "command"
    )]
    ttl: Duration,
    /// Maximum time to wait for the lock; 0 tries once [default: no limit, even during an outage]
    #[arg(
        long,
        value_name = "DURATION",
        value_parser = duration::parse_or_zero,
        requires = "command"
    )]
    wait: Option<Duration>,
    /// Maximum time between SIGTERM and SIGKILL. If given, also applies to a forwarded SIGTERM or
    /// SIGINT [default: a fifth of --ttl, up to 10s]
    #[arg(
        long,
        value_name = "DURATION",
        value_parser = duration::parse_or_zero,
        requires = "command"
    )]
    grace: Option<Duration>,
    /// Print no progress messages, and no error if the lock is taken
    #[arg(short, long, requires = "command")]
    quiet: bool,
}

fn parse_ttl(text: &str) -> Result<Duration, String> {
    let ttl = duration::parse(text)?;
    let valid = Duration::from_secs(1)..=duration::DAY;
    if valid.contains(&ttl) { Ok(ttl) } else { Err("must be between 1s and 1d".to_owned()) }
}

impl LockOptions {
    fn kill_margin(&self) -> Duration {
        KILL_MARGIN_MIN.max(self.ttl / 20)
    }

    /// Time between SIGTERM and the earliest expiry of the session. Half of the TTL is reserved for
    /// renewals.
    fn termination_lead_time(&self) -> Duration {
        (self.grace.unwrap_or_default() + self.kill_margin())
            .clamp(default_grace_period(self.ttl), self.ttl / 2)
    }

    fn deadlines(&self, expiry: Instant) -> Deadlines {
        // In this order, a pause between the two clock readings makes the deadlines earlier.
        let expiry = monotonic_time() + expiry.saturating_duration_since(Instant::now());
        Deadlines {
            terminate: expiry.saturating_sub(self.termination_lead_time()),
            kill: expiry.saturating_sub(self.kill_margin()),
        }
    }

    fn print_progress(&self, output: &mut Output<'_>, message: &str) {
        if !self.quiet {
            output.note(message);
        }
    }
}

/// A lock, and the command to run while holding it.
pub(crate) struct LockedCommand<'a> {
    client: &'a Client,
    name: String,
    request: LockRequest,
    options: LockOptions,
    program: OsString,
    arguments: Vec<OsString>,
    /// The latest session. It is reused after an outage, which preserves its position in the queue.
    session_id: Option<u64>,
}

/// The outcome of a run. None of the command's processes is still running.
enum Completion {
    /// The command exited, or failed to start, with this exit code.
    Exited(u8),
    /// A signal to this process ended the wait or the command.
    Interrupted(Signal),
    Failed(Failure),
}

impl<'a> LockedCommand<'a> {
    /// Fails if the name or the command is empty.
    pub(crate) fn new(
        client: &'a Client,
        name: String,
        request: LockRequest,
        options: LockOptions,
        command: Vec<OsString>,
    ) -> Result<Self, Failure> {
        if name.is_empty() {
            return Err(Failure::Usage("the lock name must not be empty".to_owned()));
        }
        let mut command = command.into_iter();
        let Some(program) = command.next().filter(|program| !program.is_empty()) else {
            return Err(Failure::Usage("the command after -- is empty".to_owned()));
        };
        Ok(Self {
            client,
            name,
            request,
            options,
            program,
            arguments: command.collect(),
            session_id: None,
        })
    }

    /// Acquires the lock, runs the command, and releases the lock after the command's last
    /// descendant has exited.
    pub(crate) async fn run(mut self, output: &mut Output<'_>) -> Result<(), Failure> {
        let supervise_error =
            |error| Failure::Failed(format!("cannot supervise the command: {error}"));
        let mut signals = Signals::install().map_err(supervise_error)?;
        let grace_max = self.options.termination_lead_time() - self.options.kill_margin();
        if self.options.grace.is_some_and(|grace| grace > grace_max) {
            let message = format!(
                "--grace is limited to {grace_max:?} if the session cannot be renewed; raise \
                 --ttl for more"
            );
            self.options.print_progress(output, &message);
        }
        let acquired = tokio::select! {
            biased;
            received = signals.next() => {
                Err(Completion::Interrupted(received.map_err(supervise_error)?.signal))
            }
            acquired = Box::pin(self.acquire(output)) => acquired.map_err(Completion::Failed),
        };
        let completion = match acquired {
            // After an error the command may still be running, so the session is left to expire.
            Ok((session, held)) => {
                Box::pin(self.run_while_held(&session, &held, &mut signals, output))
                    .await
                    .map_err(supervise_error)?
            }
            Err(completion) => completion,
        };
        self.release(&completion, output).await;
        match completion {
            Completion::Exited(0) => Ok(()),
            Completion::Exited(code) => Err(Failure::Exit(code)),
            Completion::Interrupted(signal) => {
                // A shell aborts its script on Ctrl-C only if the child died of the signal. SIGQUIT
                // would dump core.
                if signal != Signal::QUIT {
                    raise_default(signal).map_err(supervise_error)?;
                }
                Err(Failure::Exit(exit_code(ExitStatus::from_raw(signal.as_raw()))))
            }
            Completion::Failed(Failure::LockTaken(_)) if self.options.quiet => {
                Err(Failure::Exit(EXIT_LOCK_UNAVAILABLE))
            }
            Completion::Failed(failure) => Err(failure),
        }
    }

    /// Waits for the lock through outages and lost sessions, until `--wait` has elapsed.
    async fn acquire(
        &mut self,
        output: &mut Output<'_>,
    ) -> Result<(Session, AcquiredLock), Failure> {
        let deadline = self.options.wait.map(|wait| Instant::now() + wait);
        let mut result = self.try_acquire(deadline, output).await;
        let mut failures = 0_u32;
        loop {
            let failure = match result {
                Err(failure) if is_transient(&failure) => failure,
                result => return result,
            };
            failures = failures.saturating_add(1);
            let retry = async {
                sleep(backoff_delay(failures, rand::random())).await;
                if failures.is_power_of_two() {
                    self.options.print_progress(
                        output,
                        &format!("still waiting for {}: {failure}", self.name),
                    );
                }
                self.try_acquire(deadline, output).await
            };
            result = tokio::select! {
                biased;
                result = retry => result,
                () = wait_for_deadline(deadline) => return Err(match self.session_id {
                    Some(_) => Failure::LockLost(format!(
                        "{} was not acquired within --wait: {failure}",
                        self.name
                    )),
                    None => failure,
                }),
            };
        }
    }

    async fn try_acquire(
        &mut self,
        deadline: Option<Instant>,
        output: &mut Output<'_>,
    ) -> Result<(Session, AcquiredLock), Failure> {
        let session = self.resume_or_open_session().await?;
        let held = tokio::select! {
            biased;
            (reason, _) = session.wait_lost() => return Err(Failure::LockLost(reason)),
            held = self.wait_for_lock(&session, deadline, output) => held?,
        };
        let held = held.ok_or_else(|| Failure::LockTaken(self.name.clone()))?;
        Ok((session, held))
    }

    /// Resumes the previous session if it still exists, or opens a new one.
    async fn resume_or_open_session(&mut self) -> Result<Session, Failure> {
        let (ttl, notice) = (self.options.ttl, self.options.termination_lead_time());
        if let Some(id) = self.session_id
            && let Some(session) = self.client.resume_session(id, ttl, notice).await?
        {
            return Ok(session);
        }
        let id = self
            .client
            .open_session(&NewSession { ttl, name: session_name(&self.program) })
            .await?;
        self.session_id = Some(id);
        let session = self.client.resume_session(id, ttl, notice).await?;
        session.ok_or_else(|| {
            Failure::LockLost("the session expired before its first renewal".to_owned())
        })
    }

    /// Returns `None` if the lock is still taken at `deadline`. Closing the session then removes it
    /// from the queue.
    async fn wait_for_lock(
        &self,
        session: &Session,
        deadline: Option<Instant>,
        output: &mut Output<'_>,
    ) -> Result<Option<AcquiredLock>, Error> {
        let Self { client, name, request, options, .. } = self;
        let held = client.acquire_lock(name, session.id(), request, Duration::ZERO).await?;
        if held.is_some() || deadline.is_some_and(|deadline| deadline <= Instant::now()) {
            return Ok(held);
        }
        let progress = async {
            sleep(PROGRESS_DELAY).await;
            options.print_progress(
                output,
                &format!(
                    "waiting for {name}; `{}` shows who holds it",
                    next_command("hearth lock", &[name], "")
                ),
            );
            pending().await
        };
        let queued = async {
            loop {
                let held = tokio::select! {
                    held = session.lock(name, request, None) => held?,
                    () = wait_for_deadline(deadline) => None,
                };
                let Some(held) = held else { return Ok(None) };
                sleep(HANDOVER_DELAY).await;
                if is_held(client, &held).await? {
                    return Ok(Some(held));
                }
            }
        };
        tokio::select! {
            held = queued => held,
            never = progress => never,
        }
    }

    /// Runs the command under a supervisor, and relays renewals, signals and the loss of the lock
    /// to it.
    async fn run_while_held(
        &self,
        session: &Session,
        held: &AcquiredLock,
        signals: &mut Signals,
        output: &mut Output<'_>,
    ) -> io::Result<Completion> {
        let Self { name, options, .. } = self;
        options.print_progress(
            output,
            &format!("acquired lock '{name}' (fencing token {})", held.token),
        );
        let mut expiry = session.expiry();
        let mut supervisor = self.start_supervisor(session, held).await?;
        let (mut released, mut is_released) = (pin!(self.wait_until_released(held)), false);
        let mut forwarded = Vec::new();
        let report = loop {
            tokio::select! {
                // Signals come first, so that a command that died of Ctrl-C is recognised.
                biased;
                received = signals.next() => {
                    let Received { signal, from_keyboard } = received?;
                    if !forwarded.contains(&signal) {
                        forwarded.push(signal);
                    }
                    let number = signal.as_raw();
                    supervisor.send(Request::Signal { number, from_keyboard }).await?;
                    if options.grace.is_some()
                        && !from_keyboard
                        && [Signal::TERM, Signal::INT].contains(&signal)
                    {
                        supervisor.send(Request::StartGrace).await?;
                    }
                }
                report = supervisor.wait_for_report() => break report?,
                changed = session.expiry_changed(expiry), if !is_released => {
                    expiry = changed;
                    supervisor.send(Request::Deadlines(options.deadlines(expiry))).await?;
                }
                () = &mut released, if !is_released => {
                    is_released = true;
                    let kill =
                        options.deadlines(expiry).kill.min(monotonic_time() + RELEASED_GRACE);
                    let deadlines = Deadlines { terminate: Duration::ZERO, kill };
                    supervisor.send(Request::Deadlines(deadlines)).await?;
                }
                // Only needed to wake a supervisor that has been stopped.
                () = sleep_until(expiry - options.termination_lead_time()),
                    if !is_released && Instant::now() + options.termination_lead_time() < expiry =>
                {
                    supervisor.send(Request::Deadlines(options.deadlines(expiry))).await?;
                }
            }
        };
        supervisor.finish(report.as_ref()).await?;
        Ok(match report {
            Some(Report::Exited(status)) => {
                let status = ExitStatus::from_raw(status);
                let signal =
                    forwarded.into_iter().find(|signal| status.signal() == Some(signal.as_raw()));
                signal.map_or(Completion::Exited(exit_code(status)), Completion::Interrupted)
            }
            Some(Report::NotStarted { not_found, reason }) => {
                output.note(&format!("cannot run {}: {reason}", self.program.display()));
                Completion::Exited(if not_found { EXIT_NOT_FOUND } else { EXIT_NOT_EXECUTABLE })
            }
            Some(Report::Expired) => {
                let reason = match timeout(Duration::ZERO, session.wait_lost()).await {
                    Ok((reason, _)) => reason,
                    Err(_) if is_released => {
                        "another client released the lock or closed its session".to_owned()
                    }
                    Err(_) => "the session was not renewed in time".to_owned(),
                };
                Completion::Failed(Failure::LockLost(format!(
                    "lost lock '{name}' and terminated the command: {reason}"
                )))
            }
            None => Completion::Failed(Failure::Failed(
                "the supervisor process died, so the command was killed".to_owned(),
            )),
        })
    }

    async fn start_supervisor(
        &self,
        session: &Session,
        held: &AcquiredLock,
    ) -> io::Result<Supervisor> {
        let job = Job {
            program: self.program.clone(),
            arguments: self.arguments.clone(),
            deadlines: self.options.deadlines(session.expiry()),
            grace: self.options.grace.unwrap_or(DEFAULT_GRACE_MAX.min(self.options.ttl / 5)),
        };
        let environment = vec![
            ("HEARTH_LOCK", held.name.clone()),
            ("HEARTH_LOCK_TOKEN", held.token.to_string()),
            ("HEARTH_FENCE", held.if_fence_value()),
            ("HEARTH_SESSION", session.id().to_string()),
        ];
        Supervisor::start(&job, environment).await
    }

    /// Waits until the cluster confirms that the lock is no longer held. Errors prove nothing and
    /// are retried: if the cluster stays unavailable, the session's deadline stops the command.
    async fn wait_until_released(&self, held: &AcquiredLock) {
        let interval = VERIFY_INTERVAL_MAX.min(self.options.ttl / 3);
        let streamed = async {
            let mut election = self.client.watch_election(&held.name);
            loop {
                match election.next().await {
                    // The leader is the holder with the lowest token.
                    Ok(ElectionUpdate::Leader(Some(leader))) if leader.token <= held.token => {}
                    Ok(ElectionUpdate::Leader(_)) => return,
                    Ok(ElectionUpdate::Disconnected { .. }) => {}
                    Err(_) => sleep(interval).await,
                }
            }
        };
        // The stream omits the other holders of a semaphore, and its node can hang.
        let polled = async {
            loop {
                sleep(interval).await;
                if matches!(is_held(self.client, held).await, Ok(false)) {
                    return;
                }
            }
        };
        tokio::select! {
            () = streamed => {}
            () = polled => {}
        }
    }

    /// Closes the session. A failure does not change the exit status, because the session expires
    /// anyway.
    async fn release(&self, completion: &Completion, output: &mut Output<'_>) {
        let Some(id) = self.session_id else { return };
        let limit = if matches!(completion, Completion::Exited(_)) {
            self.options.ttl
        } else {
            ABANDON_TIMEOUT
        };
        let reason = match timeout(limit, self.client.close_session(id)).await {
            Ok(Ok(_)) => return,
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no response within {limit:?}"),
        };
        let (name, ttl) = (&self.name, self.options.ttl);
        let message = match completion {
            Completion::Exited(_) => {
                format!("failed to release lock '{name}', which expires within {ttl:?}: {reason}")
            }
            _ => format!("cannot close session {id}, which expires after {ttl:?}: {reason}"),
        };
        self.options.print_progress(output, &message);
    }
}

async fn is_held(client: &Client, held: &AcquiredLock) -> Result<bool, Error> {
    Ok(client.get_lock(&held.name).await?.holders.iter().any(|holder| holder.token == held.token))
}

async fn wait_for_deadline(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => pending().await,
    }
}

/// Whether another attempt to acquire the lock may succeed.
fn is_transient(failure: &Failure) -> bool {
    match failure {
        Failure::LockLost(_)
        | Failure::Client(Error::Unreachable { .. } | Error::OutcomeUnknown { .. }) => true,
        Failure::Client(Error::Api(problem)) => {
            problem.retryable
                || problem.status >= 500
                || problem.has_code(Code::SessionNotFound)
                || problem.has_code(Code::LockLost)
        }
        _ => false,
    }
}

fn exit_code(status: ExitStatus) -> u8 {
    let code = status.code().or(status.signal().map(|signal| EXIT_SIGNAL_BASE + signal));
    code.and_then(|code| u8::try_from(code).ok()).unwrap_or(1)
}

/// Builds a session name from the program, process ID and host. If it is too long, the program name
/// is truncated first.
fn session_name(program: &OsStr) -> String {
    let uname = rustix::system::uname();
    let mut origin =
        format!(" (process {} on {})", std::process::id(), uname.nodename().to_string_lossy());
    origin.truncate(origin.floor_char_boundary(SESSION_NAME_BYTES_MAX));
    let program = Path::new(program).file_name().unwrap_or(program);
    let mut name = program.to_string_lossy().replace(char::is_control, " ");
    name.truncate(name.floor_char_boundary(SESSION_NAME_BYTES_MAX - origin.len()));
    name + &origin
}
