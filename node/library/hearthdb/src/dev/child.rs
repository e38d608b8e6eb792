//! Runs a node as a child process.
//!
//! Invariant: no child outlives the supervisor, even if the supervisor is killed with SIGKILL. Each
//! child receives SIGTERM when its parent exits ([`hearthdb_sys::spawn_supervised`]). On Linux the
//! parent is the *thread* that forked, not the process. Tokio's worker threads can exit, so all
//! children are spawned by one thread that lives as long as the [`Spawner`].
//!
//! Each child leads its own process group, so Ctrl-C in the terminal reaches only the supervisor,
//! which then shuts the children down gracefully.

use std::io;
use std::process::{ExitStatus, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tokio::process::{Child, Command};
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::dev::output::LineSender;

/// Maximum time to wait for output after a child exits, because its descendants may hold the pipes
/// open.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// The requested kind of shutdown, in order of increasing urgency.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum StopMode {
    KeepRunning,
    /// Shut down gracefully, with a timeout.
    Graceful,
    /// Kill immediately.
    Immediate,
}

impl StopMode {
    /// Waits until `stop` is at least as urgent as `self`, or its sender is dropped.
    pub(super) async fn wait(self, stop: &mut watch::Receiver<Self>) {
        let _ = stop.wait_for(|stop| *stop >= self).await;
    }
}

/// A handle to the thread that spawns children. The thread exits when the last clone is dropped.
#[derive(Clone)]
pub(super) struct Spawner {
    requests: mpsc::Sender<SpawnRequest>,
}

struct SpawnRequest {
    command: Command,
    reply: oneshot::Sender<io::Result<Child>>,
}

/// A running child and the tasks that forward its output.
pub(super) struct ChildProcess {
    child: Child,
    output_tasks: JoinSet<()>,
}

impl Spawner {
    /// Starts the thread. Must be called within a Tokio runtime, which reaps the children.
    pub(super) fn start() -> Self {
        let runtime = Handle::current();
        let (requests, queue) = mpsc::channel::<SpawnRequest>();
        std::thread::spawn(move || {
            let _context = runtime.enter();
            for mut request in queue {
                // If the requester has been dropped, the child is killed on drop.
                let _ = request.reply.send(hearthdb_sys::spawn_supervised(&mut request.command));
            }
        });
        Self { requests }
    }

    async fn spawn(&self, command: Command) -> io::Result<Child> {
        let thread_exited = || io::Error::other("the spawner thread exited");
        let (reply, child) = oneshot::channel();
        self.requests.send(SpawnRequest { command, reply }).map_err(|_| thread_exited())?;
        child.await.map_err(|_| thread_exited())?
    }
}

impl ChildProcess {
    /// Starts `command` with its output forwarded to `output` and stdin set to `/dev/null`.
    pub(super) async fn start(
        spawner: &Spawner,
        mut command: Command,
        output: &LineSender,
    ) -> io::Result<Self> {
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command.process_group(0).kill_on_drop(true);
        let mut child = spawner.spawn(command).await?;
        let mut output_tasks = JoinSet::new();
        if let Some(stdout) = child.stdout.take() {
            output_tasks.spawn(output.clone().forward_lines(stdout));
        }
        if let Some(stderr) = child.stderr.take() {
            output_tasks.spawn(output.clone().forward_lines(stderr));
        }
        Ok(Self { child, output_tasks })
    }

    /// Returns the PID, or `None` once the child has been reaped.
    pub(super) fn pid(&self) -> Option<u32> {
        self.child.id()
    }

    /// Waits until the child has exited and its output has been printed. Cancel safe.
    pub(super) async fn wait(&mut self) -> io::Result<ExitStatus> {
        let status = self.child.wait().await?;
        let drained = async { while self.output_tasks.join_next().await.is_some() {} };
        let _ = timeout(DRAIN_TIMEOUT, drained).await;
        Ok(status)
    }

    /// Sends SIGTERM to the child. Kills its process group if it has not exited after `grace`, or
    /// if `stop` requests an immediate stop. Returns whether the child exited without being killed.
    pub(super) async fn stop(
        mut self,
        grace: Duration,
        stop: &mut watch::Receiver<StopMode>,
    ) -> bool {
        // Signalling fails if the child has just exited, which the wait below detects.
        if let Some(pid) = self.group_id() {
            let _ = kill_process(pid, Signal::TERM);
        }
        let in_time = tokio::select! {
            _ = self.wait() => true,
            () = tokio::time::sleep(grace) => false,
            () = StopMode::Immediate.wait(stop) => false,
        };
        if !in_time {
            if let Some(pid) = self.group_id() {
                let _ = kill_process_group(pid, Signal::KILL);
            }
            let _ = self.wait().await;
        }
        in_time
    }

    /// Returns the child's PID, which is also its process group ID. It is safe to signal, because
    /// it cannot be reused until the child is reaped.
    fn group_id(&self) -> Option<Pid> {
        Pid::from_raw(i32::try_from(self.child.id()?).ok()?)
    }
}
