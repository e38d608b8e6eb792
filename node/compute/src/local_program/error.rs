//! Errors in running the local program.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use rustix::io::Errno;

use crate::local_program::config::LocalProgramConfig;

/// An error that prevented a run from producing an exit status.
#[derive(Debug, thiserror::Error)]
pub enum LocalProgramError {
    /// The limits on running programs and queued requests have both been reached.
    #[error("too many programs are running or queued; retry in {retry_after:?}")]
    Overloaded {
        /// Estimated time until capacity is available, based on recent run times. At least 1 s.
        retry_after: Duration,
    },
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
    #[error("the program was terminated by signal {signal}")]
    Signal {
        /// The signal number, as in signal(7).
        signal: i32,
    },
    /// The program timed out and was killed.
    #[error("the program was killed after {after:?}")]
    Timeout {
        /// The configured limit.
        after: Duration,
    },
    /// The program exceeded the output limit and was killed.
    #[error("the program was killed because it wrote more than {bytes} bytes")]
    OutputLimit {
        /// The limit: 1024 times `output_bytes_max`.
        bytes: u64,
    },
    /// The outcome is unknown, because this process is shutting down or something else reaped the
    /// program.
    #[error("the program's exit status was lost: {0}")]
    ExitStatusLost(#[source] io::Error),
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
