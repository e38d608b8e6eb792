//! One `hearthd` process: started so that it cannot outlive us, signalled, measured, reaped.

use std::fs::{File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom};
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::{OnceLock, mpsc};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use rustix::process::{Pid, Signal};

use crate::{binary, sys, wait};

/// How long a stopped process may take to stand still.
const STOP_BOUND: Duration = Duration::from_secs(10);
/// How much of a log's end goes into a failure message, in bytes.
const LOG_TAIL_BYTES: u64 = 3000;

/// A running process of ours. Dropped, it is killed and reaped.
#[derive(Debug)]
pub struct Process {
    child: Child,
    pid: Pid,
}

impl Process {
    /// Starts `program` with `arguments` and the variables `environment`; stdout and stderr are appended to the file `log`.
    ///
    /// # Errors
    /// When the log cannot be opened, or the process not started.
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
        command.stdout(out.try_clone().context("share the log file")?).stderr(out);
        let child = spawn(command).with_context(|| format!("start {}", program.display()))?;
        let pid = Pid::from_child(&child);
        Ok(Self { child, pid })
    }

    /// Returns the process ID.
    #[must_use]
    pub fn pid(&self) -> Pid {
        self.pid
    }

    /// Sends a signal.
    ///
    /// # Errors
    /// When the process is gone.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        rustix::process::kill_process(self.pid, signal).with_context(|| format!("signal {:?}", self.pid))
    }

    /// Stops it with SIGSTOP, and waits until each of its threads stands still: only one of them gets the
    /// signal, and until that one runs the others go on.
    ///
    /// # Errors
    /// When the process is gone, or does not stop in time.
    pub fn pause(&self) -> Result<()> {
        self.signal(Signal::STOP)?;
        let deadline = std::time::Instant::now() + STOP_BOUND;
        while !sys::is_stopped(self.pid)? {
            ensure!(std::time::Instant::now() < deadline, "{:?} does not stop", self.pid);
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(())
    }

    /// Flips a bit in each copy of `pattern` in its memory, as a failing chip does, while it stands still. Gives how many
    /// copies there were.
    ///
    /// # Errors
    /// When there is none, or the process is gone.
    pub fn damage_memory(&self, pattern: &[u8]) -> Result<usize> {
        self.pause()?;
        let flipped = sys::flip_memory(self.pid.as_raw_nonzero().get(), pattern);
        self.signal(Signal::CONT)?;
        flipped
    }

    /// How it ended, or `None` while it runs.
    ///
    /// # Errors
    /// When the kernel does not tell.
    pub fn exit_status(&mut self) -> Result<Option<ExitStatus>> {
        self.child.try_wait().context("ask for the exit status")
    }

    /// Waits until it ends by itself.
    ///
    /// # Errors
    /// When it still runs after `bound`.
    pub async fn wait_exit(&mut self, bound: Duration) -> Result<ExitStatus> {
        wait::until(bound, "the process ends", async || match self.child.try_wait() {
            Ok(Some(status)) => Ok(status),
            Ok(None) => Err("still running".to_owned()),
            Err(error) => Err(error.to_string()),
        })
        .await
    }

    /// Kills it with SIGKILL and reaps it; no matter whether it still runs.
    ///
    /// # Errors
    /// When it cannot be reaped.
    pub fn kill(&mut self) -> Result<()> {
        self.child.kill().context("kill")?;
        self.child.wait().context("reap").map(|_| ())
    }

    /// Resident memory, in bytes.
    ///
    /// # Errors
    /// When the process is gone.
    pub fn resident_bytes(&self) -> Result<u64> {
        sys::resident_bytes(self.pid)
    }

    /// The most resident memory since its start, in bytes.
    ///
    /// # Errors
    /// When the process is gone.
    pub fn resident_peak_bytes(&self) -> Result<u64> {
        sys::resident_peak_bytes(self.pid)
    }

    /// Forgets the peak, so that [`Process::resident_peak_bytes`] is that of the time from now on.
    ///
    /// # Errors
    /// When the process is gone.
    pub fn reset_resident_peak(&self) -> Result<()> {
        sys::reset_resident_peak(self.pid)
    }

    /// Processor time used since its start, user and system together.
    ///
    /// # Errors
    /// When the process is gone.
    pub fn cpu_time(&self) -> Result<Duration> {
        cpu_time(&self.pid.as_raw_nonzero().to_string())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Err(error) = self.kill() {
            eprintln!("process {:?} may be left: {error:#}", self.pid);
        }
    }
}

/// Processor time that `process`, a process id or `self`, has used since its start: user and system together,
/// all threads.
///
/// # Errors
/// When the process is gone.
pub fn cpu_time(process: &str) -> Result<Duration> {
    sys::cpu_time(process)
}

/// Runs `hearthd` with `arguments` to its end and gives what it printed.
///
/// # Errors
/// When it cannot be started or still runs after `bound`: it is killed, and what it printed until
/// then is in the message.
pub async fn run_to_exit(arguments: &[String], bound: Duration) -> Result<Output> {
    let mut command = command(binary::hearthd()?, arguments);
    let mut stdout = tempfile::tempfile().context("a file for stdout")?;
    let mut stderr = tempfile::tempfile().context("a file for stderr")?;
    command.stdout(stdout.try_clone()?).stderr(stderr.try_clone()?);
    let child = spawn(command).context("start hearthd")?;
    let pid = Pid::from_child(&child);
    let ended = Process { child, pid }.wait_exit(bound).await;
    let (stdout, stderr) = (read_from_start(&mut stdout)?, read_from_start(&mut stderr)?);
    let printed = || format!("{}{}", String::from_utf8_lossy(&stdout), String::from_utf8_lossy(&stderr));
    let status = ended.with_context(|| format!("hearthd {arguments:?} printed: {}", printed()))?;
    Ok(Output { status, stdout, stderr })
}

fn read_from_start(file: &mut File) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    file.seek(SeekFrom::Start(0)).context("rewind")?;
    file.read_to_end(&mut bytes).context("read what was printed")?;
    Ok(bytes)
}

/// The last lines of a log file, for a failure message; never fails itself.
#[must_use]
pub fn log_tail(log: &Path) -> String {
    let read = || -> io::Result<String> {
        let mut file = File::open(log)?;
        let length = file.metadata()?.len();
        file.seek(SeekFrom::Start(length.saturating_sub(LOG_TAIL_BYTES)))?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    };
    read().unwrap_or_else(|error| format!("({}: {error})", log.display()))
}

/// The program with `arguments` and none of the settings that this process's environment may hold.
#[must_use]
pub fn command(program: &Path, arguments: &[String]) -> Command {
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null());
    for (name, _) in std::env::vars_os() {
        if name.as_encoded_bytes().starts_with(b"HEARTH_") || name.as_encoded_bytes().starts_with(b"ETCD_") {
            command.env_remove(name);
        }
    }
    if cfg!(debug_assertions) {
        // An unoptimised node would spend a tenth of a core, for minutes, on filling the default pool.
        command.env("HEARTH_COMPUTE_CPU_POOL", "2");
    }
    command
}

type SpawnRequest = (Command, mpsc::SyncSender<io::Result<Child>>);

/// Spawns from a thread that lives as long as this process. The kernel sends the parent-death
/// signal when the spawning *thread* ends, and a test's or a runtime's thread ends early.
fn spawn(command: Command) -> Result<Child> {
    static SPAWNER: OnceLock<mpsc::Sender<SpawnRequest>> = OnceLock::new();
    let spawner = SPAWNER.get_or_init(|| {
        let (requests, received) = mpsc::channel::<SpawnRequest>();
        std::thread::spawn(move || {
            for (mut command, reply) in received {
                // A requester that is gone drops the child, which nobody would reap: it is a bug there.
                if reply.send(sys::spawn_supervised(&mut command)).is_err() {
                    eprintln!("a process was started for nobody");
                }
            }
        });
        requests
    });
    let (reply, answer) = mpsc::sync_channel(1);
    spawner.send((command, reply)).map_err(|_| anyhow!("the spawning thread is gone"))?;
    Ok(answer.recv().context("the spawning thread is gone")??)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn this_process_has_used_some() {
        assert!(cpu_time("self").is_ok());
        assert!(cpu_time("0").is_err());
    }
}
