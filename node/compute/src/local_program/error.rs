//! Errors in running the local program.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use rustix::io::Errno;

use crate::local_program::config::LocalProgramConfig;

/// An error that prevented a run from producing an exit status.
#[derive(Debug, thiserror::Error)]
pub enum LocalProgramError {
    /// All runs are in use, and the queue is full or too slow.
    #[error(
        "the local program is running {running_max} at a time, and too many requests are waiting. \
         Retry later, or add nodes. If the program mostly sleeps, raise \
         compute.local_program_running_max"
    )]
    Overloaded {
        /// The limit on concurrent runs.
        running_max: usize,
        /// Estimated time until capacity is available, based on recent run times. At least 1 s.
        retry_after: Duration,
    },
    /// The memory for inputs is in use.
    #[error(
        "other requests hold the {bytes_max} bytes of memory for the local program's input. Retry \
         later, or add nodes"
    )]
    InputMemory {
        /// The size of that memory.
        bytes_max: usize,
    },
    /// The run did not start, because the node is shutting down.
    #[error("this node is stopping. Use another node")]
    Stopping,
    /// The executable, or the interpreter in its shebang line, does not exist.
    #[error("{path} does not exist, or its interpreter does not: {source}", path = path.display())]
    ExecutableNotFound {
        /// The configured executable.
        path: PathBuf,
        /// The operating system error.
        source: io::Error,
    },
    /// The file lacks execute permission or is not an executable.
    #[error("{path} cannot be executed: {source}", path = path.display())]
    NotExecutable {
        /// The configured executable.
        path: PathBuf,
        /// The operating system error.
        source: io::Error,
    },
    /// The working directory does not exist or cannot be entered.
    #[error("cannot enter the working directory {path}: {source}", path = path.display())]
    WorkingDirInaccessible {
        /// The configured directory.
        path: PathBuf,
        /// The operating system error.
        source: io::Error,
    },
    /// The process could not be spawned or monitored for lack of processes, memory or file
    /// descriptors.
    #[error("the program could not be started: {0}")]
    Spawn(#[source] io::Error),
    /// The program was terminated by a signal that the node did not send.
    #[error("the program was terminated by signal {signal}{}", signal_advice(*signal))]
    Signal {
        /// The signal number, as in signal(7).
        signal: i32,
    },
    /// The program timed out and was terminated.
    #[error(
        "the program was terminated after {after:?}. To give it more time, raise \
         compute.local_program_timeout"
    )]
    Timeout {
        /// The configured limit.
        after: Duration,
    },
    /// The program was terminated because the node is shutting down.
    #[error("the program was terminated because this node is stopping")]
    Interrupted,
    /// The program exceeded the limit on its standard output, and was terminated.
    #[error(
        "the program was terminated because its output exceeds {bytes_max} bytes. Raise \
         compute.local_program_body_bytes_max"
    )]
    OutputLimit {
        /// The configured limit.
        bytes_max: usize,
    },
    /// The memory for outputs was in use, so the program was terminated.
    #[error(
        "the program was terminated because other runs and responses hold the {bytes_max} bytes of \
         memory for its output. Lower compute.local_program_running_max, or add memory"
    )]
    OutputMemory {
        /// The size of that memory.
        bytes_max: usize,
    },
    /// The program exceeded the limit on its standard error, and was terminated.
    #[error("the program was terminated because it wrote over {bytes_max} bytes to standard error")]
    ErrorOutputLimit {
        /// The fixed limit.
        bytes_max: usize,
    },
    /// The outcome is unknown, because this process is shutting down or something else reaped the
    /// program.
    #[error("the program's exit status was lost: {0}")]
    ExitStatusLost(#[source] io::Error),
}

fn signal_advice(signal: i32) -> &'static str {
    match signal {
        libc::SIGKILL => {
            ", which the kernel sends when the node is out of memory. If so, lower \
             compute.local_program_running_max, or add memory"
        }
        libc::SIGXFSZ => ", because a file exceeded compute.local_program_file_bytes_max",
        _ => "",
    }
}

impl LocalProgramError {
    /// Classifies a spawn error by what the operator needs to fix.
    pub(super) fn from_spawn_error(config: &LocalProgramConfig, source: io::Error) -> Self {
        // Spawning reports a single error for all of its steps. A stat of `dir/.` needs the same
        // permissions as entering `dir`.
        if let Err(source) = std::fs::metadata(config.working_dir.join(".")) {
            return Self::WorkingDirInaccessible { path: config.working_dir.clone(), source };
        }
        let path = config.program.clone();
        match source.raw_os_error().map(Errno::from_raw_os_error) {
            Some(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => {
                Self::ExecutableNotFound { path, source }
            }
            Some(Errno::ACCESS | Errno::PERM | Errno::NOEXEC | Errno::ISDIR | Errno::INVAL) => {
                Self::NotExecutable { path, source }
            }
            _ => Self::Spawn(source),
        }
    }

    /// Creates an error for a run whose outcome is unknown.
    pub(super) fn exit_status_lost(reason: &'static str) -> Self {
        Self::ExitStatusLost(io::Error::other(reason))
    }
}
