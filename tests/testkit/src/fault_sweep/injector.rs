//! Records the file system calls of a process, and fails a selected one.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use parking_lot::{Mutex, MutexGuard};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};

use super::seccomp::{self, Request};

/// Duration of a persistent fault. It spans several of the node's retries, which are 500 ms apart.
const PERSISTENT_DURATION: Duration = Duration::from_millis(1200);
/// Number of identical polls in a stage that are failed.
const POLLS_MAX: u32 = 4;
/// The endings of the paths by which a node checks that its directory is still in place.
const WATCHED_FILES: [&str; 9] = [
    "/#",
    "/#-#",
    "/LOCK",
    "/log",
    "/state",
    "/identity.json",
    "/.identity",
    "/manifest",
    "/manifest-discarded",
];
/// The operations that can fail for lack of space.
const ALLOCATING_OPERATIONS: [&str; 9] =
    ["create", "mkdir", "write", "copy", "allocate", "truncate", "sync", "rename", "link"];

/// The properties by which a call is recognized in another run. Its position among all calls would
/// not do, because threads interleave differently each time.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Signature {
    /// The name of the calling thread.
    pub thread: String,
    /// The operation, such as `create`, `write`, `sync` or `rename`.
    pub operation: &'static str,
    /// The path within the cluster's directory, with `#` in place of each word that has a digit.
    pub file: String,
}

/// One file system call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Call {
    /// The kind of call.
    pub signature: Signature,
    /// The position among the calls with this signature, from 1.
    pub number: u32,
}

impl Call {
    /// Returns whether the call only repeats a poll of the free space or of a directory.
    /// The number of these calls depends on the duration of a run.
    pub(super) fn is_repeated_poll(&self) -> bool {
        let Signature { operation, file, .. } = &self.signature;
        let is_poll = match *operation {
            "statfs" => true,
            "stat" if WATCHED_FILES.iter().any(|it| file.ends_with(it)) => true,
            "open" | "list" | "stat" => file.ends_with("/ballast") || file.ends_with("/backups"),
            _ => false,
        };
        is_poll && self.number > POLLS_MAX
    }
}

/// The failure of a call.
#[derive(Clone, Debug)]
pub struct Fault {
    /// The first call that fails.
    pub call: Call,
    /// EIO, ENOSPC or EMFILE.
    pub error: Errno,
    /// Whether all later calls that can return the error do so too, until the fault ends.
    pub is_persistent: bool,
}

impl Fault {
    /// Returns every way in which `call` can fail.
    pub(super) fn all(call: &Call) -> impl Iterator<Item = Self> {
        let faults = [Errno::IO, Errno::NOSPC, Errno::MFILE].map(|error| {
            [false, true].map(|is_persistent| Self { call: call.clone(), error, is_persistent })
        });
        faults.into_iter().flatten().filter(|fault| fault.affects(call))
    }

    fn affects(&self, call: &Call) -> bool {
        match self.error {
            Errno::NOSPC => ALLOCATING_OPERATIONS.contains(&call.signature.operation),
            Errno::MFILE => matches!(call.signature.operation, "open" | "create"),
            _ => true,
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Call { signature, number } = &self.call;
        write!(
            f,
            "{} {} at {} {} by {}, call {number}",
            match self.error {
                Errno::NOSPC => "ENOSPC",
                Errno::MFILE => "EMFILE",
                _ => "EIO",
            },
            if self.is_persistent { "persistently" } else { "once" },
            signature.operation,
            signature.file,
            signature.thread
        )
    }
}

/// Injects at most one fault into the processes that it is attached to.
#[derive(Clone, Debug)]
pub(super) struct Injector(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    /// Calls on files outside this directory are ignored.
    root: PathBuf,
    fault: Option<Fault>,
    is_active: bool,
    counts: BTreeMap<Signature, u32>,
    injected_at: Option<Instant>,
    /// A process that is stopped before the call fails.
    victim: Option<Pid>,
}

impl Injector {
    /// Returns an inactive injector for the files under `root`.
    pub(super) fn new(root: &Path, fault: Option<Fault>) -> Self {
        Self(Arc::new(Mutex::new(State {
            root: root.to_owned(),
            fault,
            is_active: false,
            counts: BTreeMap::new(),
            injected_at: None,
            victim: None,
        })))
    }

    /// Intercepts the calls of the process that `command` starts.
    pub(super) fn attach(&self, command: &mut Command) -> Result<()> {
        let injector = self.clone();
        seccomp::intercept(command, move |request| injector.state().decide(request))
            .context("intercept system calls")
    }

    /// Starts or stops counting and failing calls.
    pub(super) fn set_active(&self, is_active: bool) {
        self.state().is_active = is_active;
    }

    /// Selects a process that gets SIGSTOP while the failing call waits. Clear it before it is reaped.
    pub(super) fn set_victim(&self, victim: Option<Pid>) {
        self.state().victim = victim;
    }

    /// Returns whether a call has been failed.
    pub(super) fn has_injected(&self) -> bool {
        self.state().injected_at.is_some()
    }

    /// Returns whether the fault is a shortage of descriptors, which must not stop a node.
    pub(super) fn is_shortage(&self) -> bool {
        self.state().fault.as_ref().is_some_and(|fault| fault.error == Errno::MFILE)
    }

    /// Returns whether the fault has been injected and has ended.
    pub(super) fn is_finished(&self) -> bool {
        let state = self.state();
        state.injected_at.is_some() && !state.is_failing()
    }

    /// Returns the calls that were counted.
    pub(super) fn calls(&self) -> Vec<Call> {
        let state = self.state();
        let calls = state.counts.iter().flat_map(|(signature, count)| {
            (1..=*count).map(|number| Call { signature: signature.clone(), number })
        });
        calls.collect()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

impl State {
    fn is_failing(&self) -> bool {
        self.is_active
            && self.fault.as_ref().is_some_and(|fault| fault.is_persistent)
            && self.injected_at.is_some_and(|time| time.elapsed() < PERSISTENT_DURATION)
    }

    fn decide(&mut self, request: &Request) -> Option<Errno> {
        if !self.is_active {
            return None;
        }
        let (operation, path) = request.decode()?;
        // The checks need the output of the processes.
        if path.extension().is_some_and(|extension| extension == "log") {
            return None;
        }
        let signature = Signature {
            file: file_pattern(path.strip_prefix(&self.root).ok()?),
            thread: request.thread_name()?,
            operation,
        };
        let count = self.counts.entry(signature.clone()).or_default();
        *count += 1;
        let call = Call { signature, number: *count };
        let fault = self.fault.as_ref()?;
        if call == fault.call {
            self.injected_at = Some(Instant::now());
            // This fails only if the process has ended, which the run reports.
            _ = self.victim.take().map(|pid| kill_process(pid, Signal::STOP));
        } else if !self.is_failing() || !fault.affects(&call) {
            return None;
        }
        Some(fault.error)
    }
}

/// Replaces the numbers, times and hashes in `path`, which differ between runs.
fn file_pattern(path: &Path) -> String {
    let path = Path::new(".").join(path);
    let path = path.to_string_lossy();
    let words = path.split_inclusive(['/', '-', '.']).map(|word| {
        let separator = word.trim_start_matches(char::is_alphanumeric);
        match word.contains(|c: char| c.is_ascii_digit()) {
            true => format!("#{separator}"),
            false => word.to_owned(),
        }
    });
    words.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a shell that creates three files, and returns its calls and which files exist.
    fn create_files(fault: Option<Fault>) -> (Vec<Call>, [bool; 3]) {
        let directory = tempfile::tempdir().unwrap();
        let injector = Injector::new(directory.path(), fault);
        let mut shell = Command::new("sh");
        shell.args(["-c", "for i in 1 2 3; do echo >file-$i; done"]);
        injector.attach(&mut shell).unwrap();
        injector.set_active(true);
        shell.current_dir(&directory).output().unwrap();
        let exists = [1, 2, 3].map(|i| directory.path().join(format!("file-{i}")).exists());
        (injector.calls(), exists)
    }

    #[test]
    fn fails_only_the_selected_call() {
        let (mut calls, exists) = create_files(None);
        assert_eq!(exists, [true; 3]);
        calls.retain(|call| call.signature.operation == "create");
        assert_eq!((calls.len(), &*calls[0].signature.file), (3, "./file-#"));
        for fault in Fault::all(&calls[1]) {
            let (_, exists) = create_files(Some(fault.clone()));
            // On a stalled machine, a persistent fault may have ended before the third file.
            assert!(exists[0] && !exists[1], "{fault}");
            assert!(exists[2] || fault.is_persistent, "{fault}");
        }
    }
}
