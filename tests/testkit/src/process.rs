//! Spawns, signals, measures and reaps `hearthd` processes. A spawned process never outlives its
//! parent.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::{OnceLock, mpsc};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use rustix::process::{Pid, Signal};

use crate::{binary, sys, wait};

/// Maximum time for a process to stop after SIGSTOP.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of trailing log bytes to include in a failure message.
const LOG_TAIL_BYTES: u64 = 3000;

/// A child process that is killed and reaped on drop.
#[derive(Debug)]
pub struct Process {
    child: Child,
    pid: Pid,
}

impl Process {
    /// Starts `program` with the given arguments and environment variables, and appends its stdout
    /// and stderr to the file `log`.
    ///
    /// # Errors
    /// The log cannot be opened, or the process cannot be started.
    pub fn start_program(
        program: &Path,
        arguments: &[String],
        environment: &[(String, String)],
        log: &Path,
    ) -> Result<Self> {
        let mut command = command(program, arguments);
        command.envs(environment.iter().map(|(name, value)| (name, value)));
        Self::start(command, log)
    }

    /// Starts `command` and appends its stdout and stderr to the file `log`.
    pub(crate) fn start(mut command: Command, log: &Path) -> Result<Self> {
        let program = command.get_program().to_owned();
        let out = OpenOptions::new().create(true).append(true).open(log);
        let out = out.with_context(|| format!("open {}", log.display()))?;
        command.stdout(out.try_clone().context("duplicate the log file handle")?).stderr(out);
        let child = spawn(command).with_context(|| format!("start {}", program.display()))?;
        let pid = Pid::from_child(&child);
        Ok(Self { child, pid })
    }

    /// Returns the process ID.
    pub fn pid(&self) -> Pid {
        self.pid
    }

    /// Sends a signal.
    ///
    /// # Errors
    /// The process no longer exists.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        rustix::process::kill_process(self.pid, signal)
            .with_context(|| format!("signal {:?}", self.pid))
    }

    /// Sends SIGSTOP and waits until every thread has stopped. Only one thread receives the signal,
    /// and the others keep running until that thread is scheduled.
    ///
    /// # Errors
    /// The process no longer exists, or does not stop in time.
    pub fn pause(&self) -> Result<()> {
        self.signal(Signal::STOP)?;
        let deadline = std::time::Instant::now() + STOP_TIMEOUT;
        while !sys::is_stopped(self.pid)? {
            ensure!(
                std::time::Instant::now() < deadline,
                "{:?} did not stop within {STOP_TIMEOUT:?}",
                self.pid
            );
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    /// Simulates faulty RAM by pausing the process and flipping a bit in every occurrence of
    /// `pattern` in its memory. Returns the number of occurrences.
    ///
    /// # Errors
    /// The pattern is not found, or the process no longer exists.
    pub fn corrupt_memory(&self, pattern: &[u8]) -> Result<usize> {
        self.pause()?;
        let flipped = sys::flip_memory(self.pid.as_raw_nonzero().get(), pattern);
        self.signal(Signal::CONT)?;
        flipped
    }

    /// Returns the exit status, or `None` if the process is still running.
    ///
    /// # Errors
    /// The status cannot be queried.
    pub fn exit_status(&mut self) -> Result<Option<ExitStatus>> {
        self.child.try_wait().context("query the exit status")
    }

    /// Waits for the process to exit.
    ///
    /// # Errors
    /// The process is still running after `timeout`.
    pub async fn wait_exit(&mut self, timeout: Duration) -> Result<ExitStatus> {
        wait::until(timeout, "the process exits", async || match self.child.try_wait() {
            Ok(Some(status)) => Ok(status),
            Ok(None) => Err("still running".to_owned()),
            Err(error) => Err(error.to_string()),
        })
        .await
    }

    /// Kills the process with SIGKILL and reaps it. Succeeds even if it has already exited.
    ///
    /// # Errors
    /// The process cannot be reaped.
    pub fn kill(&mut self) -> Result<()> {
        self.child.kill().context("kill")?;
        self.child.wait().context("reap").map(|_| ())
    }

    /// Returns the peak resident memory since the process started, in bytes.
    ///
    /// # Errors
    /// The process no longer exists.
    pub fn resident_peak_bytes(&self) -> Result<u64> {
        sys::resident_peak_bytes(self.pid)
    }

    /// Returns the total user and system CPU time of the process.
    ///
    /// # Errors
    /// The process no longer exists.
    pub fn cpu_time(&self) -> Result<Duration> {
        sys::cpu_time(&self.pid.as_raw_nonzero().to_string())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Err(error) = self.kill() {
            eprintln!("process {:?} may still be running: {error:#}", self.pid);
        }
    }
}

/// Runs `hearthd` with `arguments` to completion and returns its output.
///
/// # Errors
/// The process cannot be started, or is still running after `timeout`. In the latter case it is
/// killed, and the error includes its output so far.
pub async fn run_to_exit(arguments: &[String], timeout: Duration) -> Result<Output> {
    let mut command = command(binary::hearthd()?, arguments);
    let mut stdout = tempfile::tempfile().context("create a file for stdout")?;
    let mut stderr = tempfile::tempfile().context("create a file for stderr")?;
    command.stdout(stdout.try_clone()?).stderr(stderr.try_clone()?);
    let child = spawn(command).context("start hearthd")?;
    let pid = Pid::from_child(&child);
    let exit_result = Process { child, pid }.wait_exit(timeout).await;
    let (stdout, stderr) = (read_from_start(&mut stdout)?, read_from_start(&mut stderr)?);
    let printed =
        || format!("{}{}", String::from_utf8_lossy(&stdout), String::from_utf8_lossy(&stderr));
    let status =
        exit_result.with_context(|| format!("hearthd {arguments:?} printed: {}", printed()))?;
    Ok(Output { status, stdout, stderr })
}

fn read_from_start(file: &mut File) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.seek(SeekFrom::Start(0)).context("rewind")?;
    file.read_to_end(&mut bytes).context("read the captured output")?;
    Ok(bytes)
}

/// Returns the end of a log file for use in a failure message. If the file cannot be read, returns
/// the error text instead.
pub fn log_tail(log: &Path) -> String {
    let read = || -> io::Result<String> {
        let mut file = File::open(log)?;
        let length = file.metadata()?.len();
        file.seek(SeekFrom::Start(length.saturating_sub(LOG_TAIL_BYTES)))?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        Ok(String::from_utf8_lossy_owned(bytes))
    };
    read().unwrap_or_else(|error| format!("({}: {error})", log.display()))
}

/// Builds a command for `program` that does not inherit any `HEARTH_` or `ETCD_` environment
/// variables. If `HEARTH_TEST_WRAPPER` is set, that program runs with the command line as arguments.
pub fn command(program: &Path, arguments: &[String]) -> Command {
    let wrapper = std::env::var_os("HEARTH_TEST_WRAPPER");
    let mut command = Command::new(wrapper.as_deref().unwrap_or(program.as_os_str()));
    command.args(wrapper.map(|_| program)).args(arguments).stdin(Stdio::null());
    for (name, _) in std::env::vars_os() {
        if name.as_encoded_bytes().starts_with(b"HEARTH_")
            || name.as_encoded_bytes().starts_with(b"ETCD_")
        {
            command.env_remove(name);
        }
    }
    if cfg!(debug_assertions) {
        // A debug build would spend a tenth of a core for several minutes filling the default pool.
        command.env("HEARTH_COMPUTE_CPU_POOL", "2");
        // Every start would spawn 16 programs, and as many again every ten seconds.
        command.env("HEARTH_COMPUTE_LOCAL_PROGRAM_POOL", "0");
    }
    command
}

type SpawnRequest = (Command, mpsc::SyncSender<io::Result<Child>>);

/// Spawns `command` from a thread that lives as long as this process. The kernel sends the
/// parent-death signal when the spawning *thread* exits, and test and runtime threads exit early.
fn spawn(command: Command) -> Result<Child> {
    static SPAWNER: OnceLock<mpsc::Sender<SpawnRequest>> = OnceLock::new();
    let spawner = SPAWNER.get_or_init(|| {
        let (requests, receiver) = mpsc::channel::<SpawnRequest>();
        std::thread::spawn(move || {
            for (mut command, reply) in receiver {
                // If the requester is gone, the child is dropped without being reaped. That is a
                // bug in the requester.
                if reply.send(sys::spawn_supervised(&mut command)).is_err() {
                    eprintln!("spawned a process, but its requester is gone");
                }
            }
        });
        requests
    });
    let (reply, response) = mpsc::sync_channel(1);
    spawner.send((command, reply)).map_err(|_| anyhow!("the spawner thread has exited"))?;
    Ok(response.recv().context("the spawner thread has exited")??)
}
